"""Does skipping work pay? A Monte Carlo simulation of one slot under `--audit sample`.

The cheat gets the most favourable terms: a skipped step costs nothing, the EMA check never flags it, and the cheat
stops computing at the moment at which a false step is drawn. A single replica is never slashed here, and computes its
first step, which is always audited.

A swarm has only the slash, and the terms that the quote gives it. Each cheat is first played against the real verifier
on a tiny model, which shows what follows its draw. The simulation then finds when that draw comes in the quoted job.
"""

from __future__ import annotations

import argparse
import random
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest import mock

from lab.bench.swarm_price import make_paper_request, make_scaling_request
from lab.harness.tables import print_table
from sentinel_market.engine.compute.classes import class_settings
from sentinel_market.node.evidence import pull_evidence
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import RoundRecord, Work
from sentinel_market.protocol.messages import ReportMessage
from sentinel_market.protocol.rounds import audit_rate, max_round_steps
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms
from sentinel_market.verification.draw import is_drawn, list_draws
from sentinel_market.verification.ema_check import EmaResult, run_ema_check
from sentinel_market.verification.judge import judge_evidence
from testbed.corpus import small_llama
from testbed.in_memory import JOB
from testbed.scripted_job import FIRST, LocalStage, ScriptedJob, scale
from testbed.workloads import sampling_spec

STEP_COST = 0.8
"""What a step costs to compute, as a share of its pay."""

Strategy = Callable[[range, random.Random], list[int]]
"""It returns the steps of a round that the cheat skips, in order."""

STRATEGIES: Mapping[str, Strategy] = {
    "all steps": lambda steps, _: list(steps),
    "half of the steps": lambda steps, generator: [step for step in steps if generator.random() < 0.5],
    "5 % of the steps": lambda steps, generator: [step for step in steps if generator.random() < 0.05],
    "last of each round": lambda steps, _: [steps[-1]],
    "first of each round": lambda steps, _: [steps[0]],
}
JOBS = (
    sampling_spec(steps=1000, round_steps=50, num_audits=20),
    sampling_spec(steps=100_000, round_steps=50, num_audits=20),
    sampling_spec(steps=64, round_steps=8, num_audits=20),
)
_COLUMNS = (
    "steps",
    "round",
    "skips",
    "dropped",
    "profit against honest work",
    "pay for a computed step",
    "the same if earlier steps were paid",
)


@dataclass
class Earnings:
    """Sums over all trials. The unit of money is the pay for one step.

    Attributes:
        offered: The steps of the slot, which an honest worker computes and is paid for.
        before_false: The steps of void rounds that came before the first false one. The product does not pay them.
    """

    offered: int = 0
    computed: int = 0
    paid: int = 0
    before_false: int = 0
    drops: int = 0

    @property
    def relative_profit(self) -> float:
        """The profit from the job, where an honest worker has 1."""
        return (self.paid - STEP_COST * self.computed) / ((1 - STEP_COST) * self.offered)


def measure_earnings(spec: JobSpec, strategy: Strategy, num_trials: int) -> Earnings:
    """Let a cheat hold a slot until it is dropped or the job ends, against a new secret in each trial."""
    earnings = Earnings()
    for trial in range(num_trials):
        _run_slot(spec, strategy, random.Random(trial), earnings)
    return earnings


def _run_slot(spec: JobSpec, strategy: Strategy, generator: random.Random, earnings: Earnings) -> None:
    secret = generator.randbytes(16)
    rate = audit_rate(spec)
    slot_steps = spec.training.steps
    round_steps = max_round_steps(spec)

    def drawn(step: int) -> bool:
        return is_drawn(secret, "cheat", str(step), rate=rate)

    def choose_unaudited(steps: range) -> int:
        step = generator.choice(steps)
        return step if step > 0 and not drawn(step) else choose_unaudited(steps)

    earnings.offered += slot_steps
    for start in range(0, slot_steps, round_steps):
        steps = range(start, min(start + round_steps, slot_steps))
        skipped = [step for step in strategy(steps, generator) if step > 0]
        refuted = next(filter(drawn, skipped), None)
        published = steps if refuted is None else range(start, refuted)
        earnings.computed += len(published) - sum(step in published for step in skipped)
        if refuted is not None or (skipped and choose_unaudited(steps) in skipped):
            earnings.before_false += skipped[0] - start
            earnings.drops += 1
            return
        earnings.paid += len(steps)


