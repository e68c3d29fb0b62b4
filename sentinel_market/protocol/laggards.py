"""The workers that add too little to a job, and are asked to leave it.

The workers and the verifier both call `find_laggards` on the chain's records, so the request to leave needs no message.
"""

import math
from collections.abc import Sequence
from itertools import pairwise
from statistics import median_high
from typing import Final

from sentinel_market.protocol.job import MAX_SLOWDOWN, JobSpec
from sentinel_market.protocol.market import LeaseId, RoundRecord
from sentinel_market.protocol.rounds import plan_round

NUM_RECENT_RECORDS: Final = 4
"""The records of three rounds, and the preceding record, which has the roster of the first round."""


def find_laggards(spec: JobSpec, records: Sequence[RoundRecord]) -> set[LeaseId]:
    """Return the workers that have added nothing, or under a tenth of the median, in each of the last three rounds.

    Args:
        records: The job's newest records, oldest first. There are at most `NUM_RECENT_RECORDS`.
    """
    if len(records) < NUM_RECENT_RECORDS:
        return set()
    behind_by_round = [_find_behind(spec, parent, record) for parent, record in pairwise(records)]
    return set.intersection(*behind_by_round)


def max_step_seconds(spec: JobSpec) -> float:
    """Return the longest time of a step with which a worker can expect to keep its slot."""
    # A round lasts up to twice its stated time. In that time, the worker must reach a tenth of the median's steps.
    min_steps = math.ceil(2 * spec.usual_update_steps / MAX_SLOWDOWN)
    return 2 * spec.rounds.seconds / min_steps


def _find_behind(spec: JobSpec, parent: RoundRecord, record: RoundRecord) -> set[LeaseId]:
    behind: set[LeaseId] = set()
    if not record.work:  # If nobody has delivered, the job or the coordinator may be at fault.
        return behind
    median = median_high(work.steps for work in record.work)
    for replica in plan_round(record.job, spec, parent, record.parent).replicas:
        if any(member in record.dropped for member in replica.members):
            continue  # One worker can hold up all stages, and that worker is dropped already.
        steps = record.cursors[replica.replica] - replica.cursor
        # Near the job's end, a few steps can be all that is left of a replica's share.
        if steps < replica.steps and MAX_SLOWDOWN * steps < median:
            behind.update(replica.members)
    return behind
