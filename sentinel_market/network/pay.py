"""Read an account's pay in a job, for the worker's log and `sentinel status`. Amounts are in base units."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.protocol.costs.rates import measure_hourly_pay
from sentinel_market.protocol.held_pay import PayWait, explain_held_pay
from sentinel_market.protocol.market import Job, LeaseId
from sentinel_market.protocol.settlement import Position, StepTotals
from sentinel_market.utils.amounts import brief_amount


@dataclass(frozen=True, kw_only=True)
class JobPay:
    """An account's position in a job."""

    job: Job
    position: Position

    @property
    def has_steps(self) -> bool:
        """Whether any step of the account was recorded."""
        return self.position.steps != StepTotals()

    @property
    def amounts(self) -> dict[str, int]:
        """The held, released, frozen, burnt and returned pay."""
        return {state: steps * self.job.terms.price for state, steps in asdict(self.position.steps).items()}

    def explain(self, late_pay: Mapping[int, str]) -> PayWait | None:
        """Return when the held pay is expected, or why it is late. Return None if no pay is held.

        Args:
            late_pay: The result of `CoordinatorClient.get_late_pay`, which also knows what the verifier says.
        """
        if self.position.steps.held and self.job.number in late_pay:
            return PayWait(late_pay[self.job.number], is_late=True)
        return explain_held_pay(self.job, self.position)

    def describe(self) -> str:
        """Return the amounts as text, with the reason for any loss."""
        amounts = self.amounts
        parts = [f"{brief_amount(amounts['held'])} held", f"{brief_amount(amounts['released'])} released"]
        for state, reason in (
            ("frozen", "by a failed audit"),
            ("burnt", "because an update did not arrive or could not be confirmed"),
            ("returned", "to the submitter"),
        ):
            if amounts[state]:
                parts.append(f"{brief_amount(amounts[state])} {state} {reason}")
        return ", ".join(parts)


def read_hourly_pay(chain: ChainClient, job: Job, worker: LeaseId) -> int | None:
    """Return `measure_hourly_pay` of a lease at the block of `job`. Raises ChainUnavailableError."""
    lease = chain.market.get_lease(job.id, worker, block=job.block)
    steps = chain.market.get_position(job.id, lease.worker, block=job.block).steps
    return measure_hourly_pay(lease, chain.market.get_newest_record_time(job), steps)


def read_pay(chain: ChainClient, job: Job, account: str) -> JobPay:
    """Return an account's pay at the block of `job`. Raises ChainUnavailableError."""
    return JobPay(job=job, position=chain.market.get_position(job.id, account, block=job.block))
