"""The signed messages that the workers and the verifier exchange during a job.

Messages hold no tensors, only the digests of their blobs.

    workers send:          UpdateMessage, DivergedMessage, QualifyingStepMessage
    a pipeline also sends: LocalStepMessage and StopMessage
    the verifier sends:    RoundMessage, AuditMessage, ReportMessage, ValidationLossMessage, GenerationMessage,
                           VerifierStopMessage
    a judge, which is any other admitted verifier, answers a report with a RulingMessage

`sign_message` prepares a message for sending, and `open_envelope` parses a received one. Losses are integers in
millionths. `EvidenceIndex` is not a message, but a small JSON blob that names others.
"""

import operator
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated, Final, Literal

from blake3 import blake3
from pydantic import Field, TypeAdapter, ValidationError, with_config

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.metrics import MAX_SOURCE_CURVES, ValidationPoint
from sentinel_market.engine.config.spec import PPM, STRICT, Digest
from sentinel_market.protocol.causes import SENTENCES, Cause, Trigger
from sentinel_market.protocol.market import (
    MAX_SLOTS,
    NO_CHECKPOINT,
    Address,
    LeaseId,
    Report,
    RoundRecord,
    Uint16,
    Uint32,
)
from sentinel_market.protocol.signing import SigningKey, recover
from sentinel_market.utils.blobs import JsonModel
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.text import escape_controls

MAX_MESSAGE_BYTES: Final = 1 << 20
"""The size limit of a message. `costs.storage.find_storage_excess` refuses a job whose messages could exceed it."""

Signature = Annotated[str, Field(pattern=r"^[0-9a-f]{130}$")]
_LOCAL_PATH: Final = re.compile(r"""(?<![\w:/)\]])~?/(?=[^ ])([^/'"(),;:]*[^/ '"(),;:]/)*[^ '"(),;:]*""")
"""An absolute path, whose folders may have spaces in their names. URLs, fractions and model names do not match."""
PrintableText = Annotated[str, Field(max_length=1000, pattern=r"^[ -~]*$")]
"""Printable ASCII, so untrusted text cannot control a terminal."""
Loss = Annotated[int, Field(ge=0, lt=2**53)]
_MAX_METRIC: Final = 2**53 - 1
_Metric = Annotated[int, Field(ge=-_MAX_METRIC, le=_MAX_METRIC)]
_OMIT_NONE: Final = Field(exclude_if=lambda value: value is None)
MAX_EMA_POINTS: Final = 48
MAX_WORKER_CURVES: Final = 4
MAX_FINDINGS: Final = 16
"""The most findings in the message of a round. With one for each slot, it could exceed `MAX_MESSAGE_BYTES`."""
_MAX_MILLIONTHS: Final = 10**10
_Millionths = Annotated[int, Field(ge=-_MAX_MILLIONTHS, le=_MAX_MILLIONTHS)]
_Name = Annotated[str, Field(pattern=r"^[a-z0-9_]{1,24}$")]

_SIGNING_CONTEXT = "sentinel-market/message/v1"


def to_printable(text: str) -> str:
    """Return a text for others to read: printable ASCII of at most 1,000 characters, without local paths."""
    ascii_text = escape_controls(text).encode("ascii", "replace").decode()[:1000]
    return _LOCAL_PATH.sub("<path>", ascii_text)[:1000]  # The placeholder can be longer than the path.


def encode_metric(value: float) -> int:
    """Return a finite metric as an integer in millionths. It saturates at about 9 billion, with either sign."""
    return max(-_MAX_METRIC, min(round(value * PPM), _MAX_METRIC))


def to_micronats(loss: float) -> int:
    """Return a finite loss as an integer in millionths."""
    return max(0, encode_metric(loss))


def encode_ema_value(value: float) -> int:
    """Return a finite value of the EMA check as an integer in millionths."""
    return max(-_MAX_MILLIONTHS, min(round(value * PPM), _MAX_MILLIONTHS))


@with_config(STRICT)
@dataclass(frozen=True, kw_only=True)
class ClaimDigests:
    """The digests of all inputs and outputs of one update. See `verification.claims.StepClaim`.

    The worker signs them, so it cannot later deny any tensor that an audit reads.

    Attributes:
        compute_class: The id of the compute class in which the worker has computed the step.
        setup: The digest of the model, the stage and the training settings.
        batch: The digest of the tokens and targets.
        losses: The digest of the losses.
    """

    compute_class: Digest
    setup: Digest
    weights: Digest
    batch: Digest
    losses: Digest
    gradient: Digest


