"""The false updates in a model: those of its own job, and those of the earlier jobs of its pool. It needs no torch."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from sentinel_market.engine.config.spec import StartSection
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.submitter import list_predecessors
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import NO_CHECKPOINT, Job, RoundRecord
from sentinel_market.protocol.rounds import is_saved
from sentinel_market.protocol.settlement import Payroll
from sentinel_market.protocol.verdict import describe_doubts, describe_false_updates, is_trusted


class Ancestor(NamedTuple):
    """An earlier job of a pool, and the number of its last record that is in a later job's model.

    The number is 1, the acceptance, if the run has discarded all steps of the earlier job.
    """

    job: Job
    spec: JobSpec
    record: int


def list_trusted_records(spec: JobSpec, payroll: Payroll, records: Sequence[RoundRecord], *, best: str) -> list[int]:
    """Return the numbers of the records whose checkpoints are kept, and precede all failed and damaged pay periods.

    Args:
        best: The digest of the checkpoint with the best validation result, or "".
    """
    numbers = []
    for number, record in enumerate(records, start=1):
        is_special = not record.total_steps or record.checkpoint == best or is_saved(spec, record)
        is_kept = record.checkpoint != NO_CHECKPOINT and (is_special or spec.rounds.keep_history)
        if is_kept and is_trusted(payroll, number):
            numbers.append(number)
    return numbers


def describe_job_doubts(
    job_number: int,
    spec: JobSpec,
    payroll: Payroll,
    records: Sequence[RoundRecord],
    *,
    left_out_steps: int,
    trusted_record: int,
) -> list[str]:
    """Return the sentences of `describe_doubts` for a command, with the way to get the trusted checkpoint.

    Args:
        trusted_record: The last result of `list_trusted_records`, or 0.
    """
    own_steps = records[trusted_record - 1].total_steps if trusted_record else 0
    trusted_steps = spec.start.steps + own_steps if own_steps else 0
    sentences = describe_doubts(payroll, left_out_steps=left_out_steps, trusted_steps=trusted_steps)
    if payroll.false_updates and trusted_record:
        sentences[0] += f" To get it, run `sentinel job pull {job_number} FOLDER --record {trusted_record}`."
    return [f"Job {job_number}: {sentence}" for sentence in sentences]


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


def describe_tainted_predecessor(earlier: Job) -> str:
    """Return the warning about one result of `list_tainted_predecessors`."""
    return (
        f"The run has gone on from job {earlier.number}, in which "
        f"{describe_false_updates(earlier.payroll.false_updates)}. "
        f"`sentinel job show {earlier.number}` names the last kept checkpoint before that."
    )
