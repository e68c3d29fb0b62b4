"""Decide a case from its folder of evidence, for verifiers and for `sentinel case replay`.

`judge_evidence` checks the worker's signatures, and replays two of the worker's steps in the worker's compute class.
The reported step runs through all stages of the worker's replica. A report is upheld only if all of these hold:

- The qualifying step equals the judge's replay, so the worker's machine is in the class.
- The reported step differs from the judge's replay, or that replay gives NaN or Inf.
- The judge's replay yields the replay key whose address is in the report, so the judge agrees with the reporter.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Report, pad_address
from sentinel_market.protocol.messages import (
    MAX_INDEX_BYTES,
    ClaimDigests,
    Envelope,
    EvidenceIndex,
    LocalStepMessage,
    QualifyingStepMessage,
    StepEvidence,
    UpdateMessage,
    WorkerMessage,
    open_envelope,
)
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.utils.errors import MalformedError
from sentinel_market.verification.cases import derive_replay_key
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.evidence import decode_evidence, decode_replica_evidence
from sentinel_market.verification.evidence_folder import (
    FALSE_STEP_FILE,
    INDEX_FILE,
    QUALIFYING_STEP_FILE,
    max_tensors_bytes,
    read_case_file,
    read_file,
    read_job_file,
)
from sentinel_market.verification.qualifying import equals_replay
from sentinel_market.verification.replay import Replay, ReplicaClaim, replay_replica
from sentinel_market.verification.rules import require_signed_claim


@dataclass(frozen=True)
class Ruling:
    """The result of judging a report on this machine.

    Attributes:
        outcome: See `RulingMessage`.
        replay_key: The key from this machine's replay of the reported step, or None without a replay.
    """

    outcome: Literal["upheld", "refused", "undecided"]
    reason: str
    replay_key: SigningKey | None = None


OpenStages = Callable[[JobSpec], AbstractContextManager[Sequence[Stage]]]
"""Builds all stages, given the job in the worker's class."""


def judge_evidence(folder: Path, open_stages: OpenStages) -> Ruling:
    """Rule on a report. `open_stages` is called at most once.

    Raises:
        SentinelError, OSError: A file is damaged, or this machine lacks the worker's compute class or cannot compute
            the steps. An error is not a ruling.
    """
    case = read_case_file(folder)
    spec, report = read_job_file(folder, case), case.report
    try:
        index = EvidenceIndex.from_bytes(read_file(folder / INDEX_FILE, MAX_INDEX_BYTES, report.evidence))
        signed = _open_qualifying_step(index, report)
        spec = spec.in_class(signed.compute_class)
    except MalformedError as error:
        return Ruling("refused", str(error))

    with open_stages(spec) as stages:
        model = stages[report.accused.slot % len(stages)]
        try:
            qualifying = _read_claim(folder / QUALIFYING_STEP_FILE, index.qualifying_step, signed, model, spec)
            replay = _replay_false_step(folder, index.false_step, report, stages, spec)
        except MalformedError as error:
            return Ruling("refused", f"malformed evidence: {error}")

        if not replay.false_outputs:
            assert replay.result is not None
            return Ruling("refused", "the reported step equals the replay", derive_replay_key(replay.result))
        [false_output] = replay.false_outputs
        replay_key = derive_replay_key(false_output.result)
        # `report.violation` is the address of the key that the reporter's replay gave.
        if pad_address(replay_key.address) != report.violation:
            return Ruling("undecided", "the replay equals neither the worker's step nor the reporter's", replay_key)
        if not equals_replay(model, qualifying, training_config(spec)):
            return Ruling("undecided", "the worker's qualifying step differs from the replay too", replay_key)
        return Ruling("upheld", false_output.reason, replay_key)


def _open_qualifying_step(index: EvidenceIndex, report: Report) -> ClaimDigests:
    """Return the signed digests of the qualifying step.

    Raises:
        MalformedError: The messages are not a qualifying step and a later step of the accused lease, in one class.
    """
    earlier = open_envelope(index.qualifying_step.message)
    later = open_envelope(index.false_step.message)
    qualifying, reported = earlier.message, later.message
    if not isinstance(reported, UpdateMessage | LocalStepMessage):
        raise MalformedError("the reported message is neither an update nor a local step")
    if not isinstance(qualifying, QualifyingStepMessage):
        raise MalformedError("the first message is not a qualifying step")
    _require_accused(earlier.signer, qualifying, report)
    _require_accused(later.signer, reported, report)
    # The first message of a pipeline's local steps binds their class.
    if isinstance(reported, UpdateMessage) and qualifying.claim.compute_class != reported.claim.compute_class:
        raise MalformedError(f"the qualifying step is of another compute class than {reported.claim.compute_class[:8]}")
    return qualifying.claim


def _require_accused(signer: str, message: WorkerMessage, report: Report) -> None:
    if (signer, message.job, message.worker) != (report.key, report.job, report.accused):
        raise MalformedError("the accused worker has not signed the message in this slot of this job")


def _replay_false_step(
    folder: Path, evidence: StepEvidence, report: Report, stages: Sequence[Stage], spec: JobSpec
) -> Replay:
    """Replay the accused worker's replica up to the reported message.

    The worker's messages bind the weights and all inputs of its stage. So the reporter gains nothing by giving the
    other stages false weights: the replay would then feed the accused stage other inputs than the signed ones.

    Raises:
        MalformedError: The evidence is not what the worker has signed.
    """
    config = training_config(spec)
    data = read_file(folder / FALSE_STEP_FILE, max_tensors_bytes(spec), evidence.tensors)
    weights, batch, envelopes = decode_replica_evidence(data, stages, config)
    steps, update = _open_chain([*envelopes, evidence.message], report)
    num_steps = len(steps) if update is None else update.steps
    num_signed_steps = num_steps if len(stages) > 1 else 0
    if len(steps) != num_signed_steps or not 1 <= num_steps <= batch.num_steps:
        raise MalformedError("the messages do not fit the number of steps")

    stage = report.accused.slot % len(stages)
    claim = ReplicaClaim(
        class_id=spec.compute_class.id,
        weights=weights,
        batch=batch,
        num_steps=num_steps,
        steps={stage: steps} if steps else {},
        updates={} if update is None else {stage: update},
    )
    return replay_replica(stages, claim, config)


def _open_chain(envelopes: Sequence[Envelope], report: Report) -> tuple[list[LocalStepMessage], UpdateMessage | None]:
    """Return the accused worker's messages about its local steps, and the update with which they end, if any.

    Raises:
        MalformedError: A message is not the worker's, or does not name the previous message.
    """
    steps = []
    update = None
    previous = None
    for signed in map(open_envelope, envelopes):
        message = signed.message
        if update is not None or not isinstance(message, LocalStepMessage | UpdateMessage):
            raise MalformedError("the messages are not those of local steps")
        _require_accused(signed.signer, message, report)
        if previous not in (None, message.previous):
            raise MalformedError("a message does not follow the previous one")
        previous = signed.digest
        if isinstance(message, UpdateMessage):
            update = message
        else:
            steps.append(message)
    return steps, update


def _read_claim(path: Path, evidence: StepEvidence, signed: ClaimDigests, model: Stage, spec: JobSpec) -> StepClaim:
    """Decode the qualifying step. Raises MalformedError unless the evidence matches the worker's signed digests."""
    config = training_config(spec)
    claim = decode_evidence(read_file(path, max_tensors_bytes(spec), evidence.tensors), model, config)
    require_signed_claim(model, claim, signed, config=config, class_id=spec.compute_class.id)
    return claim
