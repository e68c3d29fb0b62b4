"""What the verifier holds against a worker: a suspicion, a refused step, or a failed audit."""

from collections.abc import Callable
from dataclasses import dataclass

from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.messages import EmaHistory, LocalStepMessage, Reason, Signed, UpdateMessage, to_printable
from sentinel_market.utils.mapped import Blob


@dataclass(frozen=True, kw_only=True)
class Suspicion:
    """Why a pipeline was stopped, and must be replayed. Its steps are merged only if that replay comes first.

    Attributes:
        stage: The stage that is suspected.
        ema: The history of the flagged metric, for the web page.
        is_nan_provable: Whether the stage has reported NaN or Inf, which is false if all its inputs prove true.
    """

    stage: int
    trigger: Trigger
    details: str
    ema: EmaHistory | None = None
    is_nan_provable: bool = False


@dataclass(frozen=True, kw_only=True)
class SignedOutput:
    """A stage's signed message about a local step, or its update.

    Attributes:
        class_id: The id of the compute class in which the output is replayed.
        encode_evidence: Returns the tensors with which a judge replays the output.
    """

    stage: int
    signed: Signed[LocalStepMessage | UpdateMessage]
    class_id: str
    encode_evidence: Callable[[], Blob]


@dataclass(frozen=True)
class FailedAudit:
    """A claim that differs from its replay. `result` is the replay's digest, or None for a wrong audit key."""

    claim: SignedOutput
    result: str | None
    reason: str

    @property
    def is_update(self) -> bool:
        """Whether the claim is an update, in which case all tensors between the stages were true."""
        return isinstance(self.claim.signed.message, UpdateMessage)


@dataclass(frozen=True, kw_only=True)
class StageFault:
    """A refused step, for which the worker of a stage loses its slot.

    Attributes:
        cursor: The step that is refused.
        reason: The defect, as a phrase for logs and findings.
        trigger: The trigger of the check.
        details: The EMA check's figures, or the broken rule.
        audit: The failed audit, or None if the step is refused without an audit.
        ema: The history of the metric that the web page plots.
        bars_account: Whether the worker's account can never return to the job.
    """

    stage: int
    cursor: int
    reason: str
    trigger: Trigger = Trigger.RULE
    details: str = ""
    audit: FailedAudit | None = None
    ema: EmaHistory | None = None
    bars_account: bool = False

    def to_drop(self) -> Reason:
        """Return the reason for dropping the worker."""
        return Reason(cause=Cause.FAULT, details=to_printable(self.reason))
