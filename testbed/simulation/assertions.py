"""What must hold in every simulation. A violation is a sentence that begins with the number of its assertion.

1. Every release but the owner's follows a passed audit. Over many seeds, the coalition nets at most the price of its
   true steps.
2. No honest worker loses stake, or recorded pay outside a spoiled pipeline.
3. Each slash takes its full amount, and all money can leave in the end.
4. A job finishes even if cheats hold three of every eight slots.

No verifier's message is believed here. The workers have noted which steps are true, and the chain shows the money.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from sentinel_market.protocol.market import Work
from sentinel_market.protocol.settlement import Outcome, Sample
from testbed.scripted_job import PRICE
from testbed.simulation.failures import Failure
from testbed.simulation.job import SimulatedJob

if TYPE_CHECKING:
    from testbed.simulation.world import World

_MIN_LUCK: Final = 1e-4
"""Pay that fair samples would reach with a lower probability is a violation."""


@dataclass(frozen=True, kw_only=True)
class CheatSample:
    """A sample of the coalition. In a pipeline, a step is true only if all its stages are."""

    strategy: str
    steps: int
    true_steps: int
    is_released: bool


@dataclass(frozen=True, kw_only=True)
class Result:
    """The outcome of one seed.

    Attributes:
        digest: The digest of all messages in their order, and of all wallets.
        events: How often each move, failure and outcome of a sample has occurred.
        gain: What the coalition's wallets have gained, less the price of its true recorded steps, in base units.
    """

    digest: str
    violations: Sequence[str]
    events: Counter[str]
    samples: Sequence[CheatSample]
    gain: int

    @property
    def gain_before_fines(self) -> int:
        """The coalition's released pay, less the price of its true recorded steps, in base units."""
        released = sum(sample.steps for sample in self.samples if sample.is_released)
        return PRICE * (released - sum(sample.true_steps for sample in self.samples))


def find_excess_pay(results: Sequence[Result]) -> list[str]:
    """Return a violation for the coalition, and for each strategy, if luck cannot explain its pay.

    Fines and the cost of decoys are left out, because they could hide an unfair draw.
    """
    groups = defaultdict(list)
    for result in results:
        for sample in result.samples:
            groups["the coalition"].append(sample)
            groups[f"the strategy '{sample.strategy}'"].append(sample)
    violations = []
    for name, samples in groups.items():
        released = sum(sample.steps for sample in samples if sample.is_released)
        if _compute_luck(samples, released) < _MIN_LUCK:
            true_steps = sum(sample.true_steps for sample in samples)
            violations.append(f"1: {name} has got the pay of {released} steps for {true_steps} true ones")
    return violations


def _compute_luck(samples: Sequence[CheatSample], released: int) -> float:
    """Return the probability of at least this many released steps, if each sample passes by its share of true steps."""
    probabilities = {0: 1.0}  # The key is the number of released steps.
    for sample in samples:
        share = sample.true_steps / sample.steps
        following: dict[int, float] = defaultdict(float)
        for steps, probability in probabilities.items():
            following[steps + sample.steps] += probability * share
            following[steps] += probability * (1 - share)
        probabilities = following
    return sum(probability for steps, probability in probabilities.items() if steps >= released)


def _list_work(job: SimulatedJob, sample: Sample) -> list[Work]:
    found = []
    for number, record in enumerate(job.records, start=1):
        for work in record.work:
            if sample.covers(job.workers[work.worker].account, number):
                found.append(work)
    return found


def _count_true_steps(job: SimulatedJob, sample: Sample) -> int:
    return sum(work.steps for work in _list_work(job, sample) if job.steps[work.newest_update].is_true)


