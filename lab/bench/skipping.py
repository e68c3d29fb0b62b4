"""Does skipping work pay? A Monte Carlo simulation of one replica under `--audit sample`.

The cheat gets the most favourable terms: a skipped step costs nothing, and the cheat stops computing at the moment at
which a false step is drawn. A single replica is never slashed here, and computes its first step, which is always
audited.

`lab.bench.cheats` asks the same of a swarm.
"""

from __future__ import annotations

import argparse
import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from lab.harness.tables import print_table
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.rounds import audit_rate, max_round_steps
from sentinel_market.verification.draw import is_drawn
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


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=5000)
    print_table(_COLUMNS, measure(parser.parse_args().trials))


if __name__ == "__main__":
    main()
