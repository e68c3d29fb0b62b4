"""Does skipping work pay? A Monte Carlo simulation of one slot under `--audit sample`.

The cheat gets the most favourable terms: a skipped step costs nothing, the screen never flags it, and the cheat stops
computing at the moment at which a false step is drawn. A single replica is never slashed here, and computes its
first step, which is always audited. A swarm has only the slash, and the terms that the quote gives it.
"""

from __future__ import annotations

import argparse
import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from statistics import fmean

from lab.bench.swarm_price import make_swarm_request
from lab.harness.tables import print_table
from lab.harness.workloads import sampling_spec
from sentinel_market.node.estimates.deterrence import count_deterring_audits
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Terms
from sentinel_market.protocol.rounds import audit_rate, max_round_steps
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms
from sentinel_market.utils.amounts import show_amount
from sentinel_market.verification.draw import is_drawn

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
SWARM_STRATEGIES: Mapping[str, tuple[slice, float]] = {
    "all updates": (slice(None), 1.0),
    "every tenth update": (slice(None, None, 10), 1.0),
    "the last update": (slice(-1, None), 1.0),
    "a tenth of each update's steps": (slice(None), 0.1),
}
"""The rounds in which a swarm's cheat sends a false update, and the share of its steps that it skips."""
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


def measure_swarm_gain(spec: JobSpec, terms: Terms, strategy: str, num_trials: int) -> tuple[float, float]:
    """Return a cheat's expected gain over honest work, calculated and simulated, in units of the pay for an update.

    The price is the highest one, and computing costs all of it. So skipping saves the most, and the slot is worthless.
    """
    local_steps, (false_rounds, skipped) = spec.training.local_steps, SWARM_STRATEGIES[strategy]
    cursors = range(0, spec.training.steps // spec.parallelism.replicas, local_steps)[false_rounds]
    rate = audit_rate(spec)
    loss = (terms.stake // 2 + terms.deposit) / (local_steps * terms.highest_price) + 1 - skipped
    num_attempts = (1 - (1 - rate) ** len(cursors)) / rate

    def simulate(secret: bytes) -> float:
        for num_paid, cursor in enumerate(cursors):
            if is_drawn(secret, "cheat", str(cursor), rate=rate):
                return num_paid * skipped - loss
        return len(cursors) * skipped

    simulated = fmean(simulate(random.Random(trial).randbytes(16)) for trial in range(num_trials))
    return num_attempts * ((1 - rate) * skipped - rate * loss), simulated


def measure_swarm(num_trials: int) -> Iterator[list[object]]:
    """Yield a row for each stake of one job, with a cell for each of `SWARM_STRATEGIES`."""

    def quote(stake: str | None) -> tuple[JobSpec, Terms]:
        request = make_swarm_request("0.6B", link={}, verifier_gb=64, replicas=4, local_steps=300, stake=stake)
        plan = plan_job(request)
        return plan.spec, plan_terms(plan, request.options, request.rules)

    spec, terms = quote(None)
    jobs = {
        "the default": (spec, terms),
        "a quarter, as quoted": quote(show_amount(terms.stake // 4, unit=False)),
        "a quarter, with the default's draws": (spec, replace(terms, stake=terms.stake // 4)),
    }
    for name, (spec, terms) in jobs.items():
        gains = (measure_swarm_gain(spec, terms, strategy, num_trials) for strategy in SWARM_STRATEGIES)
        num_audits = spec.verification.num_audits
        yield [
            name,
            f"{num_audits} in {spec.training.steps // (terms.replicas * spec.training.local_steps)}",
            "yes" if num_audits >= count_deterring_audits(spec, terms.stake, terms.highest_price) else "no",
            *(f"{calculated:+.2f} ({simulated:+.2f})" for calculated, simulated in gains),
        ]


def main() -> None:
    """Print the tables."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=5000)
    num_trials = parser.parse_args().trials
    print_table(_COLUMNS, measure(num_trials))
    print("\nA swarm: the gain over honest work in units of an update's pay, calculated (and simulated).\n")
    print_table(("stake", "draws in rounds", "accepted", *SWARM_STRATEGIES), measure_swarm(num_trials))


if __name__ == "__main__":
    main()
