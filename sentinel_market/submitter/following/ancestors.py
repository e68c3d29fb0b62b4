"""The earlier jobs of a pool from which a job's model descends, and which of them taint it. It needs no torch."""

from collections.abc import Iterator
from typing import NamedTuple

from sentinel_market.engine.config.spec import StartSection
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.submitter import list_predecessors
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.verdict import is_trusted


class Ancestor(NamedTuple):
    """An earlier job of a pool, and the number of its last record that is in a later job's model.

    The number is 1, the acceptance, if the run has discarded all steps of the earlier job.
    """

    job: Job
    spec: JobSpec
    record: int


def is_start(start: StartSection, end: StartSection) -> bool:
    """Return whether a job starts where another has ended. A successor may set the other fields anew."""
    return (start.checkpoint, start.steps) == (end.checkpoint, end.steps)


def iter_ancestors(chain: ChainClient, coordinator: CoordinatorClient, job: Job, spec: JobSpec) -> Iterator[Ancestor]:
    """Follow a successor's start back through its pool's jobs, newest first, until the coordinator has deleted one."""
    start = spec.start
    for earlier in reversed(list_predecessors(chain, job)):
        earlier_spec = coordinator.get_job_file(earlier)
        if earlier_spec is None:
            return
        last_kept = 1
        for number, record in enumerate(chain.market.list_records(earlier), start=1):
            if record.work and is_start(start, earlier_spec.checkpoint_after(record.cursors, record.checkpoint)):
                last_kept = number
        yield Ancestor(earlier, earlier_spec, last_kept)
        if last_kept > 1:
            start = earlier_spec.start


def list_tainted_predecessors(chain: ChainClient, coordinator: CoordinatorClient, job: Job, spec: JobSpec) -> list[Job]:
    """Return the earlier jobs of a pool whose false updates are in a job's model. In doubt, a deleted job counts."""
    tainted = [earlier for earlier in list_predecessors(chain, job) if earlier.payroll.false_updates]
    if not tainted or not spec.start.checkpoint:
        return []
    ancestors = iter_ancestors(chain, coordinator, job, spec)
    left_in_time = {ancestor.job.id for ancestor in ancestors if is_trusted(ancestor.job.payroll, ancestor.record)}
    return [earlier for earlier in tainted if earlier.id not in left_in_time]
