"""Limits that the coordinator (the storage server) and the workers enforce.

They are shared here, so that `submitter.quoting.planner` can check a job against them before the user pays.
"""

from typing import Final

from sentinel_market.utils.blobs import JsonModel

STALL_TIMEOUT_SECONDS: Final = 3600
"""The base of `max_wait_seconds`. It also caps the default timeout, and the time limit of a pass."""
MAX_ROUND_SECONDS: Final = 4 * 3600
"""The longest round. It amortizes the transfers of an 8B model, and a worker may leave after any of its steps."""
REPLAY_SHARE: Final = 1 / 8
"""The replay of a report's two steps, with its downloads, may take this share of the slashable period."""
MAX_STEP_TENSORS: Final = 1 << 16
"""The most tensors that the stages of a replica pass through the relay in one step. It bounds the list of digests."""


class StorageCaps(JsonModel):
    """An operator's limits on one blob, on one job, on the uploads before a job's acceptance, and on the relay."""

    max_blob_bytes: int = 100 * 10**9
    max_job_bytes: int = 10**13
    max_job_messages: int = 10**9
    max_unaccepted_job_bytes: int = 4 * 10**9
    max_relay_bytes: int = 8 * 10**9


DEFAULT_CAPS: Final = StorageCaps()


def max_wait_seconds(round_seconds: int) -> int:
    """Return the longest time that a job may plan for one audit, or for the merge and the record of a round.

    An update has up to twice the steps of a usual round, and the verifier may be slower than a worker.
    """
    return STALL_TIMEOUT_SECONDS + 3 * round_seconds
