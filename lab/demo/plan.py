"""The plan of a demo: the job, who cheats, and who is killed. It is a pure function of the seed."""

from __future__ import annotations

import random
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from sentinel_market.submitter.options import Options

MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
DATA: Final = Path(__file__).parents[2] / "examples" / "commands"
NUM_STAGES: Final = 2
VERIFIER: Final = "verifier"
JUDGE: Final = "judge"
"""The network's other verifier. It replays the reports of the job's verifier, and countersigns them."""
FUNDS: Final = "30"
"""The submitter's money."""
STAKE: Final = "12"
"""The stake of each worker, all of which the job reserves. It is the pay for all steps of a stage."""
STEP_PRICE: Final = "0.5"


@dataclass(frozen=True, kw_only=True)
class WorkerPlan:
    """One worker. A cheat has an attack of `sentinel-lab worker start`, and lies from `first_false_step` on."""

    name: str
    slot: int
    attack: str | None = None
    first_false_step: int | None = None


@dataclass(frozen=True, kw_only=True)
class DemoPlan:
    """The cheats get the slots first. Each honest worker waits until its slot is vacant.

    Attributes:
        victim: The honest worker that is killed, besides the verifier.
    """

    cheats: tuple[WorkerPlan, ...]
    honest_workers: tuple[WorkerPlan, ...]
    victim: str

    @property
    def workers(self) -> tuple[WorkerPlan, ...]:
        """All workers."""
        return self.cheats + self.honest_workers


def plan_demo(seed: int) -> DemoPlan:
    """Return a plan with one cheat for each way of finding it. Both qualify with an honest first step.

    worker-2 changes its gradient by 1 % from step 2 on. The EMA check is still in its warm-up then, and the audit
    before the first record can only draw a false step. worker-1 negates its activations once the EMA check is past its
    warm-up, and is flagged before its round ends.

    Each cheat voids one round, so the worker of the other stage loses its unpaid steps too. A worker tolerates that
    once. In this plan, no worker shares the pipeline with both cheats.
    """
    generator = random.Random(seed)
    cheats = (
        WorkerPlan(name="worker-1", slot=0, attack="flip-activations", first_false_step=generator.randint(10, 12)),
        WorkerPlan(name="worker-2", slot=1, attack="nudge-gradient", first_false_step=2),
    )
    honest_workers = (WorkerPlan(name="worker-3", slot=0), WorkerPlan(name="worker-4", slot=1))
    return DemoPlan(cheats=cheats, honest_workers=honest_workers, victim=generator.choice(honest_workers).name)


def job_options(seed: int, verifier: str) -> Options:
    """Return the options of a job that ends in minutes, though all its parties share one machine."""
    steps = 24
    return Options(
        seed=seed,
        validation=str(DATA / "validation.jsonl"),
        stages=NUM_STAGES,
        verifier=verifier,
        steps=steps,
        batch_size=4,
        microbatch_size=4,  # With one microbatch in a step, the warm-up of the EMA check outlasts the first round.
        lora_rank=4,  # Every party decodes and applies every update, so a small adapter saves time everywhere.
        lora_alpha=16,
        learning_rate=0.003,  # This is three times the default, because the job is so short.
        min_learning_rate=0.001,
        round_steps=4,
        num_audits=0,  # The verifier still audits one random step before each record.
        eval_steps=steps,
        eval_sequences=4,
        # The quote would choose these three from measured speeds, so that runs with one seed could differ.
        compute_class="native",
        bits=8,
        activation_bits=8,
        # At the market price of a few CPU minutes, gas and fees would take most of the budget.
        price=STEP_PRICE,
        verifier_price="0.03",
        stake=STAKE,
        step_seconds=120,
        timeout_seconds=600,
    )
