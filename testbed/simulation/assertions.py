"""What must hold in every simulation. A violation is a sentence that begins with the number of its assertion.

1. Every release but the owner's follows a passed replay of the update that its pay period keeps. No step is in two
   settlements.
2. No honest worker loses stake, or recorded pay outside a period that a neighbour has spoiled. Only a lost file or a
   lasting failure leaves its pay to the owner.
3. Each slash takes its full amount, and all money can leave in the end.
4. A job finishes even if cheats hold three of every eight slots.
5. A job whose merged update was reported is no plain success, and no checkpoint with that update is trusted.

No verdict of the verifier is believed here. The workers have noted which steps are true, the machine has noted the
replays, and the chain shows the money.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.settlement import Outcome
from sentinel_market.protocol.verdict import is_trusted, judge_job
from testbed.scripted_job import PRICE
from testbed.simulation.failures import Failure
from testbed.simulation.job import SimulatedJob
from testbed.simulation.periods import Share, find_period_end, list_shares

if TYPE_CHECKING:
    from testbed.simulation.world import World


@dataclass(frozen=True, kw_only=True)
class Result:
    """The outcome of one seed. In a pipeline, a step is true only if all its stages are.

    Attributes:
        digest: The digest of all messages in their order, and of all wallets.
        events: How often each move, failure and outcome has occurred.
        gain: What the coalition's wallets have gained, less the price of its true recorded steps, in base units.
        gain_before_fines: The coalition's released pay, less that price.
    """

    digest: str
    violations: Sequence[str]
    events: Counter[str]
    gain: int
    gain_before_fines: int


class Referee:
    """Watches one `World`, and collects the violations."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._chain = world.chain
        self._violations: list[str] = []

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
        """Check the jobs and their settlements, before the owner helps."""
        for crew in self._world.crews:
            self._check_progress(crew.job)
            for account, shares in list_shares(crew.job).items():
                self._check_settlements(crew.job, account, shares)
                if self._world.is_honest(account):
                    self._check_honest_position(crew.job, account, shares)

    def _is_stranded(self, job: SimulatedJob) -> bool:
        return job.machine.failures.is_lasting or self._world.coordinator_failures.is_lasting

    def _may_lack_replays(self, job: SimulatedJob) -> bool:
        return self._is_stranded(job) or Failure.LOST_WEIGHTS in job.machine.failures.ends_at

    def _check_progress(self, job: SimulatedJob) -> None:
        state = job.on_chain
        has_few_cheats = 8 * job.plan.num_cheats <= 3 * len(state.slots)
        if state.recorded_steps == job.terms.steps and not state.payroll.damaged:
            self._world.events["complete job"] += 1
        elif has_few_cheats and not job.was_closed and (state.has_ended or not self._is_stranded(job)):
            verb = "has ended" if state.has_ended else "is stuck"
            self._add(f"4: job {state.number} {verb} after {state.recorded_steps} steps and {state.rounds} records")

    def _check_settlements(self, job: SimulatedJob, account: str, shares: Sequence[Share]) -> None:
        """Check that the account's settlements, in the order of their numbers, decide one period after the other."""
        number = job.on_chain.number
        own = [seen for seen in job.machine.settlements if seen.settlement.worker == account]
        if sum(seen.settlement.steps for seen in own) > sum(share.steps for share in shares):
            self._add(f"1: job {number} has settled some steps of {account} twice")
        for seen in sorted(own, key=lambda seen: seen.settlement.number):
            settlement = seen.settlement
            self._world.events[f"{settlement.outcome.name.lower()} period"] += 1
            if settlement.outcome not in (Outcome.PASSED, Outcome.SPOILED):
                continue
            end = find_period_end(shares, seen)
            if end is None:
                name = f"settlement {settlement.number} of job {number}"
                self._add(f"1: {name} is {settlement.outcome.name} without such a replay of its period's kept update")
            shares = shares[end:]

    def _check_honest_position(self, job: SimulatedJob, account: str, shares: Sequence[Share]) -> None:
        position = self._chain.get_position(job.id, account)
        name = f"the honest worker {account} of job {job.on_chain.number}"
        if position.steps.frozen or position.steps.returned:
            self._add(f"2: {name} has frozen or returned pay")
        missed_steps = sum(share.steps for share in shares if share.number <= job.machine.lost_records)
        if position.steps.held > missed_steps and not self._may_lack_replays(job):
            self._add(f"2: {name} still has {position.steps.held} held steps")

    def conclude(self, digest: str) -> Result:
        """Check the money and the verdicts after everybody has withdrawn, and return the result."""
        world, books = self._world, self._chain.books
        self._check_honest_wallets()
        left = abs(books.escrow) + books.balances.total() + books.stakes.total() + books.unbonding.total()
        if left or books.wallets.total() + books.burnt != 0:
            self._add(f"3: {left} base units cannot leave, or the wallets do not add up")

        true_steps = released_steps = 0
        for crew in world.crews:
            self._check_slashes(crew.job, crew.slots_at_claim)
            self._check_verdict(crew.job)
            for account, shares in list_shares(crew.job).items():
                if not world.is_honest(account):
                    true_steps += sum(share.steps for share in shares if share.step.is_true)
                    released_steps += self._chain.get_position(crew.job.id, account).steps.released
        net = sum(books.wallets[account] for account in world.strategies if not world.is_honest(account))
        return Result(
            digest=digest,
            violations=self._violations,
            events=world.events,
            gain=net - PRICE * true_steps,
            gain_before_fines=PRICE * (released_steps - true_steps),
        )

    def _check_honest_wallets(self) -> None:
        owed: Counter[str] = Counter()
        for crew in self._world.crews:
            job = crew.job
            for lease, worker in job.workers.items():
                owed[worker.account] += PRICE * job.paid_steps(lease)
            for seen in job.machine.settlements:
                if seen.settlement.outcome is Outcome.SPOILED:
                    owed[seen.settlement.worker] -= PRICE * seen.settlement.steps
        for account, amount in owed.items():
            gained = self._chain.books.wallets[account]
            if self._world.is_honest(account) and gained != amount:
                self._add(f"2: the honest worker {account} has gained {gained} base units in place of {amount}")

    def _check_slashes(self, job: SimulatedJob, slots_at_claim: Mapping[LeaseId, int]) -> None:
        for slash in self._chain.list_slashes(job.on_chain):
            self._world.events["slash"] += 1
            if self._world.is_honest(slash.worker):
                self._add(f"2: the honest worker {slash.worker} is slashed")
            full = slots_at_claim[slash.report.accused] * job.terms.stake // 2
            if slash.amount < full:
                self._add(f"3: a slash of {slash.worker} has taken {slash.amount} of {full} base units")

    def _check_verdict(self, job: SimulatedJob) -> None:
        state = job.on_chain
        verdict = judge_job(state).state
        self._world.events[f"{verdict} job"] += 1
        if self._may_lack_replays(job):
            return
        shares = list_shares(job)
        for finding in job.machine.reports:
            for share in shares[job.workers[finding.accused].account]:
                step = share.step
                is_same_step = (step.replica, step.cursor) == (finding.replica, finding.cursor)
                is_reported = is_same_step and finding.accused in step.members and not step.is_true
                is_merged = step.replica not in job.machine.left_out[share.record]
                if is_reported and is_merged and (verdict == "success" or is_trusted(state.payroll, share.number)):
                    self._add(f"5: job {state.number} ({verdict}) hides the false update of record {share.number}")

    def _add(self, violation: str) -> None:
        if violation not in self._violations:
            self._violations.append(violation)