class Referee:
    """Watches one `World`, and collects the violations."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._chain = world.chain
        self._violations: list[str] = []
        self._released: set[tuple[str, int]] = set()

    def check_releases(self, job: SimulatedJob) -> None:
        """Check that enough verifiers have replayed a true step of each newly released sample, with all its stages."""
        state = job.on_chain
        for sample in self._chain.list_samples(state):
            if sample.outcome is not Outcome.PASSED or (job.id, sample.number) in self._released:
                continue
            self._released.add((job.id, sample.number))
            steps = [job.steps[work.newest_update] for work in _list_work(job, sample)]
            num_passed = 0
            for machine in job.machines:
                num_passed += any(step.is_true and step.updates <= machine.passed for step in steps)
            # Only a verifier that has had a failure may be outvoted.
            num_healthy = sum(not machine.failures.ends_at for machine in job.machines)
            needed = max(job.terms.threshold, num_healthy)
            if num_passed < needed:
                name = f"sample {sample.number} of job {state.number}"
                self._add(f"1: {name} is released after {num_passed} of {needed} passed audits")

    def check_stakes(self) -> None:
        """Check that each cheat has the bonded stake for a slash in every job that holds pay for it."""
        for account in self._world.coalition:
            needed = 0
            for crew in self._world.crews:
                if self._chain.get_position(crew.job.id, account).steps.held:
                    needed += crew.job.terms.stake // 2
            if self._chain.books.stakes[account] < needed:
                self._add(f"3: {account} has held pay without the stake for a slash")

    def check_jobs(self) -> None:
        """Check the jobs and their honest workers' samples, before the owner helps."""
        world = self._world
        for crew in world.crews:
            job, state = crew.job, crew.job.on_chain
            is_stranded = job.has_lost_quorum or world.coordinator_failures.is_lasting
            has_few_cheats = 8 * job.plan.num_cheats <= 3 * len(state.slots)
            is_complete = state.recorded_steps == job.terms.steps and not state.payroll.damaged
            if is_complete:
                world.events["complete job"] += 1
            elif has_few_cheats and not job.was_closed and (state.has_ended or not is_stranded):
                verb = "has ended" if state.has_ended else "is stuck"
                self._add(f"4: job {state.number} {verb} after {state.recorded_steps} steps and {state.rounds} records")

            for sample in self._chain.list_samples(state):
                if not world.is_honest(sample.worker) or sample.outcome is Outcome.PASSED:
                    continue
                if sample.outcome is Outcome.SPOILED and _count_true_steps(job, sample) < sample.steps:
                    continue
                if sample.outcome is Outcome.PENDING and (is_stranded or self._may_lack_inputs(job)):
                    continue
                self._add(f"2: the honest sample {sample.number} of job {state.number} is {sample.outcome.name}")

    def _may_lack_inputs(self, job: SimulatedJob) -> bool:
        """Return whether too few verifiers may be able to replay some sample, so that its pay needs the owner.

        With three verifiers that takes two failures: one is gone or has lost files, and another has missed a round.
        """
        failed = [machine.failures for machine in job.machines if machine.failures.ends_at]
        has_loss = any(failures.is_lasting or Failure.LOST_WEIGHTS in failures.ends_at for failures in failed)
        return has_loss and len(job.machines) - len(failed) < job.terms.threshold

    def conclude(self, digest: str) -> Result:
        """Check the money after everybody has withdrawn, and return the result."""
        self._check_honest_wallets()
        self._check_slashes()
        world, books = self._world, self._chain.books
        left = abs(books.escrow) + books.balances.total() + books.stakes.total() + books.unbonding.total()
        if left or books.wallets.total() + books.burnt != 0:
            self._add(f"3: {left} base units cannot leave, or the wallets do not add up")

        samples = []
        for crew in world.crews:
            for sample in self._chain.list_samples(crew.job.on_chain):
                world.events[f"{sample.outcome.name.lower()} sample"] += 1
                if not world.is_honest(sample.worker):
                    samples.append(self._describe(crew.job, sample))
        net = sum(books.wallets[account] for account in world.strategies if not world.is_honest(account))
        gain = net - PRICE * sum(sample.true_steps for sample in samples)
        return Result(digest=digest, violations=self._violations, events=world.events, samples=samples, gain=gain)

    def _describe(self, job: SimulatedJob, sample: Sample) -> CheatSample:
        return CheatSample(
            strategy=self._world.strategies[sample.worker],
            steps=sample.steps,
            true_steps=_count_true_steps(job, sample),
            is_released=sample.outcome is Outcome.PASSED,
        )

    def _check_honest_wallets(self) -> None:
        owed: Counter[str] = Counter()
        for crew in self._world.crews:
            job = crew.job
            for lease, worker in job.workers.items():
                owed[worker.account] += PRICE * job.paid_steps(lease)
            for sample in self._chain.list_samples(job.on_chain):
                if sample.outcome is Outcome.SPOILED:
                    owed[sample.worker] -= PRICE * sample.steps
        for account, amount in owed.items():
            gained = self._chain.books.wallets[account]
            if self._world.is_honest(account) and gained != amount:
                self._add(f"2: the honest worker {account} has gained {gained} base units in place of {amount}")

    def _check_slashes(self) -> None:
        for crew in self._world.crews:
            for slash in self._chain.list_slashes(crew.job.on_chain):
                self._world.events["slash"] += 1
                full = crew.slots_at_claim[slash.report.accused] * crew.job.terms.stake // 2
                if slash.amount < full:
                    self._add(f"3: a slash of {slash.worker} has taken {slash.amount} of {full} base units")

    def _add(self, violation: str) -> None:
        if violation not in self._violations:
            self._violations.append(violation)
