"""A swarm's held pay, and the settlements that release it, as the contracts store them.

A record of a swarm pays nobody at once. It adds each account's steps to that account's open *sample*, for which each
verifier keeps one random update in secret. Records *close* the samples in the order in which they were opened. The
verifiers then replay their updates, and sign a *settlement*, which decides all the pay of the sample.

Steps are counted for each stage here, so their pay is always `steps * Terms.price`.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Final

NEVER: Final = 2**40 - 1
"""The contracts' time of an event that is not scheduled."""
SAMPLES_PER_JOB: Final = 10
"""A sample is *ripe*, or ready to be closed, once the job has advanced by `Terms.steps` divided by this number."""
MAX_SAMPLE_SECONDS: Final = 3 * 86_400
"""A sample is also ripe at this age."""
OPEN_SAMPLES_PER_SLOT: Final = 3
"""A record always closes the oldest samples beyond this many for each slot."""
MAX_RECORDS_BEHIND: Final = 4
"""A verifier votes for record `n + MAX_RECORDS_BEHIND` only after replaying the samples that record `n` has closed."""
AWAITED_REPLAYS: Final = 4
"""After its own sample has passed, a verifier waits for its peers for the time of this many replays."""


class Outcome(IntEnum):
    """What has become of a sample's pay. A settlement has one of the four values from `PASSED` to `DAMAGED`.

    Attributes:
        PENDING: The pay is *held*, and awaits its settlement.
        PASSED: The replay has matched, and the pay is *released* to the worker.
        FAILED: The account's own step is false. The pay is *frozen*.
        SPOILED: The first false stage of the pipeline was another account's. The pay is *burnt*.
        DAMAGED: The step began from weights that fail `engine.steps.row_check`. The pay is frozen.
        RETURNED: A slash or the network's owner has *returned* the pay to the submitter.
        GRANTED: The network's owner has released the pay.
    """

    PENDING = 0
    PASSED = 1
    FAILED = 2
    SPOILED = 3
    DAMAGED = 4
    RETURNED = 5
    GRANTED = 6


UNDECIDED_OUTCOMES: Final = (Outcome.PENDING, Outcome.FAILED, Outcome.DAMAGED)
"""The outcomes of held and frozen pay. No other outcome can change."""


@dataclass(frozen=True, kw_only=True)
class Sample:
    """All updates of one account in the records from `first_round` to `last_round`, which count from 1.

    Attributes:
        number: A job's samples count from 1, in the order in which they are opened and closed.
        worker: The account whose pay is held.
        steps: The steps of all these updates.
        last_round: The record that has closed the sample, or 0 while it is open. If the job's end has closed the
            sample, this is the job's newest record.
        opened_at: The time of its first record.
        opened_steps: The job's recorded steps before its first record.
        is_excess: Whether it was closed for being beyond `OPEN_SAMPLES_PER_SLOT`.
    """

    number: int
    worker: str
    steps: int
    first_round: int
    last_round: int
    opened_at: int
    opened_steps: int
    is_excess: bool
    outcome: Outcome

    @property
    def is_closed(self) -> bool:
        """Whether the sample takes no more updates, so that it can be settled."""
        return self.last_round != 0

    def covers(self, worker: str, round_number: int) -> bool:
        """Return whether the sample stands for an account's updates in the record with this number."""
        if worker != self.worker or round_number < self.first_round:
            return False
        return not self.is_closed or round_number <= self.last_round


@dataclass(frozen=True, kw_only=True)
class StepTotals:
    """Recorded steps, by the state of their pay. See `Outcome`. A single replica's steps are released at once."""

    held: int = 0
    released: int = 0
    frozen: int = 0
    burnt: int = 0
    returned: int = 0


@dataclass(frozen=True, kw_only=True)
class Payroll:
    """The pay of all workers of a job.

    Attributes:
        num_samples: The samples that were opened so far.
        closed_samples: The samples up to this number are closed. After the job's end, all are.
        next_closing_at: A record would close a sample from this time on. It is `NEVER` without an open sample.
        settled_at: When held pay was last settled, slashed or decided by the owner, or 0.
        damaged: Whether a settlement has had the outcome `DAMAGED`.
    """

    steps: StepTotals = StepTotals()
    num_samples: int = 0
    closed_samples: int = 0
    next_closing_at: int = NEVER
    settled_at: int = 0
    damaged: bool = False


@dataclass(frozen=True, kw_only=True)
class Position:
    """One account's pay and stake in one job, over all its leases.

    Attributes:
        reserved: The stake that the job reserves now, in base units. A slash takes half of it.
        reserved_until: The time at which that stake is free. It is `NEVER` while the account has held pay.
        newest_sample: The number of the account's newest sample, or 0.
    """

    job: str
    worker: str
    steps: StepTotals
    reserved: int
    reserved_until: int
    newest_sample: int
    slashed: bool
