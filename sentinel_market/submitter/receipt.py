"""`receipt.json`, the provenance of a result: the job file, the round records and a fingerprint of each file.

`pull` writes it, and `verify` compares it with the files and the chain.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from importlib.metadata import version
from pathlib import Path
from typing import Annotated, Final, Literal, NamedTuple, Self

import numpy as np
from blake3 import blake3
from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Address, Domain, LeaseId, RoundRecord
from sentinel_market.protocol.rounds import plan_round
from sentinel_market.submitter.records import HeldOutPoint, RecordedRound, UnauditedSteps, paid_steps
from sentinel_market.train.config.spec import Digest, ModelSection, OptionalDigest
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import escape_controls

RECEIPT_FILE: Final = "receipt.json"
BEST_FOLDER: Final = "best"
"""This subfolder is a complete result too. It is there if an earlier checkpoint had the lowest held-out loss."""
SAMPLES_FILE: Final = "samples.jsonl"
"""Held-out prompts, with the answers of the model before and after training."""
BLOCK_BYTES: Final = 1 << 20
_NOTABLE_MAJORITY: Final = 0.1


@dataclass(frozen=True, kw_only=True)
class JobSources:
    """Where a job's model and data came from. The public job file leaves this out, and nobody signs it.

    Attributes:
        model: The model's folder on the submitter's machine, or its name on the Hub.
        data: The path or hub name of the examples.
        map: The meaning of their columns, as `--map` gave it.
        held_out: The path of separate held-out examples, or the share that was held out.
        chat: Whether the examples went through the chat template.
        chat_template: The Jinja text that has replaced the model's chat template, if any.
        system: The system message that most chats share.
        options: Those of the submitter's options that a continuing job inherits, and that the job file does not tell
            from defaults.
        adapter: The adapter from which the training started: a folder, `NAME@COMMIT` on the Hub, or `job NUMBER`.
    """

    model: str = ""
    data: str = ""
    map: str = ""
    held_out: str = ""
    chat: bool = False
    chat_template: str = ""
    system: str = ""
    options: dict[str, int] = field(default_factory=dict)
    adapter: str = ""


@dataclass(frozen=True, kw_only=True)
class UpdateSigner:
    """A worker's lease, its account, and the key that signed its gradients."""

    worker: LeaseId
    account: Address
    key: Address


@dataclass(frozen=True, kw_only=True)
class LocalRecord:
    """What a local run has in place of round records. Nobody signs it.

    Attributes:
        steps: The steps of the job that are in the checkpoint.
        checkpoint: The digest of the checkpoint's manifest.
        best_steps: The steps of the checkpoint in the subfolder `best`, if there is one.
    """

    steps: Annotated[int, Field(ge=1, le=1_000_000)]
    checkpoint: Digest
    best_steps: int | None = None


@dataclass(frozen=True, kw_only=True)
class TaskMetric:
    """The mean score of a grader on held-out examples, from 0 to 1, before and after the job.

    Attributes:
        majority: The share of the examples that have the most common reference answer, or 0 if none is repeated
            or the grader reads none.
    """

    grader: str
    examples: int
    before: float
    after: float
    majority: float = 0.0

    def __str__(self) -> str:
        text = f"{100 * self.before:.1f} % before, {100 * self.after:.1f} % after, on {self.examples} held-out examples"
        # A model that always gives that answer would reach this accuracy.
        return f"{text} (majority class: {100 * self.majority:.1f} %)" if self.majority >= _NOTABLE_MAJORITY else text


class BlockFingerprint(NamedTuple):
    """The BLAKE3 digest of one MiB of a file, and two sums of its bytes that locate a single changed byte.

    Attributes:
        total: The sum of all bytes.
        weighted: The sum of each byte times its position in the block.
    """

    digest: str
    total: int
    weighted: int

    @classmethod
    def from_bytes(cls, data: bytes) -> BlockFingerprint:
        """Return the fingerprint of these bytes."""
        values = np.frombuffer(data, np.uint8).astype(np.int64)
        return cls(blake3(data).hexdigest(), int(values.sum()), int(values @ np.arange(len(data))))

    def find_changed_byte(self, data: bytes) -> int | None:
        """Return the position of the changed byte if `data` differs from this block in exactly one, or else None."""
        changed = self.from_bytes(data)
        # One changed byte moves the sum by its change, and the weighted sum by its change times its position.
        change = changed.total - self.total
        position = (changed.weighted - self.weighted) // change if change else -1
        if not (0 <= position < len(data) and 0 <= data[position] - change < 256):
            return None
        restored = data[:position] + bytes([data[position] - change]) + data[position + 1 :]
        return position if self.from_bytes(restored) == self else None