def measure(num_trials: int) -> Iterator[list[object]]:
    """Yield a row of `_COLUMNS` for each job and strategy."""
    for spec in JOBS:
        for name, strategy in STRATEGIES.items():
            earnings = measure_earnings(spec, strategy, num_trials)
            yield [
                spec.training.steps,
                spec.rounds.steps,
                name,
                f"{earnings.drops / num_trials:.1%}",
                f"{earnings.relative_profit:.3f}",
                f"{earnings.paid / earnings.computed:.3f}",
                f"{(earnings.paid + earnings.before_false) / earnings.computed:.3f}",
            ]


@dataclass(frozen=True, kw_only=True)
class SwarmCheat:
    """A worker whose every update is false, and states the most steps that the job allows.

    Attributes:
        skipped: The share of those steps that it skips until it is drawn.
        skipped_once_drawn: The same share afterwards.
        stages: It holds all stages of a replica and copies an honest one. We let only its first stage be false.
        floods: Whether every update of every slot is flagged.
        leaves: Whether it gives up its slot as soon as it is drawn, and another worker claims that.
    """

    skipped: float = 1.0
    skipped_once_drawn: float = 1.0
    stages: int = 1
    floods: bool = False
    leaves: bool = False


SWARM_CHEATS: Mapping[str, SwarmCheat] = {
    "states twice its steps": SwarmCheat(skipped=0.5, skipped_once_drawn=0.5),
    "skips a tenth, and all once drawn": SwarmCheat(skipped=0.1),
    "skips all, before and once drawn": SwarmCheat(),
    "skips all, and floods with flags": SwarmCheat(floods=True),
    "skips all, and leaves once drawn": SwarmCheat(leaves=True),
    "skips all 8 stages of a replica": SwarmCheat(stages=8),
}
_SWARM_COLUMNS = (
    "cheat",
    "updates",
    "draws",
    "lag",
    "slash",
    "paid after its draw",
    "upheld",
    "gain",
    "from the best start",
    "without draws",
)


@dataclass(frozen=True)
class Aftermath:
    """The updates that a cheat is paid after its drawn one, and whether a judge upholds a report against it."""

    num_paid: int
    is_slashed: bool


