"""Download the evidence of a case into a folder, and read it back.

A *case* is a report to the Court contract that a worker has signed a false training step. Arbitrators and the
`sentinel case` commands use this folder. Anybody who has the base model and a machine of the job's compute class can
judge it, without a chain or a coordinator.

| file | content |
|---|---|
| case.json | the report, and the key of the accused worker, from the chain |
| job.json | the job file |
| index.json | the worker's two signed messages, the digests of their tensors, and the reporter's result |
| qualifying-step.safetensors | the weights, inputs and outputs of a step that the worker has computed correctly |
| false-step.safetensors | the same for the reported step |
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from sentinel_market.chain.client import ChainClient
from sentinel_market.config.job import MAX_JOB_FILE_BYTES, Digest, JobSpec
from sentinel_market.protocol.listing import Address
from sentinel_market.protocol.market import Case, GenerationId
from sentinel_market.protocol.messages import MAX_INDEX_BYTES, EvidenceIndex, JsonModel, digest_blob
from sentinel_market.transport.client import CoordinatorClient
from sentinel_market.utils.errors import ConfigError, CoordinatorUnavailableError, MalformedError
from sentinel_market.utils.files import write_atomically
from sentinel_market.utils.memory import free_memory

CASE_FILE: Final = "case.json"
JOB_FILE: Final = "job.json"
INDEX_FILE: Final = "index.json"
QUALIFYING_STEP_FILE: Final = "qualifying-step.safetensors"
FALSE_STEP_FILE: Final = "false-step.safetensors"

_MAX_CASE_FILE_BYTES: Final = 1 << 16
_SLACK_BYTES: Final = 256 << 20


class CaseFile(JsonModel):
    """The facts of a case from the chain.

    Attributes:
        case: The id of the case.
        job: The id of the job.
        job_file: The digest of the job file.
        accused: The worker's slot (its place in the job), and its generation, which counts the holders of that slot.
        worker: The account of the accused worker.
        key: The address with which it signed its steps.
        violation: The digest of the signed message that is reported as false.
        evidence: The digest of index.json.
    """

    case: Digest
    job: Digest
    job_file: Digest
    accused: GenerationId
    worker: Address
    key: Address
    violation: Digest
    evidence: Digest


def read_file(path: Path, max_bytes: int, digest: str | None = None) -> bytes:
    """Return a file of a folder of evidence. Raises ConfigError if it is missing, too large or damaged."""
    if not path.is_file() or path.stat().st_size > max_bytes:
        raise ConfigError(f"{path} is missing or too large; pull the evidence again")
    data = path.read_bytes()
    if digest is not None and digest_blob(data) != digest:
        raise ConfigError(f"{path} is not the file that the case names; pull the evidence again")
    return data


def read_case_file(folder: Path) -> CaseFile:
    """Return the case that a folder of evidence belongs to. Raises ConfigError."""
    try:
        return CaseFile.from_bytes(read_file(folder / CASE_FILE, _MAX_CASE_FILE_BYTES))
    except MalformedError:
        raise ConfigError(f"{folder / CASE_FILE} does not describe a case; pull the evidence again") from None


def read_job_file(folder: Path, case: CaseFile) -> JobSpec:
    """Return the job that a case belongs to. Raises ConfigError or JobSpecError."""
    return JobSpec.from_bytes(read_file(folder / JOB_FILE, MAX_JOB_FILE_BYTES, case.job_file))


def max_tensors_bytes(spec: JobSpec) -> int:
    """Return a bound on the size of one step's evidence, without building the model."""
    bytes_per_parameter = 4 + 4 + 4  # A weight and a gradient take 4 bytes each. The other 4 are spare.
    bytes_per_token = 4 * 4 * spec.model.dim + 2 * 8  # These are four fp32 vectors, and an id and a target in int64.
    num_parameters = spec.model.trained_in_stage(spec.parallelism.stages)
    num_tokens = spec.training.batch_size * spec.model.seq_len
    return num_parameters * bytes_per_parameter + num_tokens * bytes_per_token + _SLACK_BYTES


def pull_evidence(chain: ChainClient, coordinator: CoordinatorClient, case: Case, folder: Path) -> None:
    """Download the evidence of a case into a folder. Evidence that is malformed is written as far as it can be read.

    Raises:
        RecoverableError: A part is missing or too large, or a server does not answer. The case stays undecided.
        JobSpecError: The job file is not one of this version.
    """
    report = case.report
    job = chain.market.get_job(report.job)
    if (spec := coordinator.get_job_file(job)) is None:
        raise CoordinatorUnavailableError(f"the coordinator lacks the file of job {job.number}")
    index = _download(coordinator, report.job, report.evidence, max_bytes=MAX_INDEX_BYTES)
    try:
        steps = EvidenceIndex.from_bytes(index)
    except MalformedError:
        pass  # The judge cannot parse the index either, and dismisses the report.
    else:
        # The download is held in memory, so it may take at most half of what is free.
        limit = min(max_tensors_bytes(spec), free_memory() // 2)
        for name, step in ((QUALIFYING_STEP_FILE, steps.qualifying_step), (FALSE_STEP_FILE, steps.false_step)):
            write_atomically(folder / name, _download(coordinator, report.job, step.tensors, max_bytes=limit))

    case_file = CaseFile(
        case=case.id,
        job=report.job,
        job_file=job.terms.job_file,
        accused=report.accused,
        worker=case.worker,
        key=chain.market.get_generation(report.job, report.accused).key,
        violation=report.violation,
        evidence=report.evidence,
    )
    write_atomically(folder / JOB_FILE, spec.to_bytes())
    write_atomically(folder / INDEX_FILE, index)
    write_atomically(folder / CASE_FILE, case_file.to_bytes())


def _download(coordinator: CoordinatorClient, job_id: str, digest: str, *, max_bytes: int) -> bytes:
    try:
        blob = coordinator.get_blob(job_id, digest, max_bytes=max_bytes)
    except MalformedError as error:
        # The blob is too large, and its digest is unchecked, so the coordinator may have made it up. The case must
        # stay undecided, because a dismissal costs the reporter its bond (the stake that it has locked).
        raise CoordinatorUnavailableError(str(error)) from None
    if blob is None:
        raise CoordinatorUnavailableError(f"the coordinator lacks the evidence {digest[:16]}")
    return blob
