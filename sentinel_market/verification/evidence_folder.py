"""The folder that holds the evidence of a case.

Anybody who has the base model and the worker's compute class can judge the case, without a chain or a coordinator.

| file | content |
|---|---|
| case.json | the report |
| job.json | the job file |
| index.json | the worker's two signed messages, and the digests of their tensors |
| qualifying-step.safetensors | the weights, inputs and outputs of a step that the worker has computed correctly |
| false-step.safetensors | the inputs of the reported round, and the worker's earlier messages in that round |
"""

from pathlib import Path
from typing import Final

from sentinel_market.engine.config.spec import Digest, ModelSection, TrainingSection
from sentinel_market.protocol.costs.storage import step_messages_bytes
from sentinel_market.protocol.job import MAX_JOB_FILE_BYTES, JobSpec
from sentinel_market.protocol.market import Report
from sentinel_market.utils.blobs import JsonModel, digest_blob
from sentinel_market.utils.errors import ConfigError, MalformedError
from sentinel_market.utils.files import is_file
from sentinel_market.utils.mapped import Blob, read_mapped

CASE_FILE: Final = "case.json"
JOB_FILE: Final = "job.json"
INDEX_FILE: Final = "index.json"
QUALIFYING_STEP_FILE: Final = "qualifying-step.safetensors"
FALSE_STEP_FILE: Final = "false-step.safetensors"

_MAX_CASE_FILE_BYTES: Final = 1 << 16
_SLACK_BYTES: Final = 256 << 20
"""A margin for the file's header, and for the parameters that an estimate without the model leaves out."""


class CaseFile(JsonModel):
    """The id of a case, its report, and the digest of its job file."""

    case: Digest
    report: Report
    job_file: Digest


def read_file(path: Path, max_bytes: int, digest: str | None = None) -> Blob:
    """Read a file of an evidence folder. Raises ConfigError if the file is missing, too large or has another digest."""
    if not is_file(path) or path.stat().st_size > max_bytes:
        raise ConfigError(f"{path} is missing or too large; pull the evidence again")
    data = read_mapped(path)
    if digest is not None and digest_blob(data) != digest:
        raise ConfigError(f"{path} is not the file that the case names; pull the evidence again")
    return data


def read_case_file(folder: Path) -> CaseFile:
    """Read the `case.json` of an evidence folder. Raises ConfigError."""
    try:
        return CaseFile.from_bytes(read_file(folder / CASE_FILE, _MAX_CASE_FILE_BYTES))
    except MalformedError:
        raise ConfigError(f"{folder / CASE_FILE} does not describe a case; pull the evidence again") from None


def read_job_file(folder: Path, case: CaseFile) -> JobSpec:
    """Return the job that a case belongs to. Raises ConfigError or SpecError."""
    return JobSpec.from_bytes(bytes(read_file(folder / JOB_FILE, MAX_JOB_FILE_BYTES, case.job_file)))


def max_tensors_bytes(spec: JobSpec) -> int:
    """Return a bound on the size of one step's evidence, without building the model."""
    num_parameters = spec.model.trained_in_stage(1)  # A reported step has the weights of all stages.
    return max_payload_bytes(spec.model, spec.training, num_parameters) + step_messages_bytes(spec) + _SLACK_BYTES


def max_payload_bytes(model: ModelSection, training: TrainingSection, num_parameters: int) -> int:
    """Return a bound on the tensors in one step's evidence, for a stage that trains this many parameters."""
    bytes_per_parameter = 4 + 4  # These are for a weight and its gradient.
    step_bytes = 8 * training.batch_size * model.seq_len + 4  # A step has its ids and targets in int32, and a loss.
    return num_parameters * bytes_per_parameter + training.local_steps * step_bytes + 8  # The position is an int64.