class Envelope(JsonModel):
    """The wire format of a message: its JSON text, and a signature of that text's digest."""

    text: Annotated[str, Field(max_length=MAX_MESSAGE_BYTES)]
    signature: Signature


class StepEvidence(JsonModel):
    """One step of a worker.

    Attributes:
        message: The signed message in which the worker made its claim.
        tensors: The digest of its blob from `verification.evidence`.
    """

    message: Envelope
    tensors: Digest


class _JobMessage(JsonModel):
    job: Digest

    @property
    def blobs(self) -> tuple[str, ...]:
        """The digests of the blobs that must be uploaded before this message is posted."""
        return ()


class WorkerMessage(_JobMessage):
    """The fields of all messages that a worker sends. `worker` is its lease."""

    worker: LeaseId


class QualifyingStepMessage(WorkerMessage):
    """A newcomer has caught up. `claim` has the digests of the step of `verification.qualifying`.

    In a mixed job, a lease's first such message in the feed fixes the class of the lease.
    """

    kind: Literal["qualifying_step"] = "qualifying_step"
    claim: ClaimDigests


class StepMessage(WorkerMessage):
    """The fields of all messages that a worker sends about one step.

    Attributes:
        run: The id of the replica's round. See `rounds.ReplicaPlan`.
        cursor: The number of batches that the replica has read before this step.
    """

    run: Digest
    replica: Uint16
    cursor: Uint32


class UpdateMessage(StepMessage):
    """A worker publishes the pseudo-gradient of its stage's local steps in a round. `cursor` names the first step.

    Attributes:
        previous: The digest of the record with which the round began. In a pipeline, it is the digest of the worker's
            message about the last step that counts.
        steps: The steps in the update, which are paid and audited.
        claim: The digests of the step claim: the weights, the inputs and the outputs.
        blob: The digest of the blob with the quantized gradient. In the last stage, it also holds the losses.
        audit_key: The address of the step's audit key (see `verification.proofs`). It is None if the quantized gradient
            is zero, because anybody could derive that key.
        loss: The mean loss of the steps. Only the last stage has one.
        grad_norm: The self-reported norm of this stage's gradient before clipping. It is only logged.
        compute_ms: The self-reported compute time. Workers of similar speed are put into one pipeline.
    """

    kind: Literal["update"] = "update"
    previous: Digest
    steps: Annotated[Uint32, Field(exclude_if=lambda steps: steps == 1)] = 1
    claim: ClaimDigests
    blob: Digest
    audit_key: Address | None = None
    loss: Loss | None
    grad_norm: Annotated[_Metric | None, _OMIT_NONE] = None
    compute_ms: Uint32

    def read_metrics(self) -> dict[str, float]:
        """Return the stated `loss` and `grad_norm`. A value that the update lacks is left out."""
        stated = {"loss": self.loss, "grad_norm": self.grad_norm}
        return {name: value / PPM for name, value in stated.items() if value is not None}

    @property
    def blobs(self) -> tuple[str, ...]:
        return (self.blob,)


class DivergedMessage(StepMessage):
    """The worker got NaN or Inf in the round that begins at `cursor`, so it signs no update."""

    kind: Literal["diverged"] = "diverged"


class BoundaryDigests(JsonModel):
    """The digests of a step's activations and gradients, from `relay.join_digests`. A pipeline's ends lack one."""

    forward: Digest | None = None
    backward: Digest | None = None

    def get(self, direction: Direction) -> str | None:
        """Return the digest of one direction."""
        return self.forward if direction == "forward" else self.backward


class LocalStepMessage(StepMessage):
    """A pipeline stage has run the passes of one local step. `protocol.steps` decides whether the step counts.

    Attributes:
        previous: The digest of the worker's message about the step before. The first step of a round has the result of
            `verification.claims.digest_start`. So each message binds the weights, the rows and all earlier inputs.
    """

    kind: Literal["step"] = "step"
    previous: Digest
    received: BoundaryDigests
    sent: BoundaryDigests