@dataclass(frozen=True)
class FileFingerprint:
    """The size of a file in bytes, and the fingerprints of its blocks."""

    size: int
    blocks: tuple[BlockFingerprint, ...]

    @classmethod
    def from_path(cls, path: Path) -> FileFingerprint:
        """Return the fingerprint of a file."""
        return cls(path.stat().st_size, tuple(map(BlockFingerprint.from_bytes, read_blocks(path))))


class ResultReceipt(BaseModel):
    """The content of `receipt.json`: how the model in a result folder was trained, and what each file holds.

    The chain confirms the job, the records and the signers. All other fields are only reported.
    The receipt of a local run has `local` instead, and no job id, number, domain, verifiers, records or signers.

    Attributes:
        version: The version of this format.
        job_id: The job's id on the chain.
        job_number: The short number by which commands name the job.
        domain: The chain and the contracts on which the job ran.
        spec: The job file.
        source: The submitter's names for the model and the data.
        verifiers: The accounts of the job's verifiers.
        records: All round records, from the acceptance to the one whose checkpoint the folder holds.
        signers: The workers that those records pay, with their keys.
        local: The checkpoint of a local run.
        first_loss: The training loss of the first step in nats, if it is known.
        last_loss: The training loss of the last step in nats, if it is known.
        held_out: The held-out losses, oldest first.
        metrics: The task metrics that the submitter has measured.
        best_record: The number of the record whose checkpoint is in the subfolder `best`, if there is one.
        unaudited: Steps that nobody audited, by workers that failed an audit. See `warnings`.
        merged: Whether the adapter is merged into the base model.
        with_updates: Whether the folder also has the data and every signed update.
        code: The digest of the program that wrote the folder, and the versions of its libraries.
        files: The fingerprint of each file, by its path in the folder.
        checksum: The BLAKE3 digest of all other fields.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    version: Literal[7] = 7
    job_id: OptionalDigest = ""
    job_number: int = 0
    domain: Domain | None = None
    spec: JobSpec
    source: JobSources
    verifiers: tuple[Address, ...] = ()
    records: tuple[RoundRecord, ...] = ()
    signers: tuple[UpdateSigner, ...] = ()
    local: LocalRecord | None = None
    first_loss: float | None = None
    last_loss: float | None = None
    held_out: tuple[HeldOutPoint, ...] = ()
    metrics: tuple[TaskMetric, ...] = ()
    best_record: int | None = None
    unaudited: tuple[UnauditedSteps, ...] = ()
    merged: bool = False
    with_updates: bool = False
    code: dict[str, str] = {}
    files: dict[str, FileFingerprint] = {}
    checksum: Digest = "0" * 64

    @model_validator(mode="after")
    def _require_one_origin(self) -> Self:
        of_job = (self.job_id, self.domain, self.records)
        of_market = (*of_job, self.job_number, self.verifiers, self.signers, self.unaudited, self.best_record)
        if any(of_market) if self.local else not all(of_job):
            raise ValueError("it is neither of a job on a chain nor of a local run")
        return self

    @property
    def cursors(self) -> tuple[int, ...]:
        """The batches of this job that each replica has read before the checkpoint."""
        return (self.local.steps,) if self.local else self.records[-1].cursors

    @property
    def has_best(self) -> bool:
        """Whether the subfolder `best` has an earlier checkpoint with the lowest measured held-out loss."""
        return (self.local.best_steps if self.local else self.best_record) is not None

    @property
    def steps(self) -> int:
        """The steps of this job that are in the checkpoint."""
        return sum(self.cursors)

    @property
    def checkpoint(self) -> str:
        """The digest of the folder's checkpoint: that of its manifest, which lists the file of each stage."""
        return self.local.checkpoint if self.local else self.records[-1].checkpoint

    @property
    def model(self) -> ModelSection:
        """The job's model. If it is not on the Hub, its name is that of the submitter's folder."""
        model = self.spec.model
        return model if model.is_on_hub else replace(model, name=self.source.model or model.name)

    @property
    def initial_held_out_loss(self) -> float | None:
        """The held-out loss before the job's first step, if it was measured."""
        return next((point.loss for point in self.held_out if point.steps == 0), None)

    @property
    def held_out_loss(self) -> float | None:
        """The held-out loss of the folder's checkpoint, if it was measured."""
        return next((point.loss for point in self.held_out if point.checkpoint == self.checkpoint), None)

    @property
    def accuracy(self) -> float | None:
        """In DPO, the share of the held-out pairs that the folder's checkpoint ranks correctly, if measured."""
        return next((point.accuracy for point in self.held_out if point.checkpoint == self.checkpoint), None)

    @property
    def has_rewards(self) -> bool:
        """Whether the job sampled and graded completions. Each of its losses is then 1 minus a mean reward."""
        return self.spec.training.sampling is not None

    def steps_by_account(self) -> dict[str, int]:
        """Return the steps that each worker was paid for. In a pipeline, every stage counts each step."""
        paid = paid_steps(self.records)
        steps: Counter[str] = Counter()
        for signer in self.signers:
            steps[signer.account] += paid.get(signer.worker, 0)
        return dict(steps)

    def warnings(self) -> list[str]:
        """Return what the submitter must know before it uses the model."""
        return [steps.describe(self.job_number, self.spec.parallelism.replicas) for steps in self.unaudited]

    def rounds(self) -> list[RecordedRound]:
        """Return each record with its plan. Raises MalformedError if a record does not fit the job."""
        if self.domain is None:
            return []
        plan = plan_round(self.job_id, self.spec, None, self.job_id)
        rounds = []
        for number, record in enumerate(self.records, start=1):
            rounds.append(RecordedRound(number, plan, record))
            plan = plan_round(self.job_id, self.spec, record, self.domain.record_digest(record))
        return rounds

    def to_bytes(self) -> bytes:
        """Return the content of receipt.json. Its checksum shows damage to the receipt itself."""
        content = self.model_dump(mode="json", exclude={"checksum"})
        content["checksum"] = blake3(json.dumps(content).encode()).hexdigest()
        return json.dumps(content, indent=1).encode() + b"\n"


