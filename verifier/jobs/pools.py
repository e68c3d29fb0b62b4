"""Admission checks for a pool's job. Its organizer spends other people's money, and could pay its own workers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from torch import Tensor

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import Sequences
from sentinel_market.engine.steps.inputs import read_corpus
from sentinel_market.engine.steps.row_check import count_possible_rows, has_lost_rows, measure_gradient_rows
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.node.catch_up import CheckpointSource
from sentinel_market.node.job_process import JobProcess
from sentinel_market.node.participant import Participant
from sentinel_market.node.policy import JobPolicy
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, RoundRecord
from sentinel_market.protocol.pool import Pool
from sentinel_market.protocol.successor import require_same_run
from sentinel_market.utils.errors import ConfigError, CoordinatorUnavailableError


def require_proposed_run(participant: Participant, pool: Pool, spec: JobSpec) -> JobSpec:
    """Check that a job file is the one that a pool has proposed, or a successor of it. Return the proposed file.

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


def check_start(job: Job, spec: JobSpec, policy: JobPolicy, participant: Participant) -> None:
    """Load a job's model and its first weights, and run `require_distinct_rows`. This needs the job's whole memory.

    Raises:
        ConfigError, MalformedError, ProcessFailedError: The reason to refuse the job. JobUnavailableError is temporary.
        CoordinatorUnavailableError: The coordinator does not answer, or lacks a file of the job.
    """
    data = participant.coordinator.get_blob(job.id, spec.data.digest, max_bytes=spec.data.size)
    if data is None:
        raise CoordinatorUnavailableError("its data is not uploaded yet")
    corpus = read_corpus(spec, data)
    source = CheckpointSource(participant.coordinator, job.id, spec)
    with JobProcess(
        spec,
        range(spec.parallelism.stages),
        participant.devices,
        policy=policy.for_models(job.submitter),
        stopping=participant.stopping,
    ) as process:
        weights = [source.rebuild(model, records=()).extract_weights() for model in process.stages]
        require_distinct_rows(spec, process.stages, weights, corpus.train)


def require_distinct_rows(spec: JobSpec, stages: Sequence[Stage], weights: Sequence[Tensor], rows: Sequences) -> None:
    """Raise ConfigError unless nine tenths of the rows in the gradient of these weights are distinct.

    The row check of a running job compares with its start, so it cannot notice a start that is already cheap.
    """
    num_rows = measure_gradient_rows(stages, weights, rows, config=training_config(spec))
    num_possible = count_possible_rows(stages, weights)
    if has_lost_rows(num_rows, num_possible):
        raise ConfigError(
            f"only {num_rows:,} of the {num_possible:,} rows of its first gradient are distinct, and a pool needs "
            "nine tenths; start from weights with fewer dead or equal neurons"
        )
