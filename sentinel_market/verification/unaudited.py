"""The warning about a cheat's merged steps that no audit has confirmed. `AuditLedger.find_unaudited` finds them."""

from collections.abc import Collection
from dataclasses import dataclass

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Address, LeaseId
from sentinel_market.protocol.rounds import number_step
from sentinel_market.utils.text import short_address

StepId = tuple[int, int]
"""The name of an update: the index of its replica, and its cursor."""
_MAX_LISTED_UPDATES = 12


@dataclass(frozen=True, kw_only=True)
class UnauditedSteps:
    """Recorded steps without the proof of an audit, by a worker that failed an audit.

    Attributes:
        steps: The updates that have these steps.
        record: The number of the last record before the first of these steps.
    """

    worker: LeaseId
    account: Address
    steps: tuple[StepId, ...]
    record: int

    def describe(self, job_number: int, spec: JobSpec) -> str:
        """Return the warning, which names the steps, and any checkpoint that may lack them."""
        warning = (
            f"Worker {short_address(self.account)} failed an audit, and the verifier has not confirmed its recorded "
            f"{describe_updates(self.steps, spec)}. So the model may hold false steps."
        )
        if not spec.rounds.keep_history:  # The warning about the taint names a checkpoint that is kept.
            return warning
        return (
            f"{warning} To continue from the last checkpoint before them, run "
            f"`sentinel job pull {job_number} FOLDER --record {self.record}`, then `sentinel job continue FOLDER`."
        )


def describe_updates(updates: Collection[StepId], spec: JobSpec) -> str:
    """Return words such as "updates 1, 9". An update is named by its first step."""
    numbers = sorted(number_step(spec, *update) for update in updates)
    listed = ", ".join(map(str, numbers[:_MAX_LISTED_UPDATES]))
    if len(numbers) > _MAX_LISTED_UPDATES:
        listed += f" and others, {len(numbers)} in all"
    return f"update {listed}" if len(numbers) == 1 else f"updates {listed}"