def read_receipt(folder: Path) -> ResultReceipt:
    """Read the receipt of a result. Raises ConfigError, or JobSpecError for a job that contradicts itself."""
    path = folder / RECEIPT_FILE
    if not path.is_file():
        raise ConfigError(
            f"{folder} has no {RECEIPT_FILE}; name a folder that `sentinel tune` or `sentinel job pull` wrote"
        )
    try:
        receipt = ResultReceipt.model_validate_json(path.read_bytes())
    except ValidationError as error:
        if any(problem["loc"] == ("version",) for problem in error.errors()):
            raise ConfigError(
                f"{path} was written by a different version of this program; use the one that wrote it"
            ) from None
        reason = escape_controls(error.errors()[0]["msg"][:200])
        raise ConfigError(f"{path} is damaged ({reason}); get the folder again") from None
    receipt.spec.checked()
    return receipt


def read_blocks(path: Path) -> Iterator[bytes]:
    """Read a file in blocks of `BLOCK_BYTES`."""
    with path.open("rb") as file:
        while block := file.read(BLOCK_BYTES):
            yield block


def list_result_files(folder: Path) -> dict[str, Path]:
    """Return everything but the receipt, by its path below the folder."""
    paths = (path for path in sorted(folder.rglob("*")) if path.is_symlink() or not path.is_dir())
    return {path.relative_to(folder).as_posix(): path for path in paths if path != folder / RECEIPT_FILE}


def describe_code() -> dict[str, str]:
    """Return the SHA-256 of this program's sources, and the versions of the libraries that compute."""
    root = Path(__file__).parents[2]
    hasher = hashlib.sha256()
    for package in ("sentinel_market", "verifier", "worker"):
        for path in sorted((root / package).rglob("*.py")):
            hasher.update(path.relative_to(root).as_posix().encode() + hashlib.sha256(path.read_bytes()).digest())
    names = ("sentinel-market", "torch", "transformers", "peft")
    return {"digest": hasher.hexdigest(), **{name: version(name) for name in names}}
