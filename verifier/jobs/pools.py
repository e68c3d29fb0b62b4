"""The admission check for a pool's job. The organizer spends other people's money, and so may not change the run."""

from collections.abc import Iterator

from sentinel_market.node.participant import Participant
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.protocol.pool import Pool
from sentinel_market.protocol.successor import require_same_run


def require_proposed_run(participant: Participant, pool: Pool, spec: JobSpec) -> JobSpec:
    """Check that a job file is the one that a pool has proposed, or a successor's file. Return the proposed file.

    This reads only the chain and public job files, so the verifier need not have served the earlier jobs.

    Raises:
        ConfigError: The reason to refuse the job.
        RecoverableError: The chain or the coordinator does not answer.
    """
    if spec.digest() == pool.terms.job_file:
        return spec
    first, _ = participant.chain.pools.read_proposal(pool)
    require_same_run(spec, first, _iter_starts(participant, pool, first))
    return first


def _iter_starts(participant: Participant, pool: Pool, first: JobSpec) -> Iterator[tuple[JobSpec, RoundRecord | None]]:
    for job in reversed(pool.accepted_jobs):
        is_first = job.terms.job_file == pool.terms.job_file
        earlier = first if is_first else participant.coordinator.get_job_file(job)
        if earlier is None:  # Without its file, a job's checkpoints are no valid starts.
            continue
        yield earlier, None
        for record in participant.chain.market.iter_records(job):
            yield earlier, record