def play_cheat(cheat: SwarmCheat, *, lag: int, has_draws: bool = True) -> Aftermath:
    """Play a cheat whose second update is drawn. The verifier finishes a replay only when its vote waits for it."""

    def draw(spec: JobSpec, record: RoundRecord, *_: Any, **__: Any) -> list[Work]:
        is_second = max(record.cursors) == 2 * spec.training.local_steps
        return [work for work in record.work if has_draws and is_second and work.worker == FIRST]

    def ema_check(*args: Any, **kwargs: Any) -> EmaResult:
        flags = (mock.Mock(),) if cheat.floods else ()
        return replace(run_ema_check(*args, **kwargs), flags=flags)

    model = small_llama(dim=16, num_layers=cheat.stages, num_heads=2, num_kv_heads=2, ffn_dim=32, seq_len=16)
    with (
        tempfile.TemporaryDirectory() as directory,
        mock.patch("verifier.audits.draws.list_draws", draw),
        mock.patch("verifier.steps.checker.run_ema_check", ema_check),
        mock.patch("verifier.steps.checker.log_step", return_value={}),
    ):
        local_steps = 2 if cheat.stages == 1 else 1
        job = ScriptedJob(model, Path(directory), replicas=2, stages=cheat.stages, local_steps=local_steps, lag=lag)
        replays = job.start().verifiers[0].replays
        replays.is_held = True
        for number in range(lag + 3):
            if cheat.leaves and number == 2:
                job.leave(FIRST)
                job.claim(FIRST.slot)
            num_records = len(job.records)
            job.train_round(lies={FIRST: ("gradient", scale(0.5))})
            if len(job.records) == num_records:
                replays.run()
                job.settle()
        return Aftermath(job.paid_steps(FIRST) // local_steps - 2, _is_upheld(job, Path(directory, "case")))


def _is_upheld(job: ScriptedJob, folder: Path) -> bool:
    if job.reported != [FIRST]:
        return False
    pull_evidence(job.parties[0].chain, job.parties[0].coordinator, job.messages(ReportMessage)[0].report, folder)
    return judge_evidence(folder, lambda spec, stage: nullcontext(LocalStage(spec, stage))).outcome == "upheld"


def count_lies_until_drawn(spec: JobSpec, generator: random.Random) -> int:
    """Return the number of the first update of the most steps that `list_draws` selects, with random links."""
    work = Work(slot=0, lease=1, steps=spec.training.local_steps, newest_update=JOB)
    record = RoundRecord(
        job=JOB, parent=JOB, work=(work,), checkpoint=JOB, roster=(), cursors=(), dropped=(), last=False
    )
    number = 1
    while not list_draws(
        spec, record, JOB, roster=(work.worker,), verifier="verifier", link=generator.randbytes(32).hex()
    ):
        number += 1
    return number


def compute_gain(cheat: SwarmCheat, aftermath: Aftermath, *, drawn_at: int, num_updates: int, slash: float) -> float:
    """Return the gain over honest work in `num_updates` updates. It and `slash` are in a slot's pay for an update.

    The price is the highest one, and computing costs all of it. So skipping saves the most, and the slot is worthless.
    """
    if drawn_at > num_updates or not aftermath.is_slashed:
        return cheat.stages * cheat.skipped * num_updates
    num_after = min(aftermath.num_paid, num_updates - drawn_at)
    return cheat.stages * (cheat.skipped * drawn_at + cheat.skipped_once_drawn * num_after) - slash


def measure_swarm(num_trials: int) -> Iterator[list[object]]:
    """Yield a row of `_SWARM_COLUMNS` for each cheat."""
    quotes = {}
    for stages, request in ((1, make_scaling_request(16)), (8, make_paper_request("0.6B"))):
        plan = plan_job(request)
        terms = plan_terms(plan, request.options, request.market)
        draws = [count_lies_until_drawn(plan.spec, random.Random(trial)) for trial in range(num_trials)]
        quotes[stages] = plan.spec, terms, draws

    for name, cheat in SWARM_CHEATS.items():
        spec, terms, draws = quotes[cheat.stages]
        local_steps, lag = spec.training.local_steps, spec.verification.lag
        num_updates = spec.training.steps // (terms.replicas * local_steps)
        slash = terms.stake // 2 / (local_steps * terms.highest_price)
        aftermath, control = play_cheat(cheat, lag=lag), play_cheat(cheat, lag=lag, has_draws=False)
        # A cheat may be honest until only some updates are left.
        gains = [
            fmean(compute_gain(cheat, aftermath, drawn_at=number, num_updates=left, slash=slash) for number in draws)
            for left in (num_updates, num_updates // 2, num_updates // 8, lag + 1, 1)
        ]
        yield [
            name,
            num_updates,
            spec.verification.num_audits,
            lag,
            f"{slash:.1f}",
            aftermath.num_paid,
            "yes" if aftermath.is_slashed else "no",
            f"{gains[0]:+.1f}",
            f"{max(gains):+.1f}",
            f"{compute_gain(cheat, control, drawn_at=1, num_updates=num_updates, slash=slash):+.1f}",
        ]


def main() -> None:
    """Print the tables."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=5000)
    parser.add_argument("--only-swarm", action="store_true")
    arguments = parser.parse_args()
    if not arguments.only_swarm:
        print_table(_COLUMNS, measure(arguments.trials))
    print("\nA swarm: the slash and the gains over honest work are in units of one slot's pay for an update.\n")
    with class_settings(1):
        print_table(_SWARM_COLUMNS, measure_swarm(arguments.trials))


if __name__ == "__main__":
    main()