class StopMessage(StepMessage):
    """A pipeline stage ends its replica's local steps of this round. `cursor` names the round's first step.

    Attributes:
        has_diverged: Whether the stage got NaN or Inf. Otherwise it must begin its upload, or is leaving.
    """

    kind: Literal["stop"] = "stop"
    has_diverged: bool = False


class VerifierStopMessage(_JobMessage):
    """The verifier ends a replica's local steps of this round. The other fields are as in `StopMessage`.

    Attributes:
        struck: The worker that has reached the limit of strikes, if that is the cause.
    """

    kind: Literal["verifier_stop"] = "verifier_stop"
    run: Digest
    replica: Uint16
    cursor: Uint32
    struck: LeaseId | None = None


class EmaHistory(JsonModel):
    """One metric of the EMA check over some steps. The web page plots it, and no decision uses it.

    Attributes:
        is_logarithm: Whether the values are natural logarithms of the metric.
        points: Each has the cursor, the value, the lower threshold and the upper threshold. The last three are in
            millionths. The thresholds are None in the warm-up.
    """

    stage: Uint16
    tensor: _Name
    metric: _Name
    is_logarithm: bool = True
    points: Annotated[
        tuple[tuple[Uint32, _Millionths, _Millionths | None, _Millionths | None], ...],
        Field(max_length=MAX_EMA_POINTS, fail_fast=True),
    ]


class WorkerCheck(JsonModel):
    """What the EMA check has seen of one worker in a round. The web page shows it, and no decision uses it.

    Attributes:
        strikes: The worker's strikes at the end of the round.
        curves: Some metrics of the tensors that the worker has sent. See `verification.ema_curves.summarize_workers`.
    """

    worker: LeaseId
    strikes: Annotated[Uint16, Field(exclude_if=operator.not_)] = 0
    curves: Annotated[tuple[EmaHistory, ...], Field(max_length=MAX_WORKER_CURVES, fail_fast=True)]


class Reason(JsonModel):
    """Why the verifier drops a worker or ends a job. `details` has the finding or the error, for display only."""

    cause: Cause
    details: PrintableText = ""

    @staticmethod
    def from_error(error: Exception | str) -> Reason:
        """Return the reason to end a job after an error for which no worker is to blame."""
        return Reason(cause=Cause.JOB_ERROR, details=to_printable(str(error)))

    def describe(self) -> str:
        """Return a sentence for display, in lower case and without a full stop."""
        return self.details.rstrip(".") or SENTENCES[self.cause]


class Finding(JsonModel):
    """Why the verifier has refused a step, as malformed or after an audit. It is for display only.

    Attributes:
        details: The values that the EMA check measured, or the rule that was broken.
        reason: The result of the audit.
        ema: The EMA check's values up to its flag, or None if the check has not flagged the accused.
    """

    accused: LeaseId
    replica: Uint16
    cursor: Uint32
    trigger: Trigger
    details: PrintableText
    reason: PrintableText
    ema: EmaHistory | None = None


class RoundMessage(_JobMessage):
    """The verifier explains a round's record. It sends the record to the chain once this message is in the feed.

    A verifier that restarts in between may decide anew. So readers match `record` with the record on the chain.

    Attributes:
        flagged: The replicas with an update that the EMA check has flagged. Their audits come later.
        left_out: The paid replicas whose updates the merge has left out. Those that have failed the loss check come
            first, beginning with the one that has raised the loss most.
        struck: The others in `left_out`. The check of their tensors has failed, so they never reached the loss check.
        drops: The reason for each worker in `record.dropped`.
        findings: The refused step of each dropped worker that has one, up to `MAX_FINDINGS` of them.
        failure: The reason why the job cannot go on, if the record ends it early.
        checks: The strikes and the metrics of each worker of the round, paid or not.
        lost_flags: The flags that the verifier's full queue has dropped without a replay, in the whole job so far.
        merged_steps: For each stage, the steps that all merges so far have put into the model.
    """

    kind: Literal["round"] = "round"
    record: RoundRecord
    flagged: Annotated[tuple[Uint16, ...], Field(max_length=MAX_SLOTS, fail_fast=True, exclude_if=operator.not_)] = ()
    left_out: Annotated[tuple[Uint16, ...], Field(max_length=MAX_SLOTS, fail_fast=True, exclude_if=operator.not_)] = ()
    struck: Annotated[tuple[Uint16, ...], Field(max_length=MAX_SLOTS, fail_fast=True, exclude_if=operator.not_)] = ()
    drops: Annotated[tuple[Reason, ...], Field(max_length=MAX_SLOTS, fail_fast=True)] = ()
    findings: Annotated[
        tuple[Finding, ...], Field(max_length=MAX_FINDINGS, fail_fast=True, exclude_if=operator.not_)
    ] = ()
    failure: Annotated[Reason | None, _OMIT_NONE] = None
    checks: Annotated[tuple[WorkerCheck, ...], Field(max_length=MAX_SLOTS, fail_fast=True)] = ()
    lost_flags: Annotated[Uint32, Field(exclude_if=operator.not_)] = 0
    merged_steps: Annotated[tuple[Uint32, ...], Field(max_length=MAX_SLOTS, exclude_if=operator.not_)] = ()

    @property
    def blobs(self) -> tuple[str, ...]:
        return () if self.record.checkpoint == NO_CHECKPOINT else (self.record.checkpoint,)


