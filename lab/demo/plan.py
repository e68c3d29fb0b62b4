"""The plan of a demo: the job, and who cheats. The job has three rounds, and no draw or race decides their outcome.

1. worker-1 and worker-2 are honest. The EMA check warms up, and the replay of the round releases their pay.
2. worker-1 waits for that pay, and then negates its activations. It is struck out, replayed and slashed.
3. worker-3 takes its place, and the job trains on from the weights of the first round.

A lie that opens a round is cheap to prove, because a replay ends at the first false tensor.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from sentinel_market.submitter.options import Options
from sentinel_market.verification.strikes import MAX_STRIKES, WARMUP_STEPS

MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
DATA: Final = Path(__file__).parents[2] / "examples" / "commands"
NUM_STAGES: Final = 2
VERIFIER: Final = "verifier"
JUDGE: Final = "judge"
"""The network's other verifier. It replays the reports of the job's verifier, and countersigns them."""
FUNDS: Final = "30"
"""The submitter's money."""
STAKE: Final = "10"
"""The stake of each worker, all of which the job reserves. It is about the pay for all steps of a stage."""
STEP_PRICE: Final = "0.5"
LOCAL_STEPS: Final = WARMUP_STEPS
"""The shortest first round after which the EMA check has its thresholds."""
STEPS: Final = 2 * LOCAL_STEPS + MAX_STRIKES


@dataclass(frozen=True, kw_only=True)
class WorkerPlan:
    """One worker. A cheat has an attack of `sentinel-lab worker start`, and lies from `first_false_step` on."""

    name: str
    slot: int
    attack: str | None = None
    first_false_step: int | None = None


CHEAT: Final = WorkerPlan(name="worker-1", slot=0, attack="flip-activations", first_false_step=LOCAL_STEPS + 1)
NEIGHBOUR: Final = WorkerPlan(name="worker-2", slot=1)
REPLACEMENT: Final = WorkerPlan(name="worker-3", slot=0)
WORKERS: Final = (CHEAT, NEIGHBOUR, REPLACEMENT)


def job_options(seed: int, verifier: str) -> Options:
    """Return the options of a job that ends in minutes, though all its parties share one machine."""
    return Options(
        allowed_workers=["any"],
        seed=seed,
        validation=str(DATA / "validation.jsonl"),
        stages=NUM_STAGES,
        verifier=verifier,
        audit="sample",
        steps=STEPS,
        local_steps=LOCAL_STEPS,
        batch_size=4,
        microbatch_size=4,
        learning_rate=0.002,  # This is twice the default, because the job is so short.
        min_learning_rate=0.0005,
        # The optimizer starts afresh in each round, and later rounds have a short warm-up of their own.
        warmup_steps=0,
        beta1=0.5,
        num_audits=STEPS,  # Every round is then a pay period of its own, so no draw decides anybody's pay.
        eval_steps=LOCAL_STEPS,
        eval_sequences=4,
        max_tokens=10,  # Every reference answer fits, and the untrained model would ramble on.
        # The quote would choose these three from measured speeds, so that runs with one seed could differ.
        compute_class="native",
        bits=8,
        activation_bits=8,
        # At the market price of a few CPU minutes, gas and fees would take most of the budget.
        price=STEP_PRICE,
        verifier_price="0.03",
        stake=STAKE,
        # Even on a slow machine, no round ends early, and the cheat can wait for its pay.
        round_seconds=1800,
        step_seconds=600,
        timeout_seconds=600,
    )
