"""The status that a worker or verifier reports for a job, from which `waits` explains a delay.

Statuses double as heartbeats, so their age shows who has lost contact. They are unsigned, and only the latest one of
each key is kept.

A step timeout could not replace these heartbeats. It has to allow for the slowest honest step, so it would take far too
long to notice a laptop that has gone to sleep.
"""

import operator
from typing import Annotated, Final, Literal

from pydantic import Field

from sentinel_market.engine.config.spec import Digest
from sentinel_market.protocol.market import MAX_SLOTS, Address, LeaseId, Uint32
from sentinel_market.protocol.messages import PrintableText
from sentinel_market.utils.blobs import JsonModel

MAX_AWAITED: Final = 16
"""The most awaited workers that a verifier's status lists."""
MAX_SKIPPING_WORKERS: Final = 32
"""The coordinator keeps this many statuses of workers that hold no slot in the job."""
RENEWALS_PER_CONTACT_PERIOD: Final = 6
"""A status is renewed this often within the network's `contact_seconds`."""

State = Literal["checking", "refused", "accepted", "queued", "preparing", "working", "starved", "suspended", "skipping"]
"""A participant's state in a job.

- checking, refused: The verifier is deciding whether to accept the job, or will not.
- accepted: The verifier accepts the job, and waits for a complete replica of workers.
- queued: The verifier has no room for the job yet, which is nobody's fault.
- preparing: It is loading the model or the data.
- working: It trains or verifies, or is ready to.
- starved, suspended: The verifier waits for the submitter's data. Workers leave a suspended job.
- skipping: A worker does not take the job, or has left it.
"""


class Awaited(JsonModel):
    """A worker for which a verifier is waiting.

    Attributes:
        seconds: The time spent waiting for the worker's next message.
        seconds_left: The time until the verifier drops the worker, if nothing arrives.
    """

    worker: LeaseId
    seconds: Uint32
    seconds_left: Uint32


class Progress(JsonModel):
    """The local steps that a worker has begun in the round with this `ReplicaPlan.run`. Nobody checks them."""

    run: Digest
    steps: Uint32


class Status(JsonModel):
    """A participant's self-reported state.

    Attributes:
        reason: The explanation of a refusal, a queue, a skip or an unsent record.
        turned_away: The leases that the verifier asks to leave, because it cannot take their accounts.
        progress: The worker of a single stage states it with `--audit all`, so that the verifier can compute along.
    """

    role: Literal["worker", "verifier"]
    account: Address
    state: State
    reason: PrintableText = ""
    awaited: Annotated[tuple[Awaited, ...], Field(max_length=MAX_AWAITED, fail_fast=True)] = ()
    turned_away: Annotated[tuple[LeaseId, ...], Field(max_length=MAX_SLOTS, fail_fast=True)] = ()
    progress: Annotated[Progress | None, Field(exclude_if=operator.not_)] = None


class SeenStatus(JsonModel):
    """A status, the key that sent it, and the seconds since then by the coordinator's clock."""

    status: Status
    key: Address
    age: Uint32


class JobStatuses(JsonModel):
    """The newest status of each key in a job."""

    statuses: Annotated[tuple[SeenStatus, ...], Field(max_length=2 * MAX_SLOTS, fail_fast=True)]