class AuditMessage(_JobMessage):
    """The verifier proves that it has replayed an update. See `verification.proofs`.

    Attributes:
        verifier: The verifier's account.
        update: The worker's signed `UpdateMessage`, so that the proof can be checked without the feed.
        signature: The signature of the account and the update by the update's audit key. It is None if the update has
            no key. See `verification.ledger`.
    """

    kind: Literal["audit"] = "audit"
    verifier: Address
    update: Envelope
    signature: Signature | None


class ValidationLossMessage(_JobMessage):
    """The verifier has measured the validation loss of a recorded checkpoint, after `steps` steps of this job.

    If the job's last checkpoint gives NaN or Inf, `error` has the reason.
    A mixture also has the loss of each source, in `source_losses`.
    """

    kind: Literal["validation_loss"] = "validation_loss"
    checkpoint: Digest
    steps: Uint32
    loss: Loss | None
    error: Annotated[PrintableText, Field(exclude_if=operator.not_)] = ""
    source_losses: Annotated[
        tuple[Loss | None, ...], Field(max_length=MAX_SOURCE_CURVES, exclude_if=operator.not_)
    ] = ()

    def to_point(self) -> ValidationPoint:
        """Return the evaluation with its values as floats."""
        return ValidationPoint(
            self.steps,
            self.checkpoint,
            loss=_from_millionths(self.loss),
            error=self.error,
            source_losses=tuple(_from_millionths(loss) for loss in self.source_losses),
        )


def _from_millionths(value: int | None) -> float | None:
    return None if value is None else value / PPM


GENERATION_PROMPTS: Final = ("The", "It was", "One day")
"""The prompts are fixed, because their completions are public and the validation rows are not."""
MAX_COMPLETION_LENGTH: Final = 300


class GenerationMessage(_JobMessage):
    """The verifier has completed `GENERATION_PROMPTS` with the checkpoint after `steps` steps of a pool's job.

    The web page shows the completions. Nobody checks them, they may hold any character, and no decision uses them.
    """

    kind: Literal["generation"] = "generation"
    steps: Uint32
    completions: Annotated[
        tuple[Annotated[str, Field(max_length=MAX_COMPLETION_LENGTH)], ...],
        Field(min_length=len(GENERATION_PROMPTS), max_length=len(GENERATION_PROMPTS), fail_fast=True),
    ]


class ReportMessage(_JobMessage):
    """The job's verifier reports a violation.

    Attributes:
        signature: The signature of the report's EIP-712 digest, for the court.
        finding: How the verifier has found the violation.
    """

    kind: Literal["report"] = "report"
    report: Report
    signature: Signature
    finding: Finding

    @property
    def findings(self) -> tuple[Finding, ...]:
        """The report's finding, in the form of `RoundMessage.findings`."""
        return (self.finding,)

    @property
    def blobs(self) -> tuple[str, ...]:
        return (self.report.evidence,)


class ReplayProof(JsonModel):
    """The address of a judge's replay key, and that key's signature. See `verification.cases.prove_replay`."""

    address: Address
    signature: Signature


class RulingMessage(_JobMessage):
    """Another admitted verifier has judged a report.

    Attributes:
        case: The report's EIP-712 digest.
        verifier: The account of the judge.
        outcome: A report is `refused` if its evidence is malformed or the worker's step is true, and `undecided` if
            the machines disagree in a way that proves nothing.
        proof: The proof of the judge's replay, or None if there was no replay.
        signature: The countersignature of `case`, if the report is upheld.
    """

    kind: Literal["ruling"] = "ruling"
    case: Digest
    verifier: Address
    outcome: Literal["upheld", "refused", "undecided"]
    proof: ReplayProof | None = None
    reason: PrintableText
    signature: Signature | None = None


Message = (
    UpdateMessage
    | LocalStepMessage
    | StopMessage
    | VerifierStopMessage
    | DivergedMessage
    | QualifyingStepMessage
    | RoundMessage
    | AuditMessage
    | ValidationLossMessage
    | GenerationMessage
    | ReportMessage
    | RulingMessage
)
_MESSAGE: TypeAdapter[Message] = TypeAdapter(Annotated[Message, Field(discriminator="kind")])


ROUNDS_TOPIC: Final = "rounds"
"""The topic of the messages about rounds, and of validation losses."""
PROOFS_TOPIC: Final = "proofs"
"""The topic of the proofs of audits."""
NEWCOMERS_TOPIC: Final = "newcomers"
"""The topic of qualifying steps."""
CASES_TOPIC: Final = "cases"
"""The topic of reports and rulings."""
GENERATIONS_TOPIC: Final = "generations"
"""The topic of generated texts, which only the web page needs."""
EMPTY_TOPIC: Final = "none"
"""No message has this topic."""


def stage_topic(run: str, stage: int) -> str:
    """Return the topic of one stage's update in a run."""
    return f"{run}.{stage}"


def find_topic(message: Message, num_stages: int) -> str:
    """Return the topic by which a reader of the feed can select a message."""
    if isinstance(message, LocalStepMessage | StopMessage | VerifierStopMessage):
        return message.run  # All stages of a replica follow it.
    if isinstance(message, StepMessage):
        return stage_topic(message.run, message.worker.slot % num_stages)
    if isinstance(message, QualifyingStepMessage):
        return NEWCOMERS_TOPIC
    if isinstance(message, AuditMessage):
        return PROOFS_TOPIC
    if isinstance(message, GenerationMessage):
        return GENERATIONS_TOPIC
    return CASES_TOPIC if isinstance(message, ReportMessage | RulingMessage) else ROUNDS_TOPIC


@dataclass(frozen=True)
class Signed[M: Message]:
    """A message with the address of the key that signed it.

    A valid signature does not prove permission. The receiver must check that `signer` may send this message.
    """

    message: M
    digest: str
    signer: str
    envelope: Envelope = field(repr=False)


def collect_drops(messages: Iterable[RoundMessage]) -> dict[LeaseId, Reason]:
    """Return the reason for each drop that these messages name. A later message overrides an earlier message."""
    drops: dict[LeaseId, Reason] = {}
    for message in messages:
        drops.update(zip(message.record.dropped, message.drops, strict=False))
    return drops


def sign_message[M: Message](key: SigningKey, message: M) -> Signed[M]:
    """Sign a message. The job's id in it ties the signature to one chain and one deployment."""
    text = message.model_dump_json()
    digest = _message_digest(text)
    return Signed(message, digest.hex(), key.address, Envelope(text=text, signature=key.sign(digest).hex()))


def open_envelope(envelope: Envelope) -> Signed[Message]:
    """Parse an untrusted message and recover its signer.

    Raises:
        MalformedError: The text or the signature is not valid.
    """
    try:
        message = _MESSAGE.validate_json(envelope.text)
    except ValidationError:
        raise MalformedError("the text is not a valid message") from None
    if message.model_dump_json() != envelope.text:
        raise MalformedError("the message is not in the form that this program writes")
    digest = _message_digest(envelope.text)
    return Signed(message, digest.hex(), recover(digest, bytes.fromhex(envelope.signature)), envelope)


def _message_digest(text: str) -> bytes:
    return blake3(text.encode(), derive_key_context=_SIGNING_CONTEXT).digest()


class EvidenceIndex(JsonModel):
    """The index of the evidence against a worker. A report to the court names it by its digest.

    Attributes:
        qualifying_step: The lease's qualifying step, which shows that its machine reproduces the class.
        false_step: The step that is reported.
    """

    qualifying_step: StepEvidence
    false_step: StepEvidence


MAX_INDEX_BYTES: Final = 32 * 1024
"""The size limit of a `CheckpointManifest` and of an `EvidenceIndex`."""
