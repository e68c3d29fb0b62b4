from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Operation(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    FORWARD: _ClassVar[Operation]
    BACKWARD: _ClassVar[Operation]
    LOSS: _ClassVar[Operation]
FORWARD: Operation
BACKWARD: Operation
LOSS: Operation

class FileQuery(_message.Message):
    __slots__ = ("digest",)
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    digest: bytes
    def __init__(self, digest: _Optional[bytes] = ...) -> None: ...

class Part(_message.Message):
    __slots__ = ("data", "more")
    DATA_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    more: bool
    def __init__(self, data: _Optional[bytes] = ..., more: _Optional[bool] = ...) -> None: ...

class ToSeat(_message.Message):
    __slots__ = ("hello", "proof", "result", "gradient", "refusal", "ready", "bye")
    HELLO_FIELD_NUMBER: _ClassVar[int]
    PROOF_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    GRADIENT_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    BYE_FIELD_NUMBER: _ClassVar[int]
    hello: Hello
    proof: HelloProof
    result: Result
    gradient: GradientSum
    refusal: Refusal
    ready: Ready
    bye: Bye
    def __init__(self, hello: _Optional[_Union[Hello, _Mapping]] = ..., proof: _Optional[_Union[HelloProof, _Mapping]] = ..., result: _Optional[_Union[Result, _Mapping]] = ..., gradient: _Optional[_Union[GradientSum, _Mapping]] = ..., refusal: _Optional[_Union[Refusal, _Mapping]] = ..., ready: _Optional[_Union[Ready, _Mapping]] = ..., bye: _Optional[_Union[Bye, _Mapping]] = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("version", "job_id", "slot", "nonce", "worker_nonce", "session", "next_sequence")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    WORKER_NONCE_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    NEXT_SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    version: int
    job_id: int
    slot: int
    nonce: int
    worker_nonce: bytes
    session: int
    next_sequence: int
    def __init__(self, version: _Optional[int] = ..., job_id: _Optional[int] = ..., slot: _Optional[int] = ..., nonce: _Optional[int] = ..., worker_nonce: _Optional[bytes] = ..., session: _Optional[int] = ..., next_sequence: _Optional[int] = ...) -> None: ...

class HelloProof(_message.Message):
    __slots__ = ("signature",)
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    signature: bytes
    def __init__(self, signature: _Optional[bytes] = ...) -> None: ...

class Result(_message.Message):
    __slots__ = ("dispatch", "commitments", "output", "gradient", "sketch", "compute_micros", "process_micros", "overhead_micros")
    DISPATCH_FIELD_NUMBER: _ClassVar[int]
    COMMITMENTS_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    GRADIENT_FIELD_NUMBER: _ClassVar[int]
    SKETCH_FIELD_NUMBER: _ClassVar[int]
    COMPUTE_MICROS_FIELD_NUMBER: _ClassVar[int]
    PROCESS_MICROS_FIELD_NUMBER: _ClassVar[int]
    OVERHEAD_MICROS_FIELD_NUMBER: _ClassVar[int]
    dispatch: int
    commitments: _containers.RepeatedScalarFieldContainer[bytes]
    output: bytes
    gradient: bytes
    sketch: bytes
    compute_micros: int
    process_micros: int
    overhead_micros: int
    def __init__(self, dispatch: _Optional[int] = ..., commitments: _Optional[_Iterable[bytes]] = ..., output: _Optional[bytes] = ..., gradient: _Optional[bytes] = ..., sketch: _Optional[bytes] = ..., compute_micros: _Optional[int] = ..., process_micros: _Optional[int] = ..., overhead_micros: _Optional[int] = ...) -> None: ...

class GradientSum(_message.Message):
    __slots__ = ("dispatch", "signed", "gradient")
    DISPATCH_FIELD_NUMBER: _ClassVar[int]
    SIGNED_FIELD_NUMBER: _ClassVar[int]
    GRADIENT_FIELD_NUMBER: _ClassVar[int]
    dispatch: int
    signed: bytes
    gradient: bytes
    def __init__(self, dispatch: _Optional[int] = ..., signed: _Optional[bytes] = ..., gradient: _Optional[bytes] = ...) -> None: ...

class Refusal(_message.Message):
    __slots__ = ("dispatch", "step", "code", "message", "missing", "extra")
    DISPATCH_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    EXTRA_FIELD_NUMBER: _ClassVar[int]
    dispatch: int
    step: int
    code: str
    message: str
    missing: _containers.RepeatedScalarFieldContainer[bytes]
    extra: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, dispatch: _Optional[int] = ..., step: _Optional[int] = ..., code: _Optional[str] = ..., message: _Optional[str] = ..., missing: _Optional[_Iterable[bytes]] = ..., extra: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Ready(_message.Message):
    __slots__ = ("step", "weights_hash")
    STEP_FIELD_NUMBER: _ClassVar[int]
    WEIGHTS_HASH_FIELD_NUMBER: _ClassVar[int]
    step: int
    weights_hash: bytes
    def __init__(self, step: _Optional[int] = ..., weights_hash: _Optional[bytes] = ...) -> None: ...

class Bye(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class ToWorker(_message.Message):
    __slots__ = ("challenge", "welcome", "task", "sum", "weights", "record", "goodbye")
    CHALLENGE_FIELD_NUMBER: _ClassVar[int]
    WELCOME_FIELD_NUMBER: _ClassVar[int]
    TASK_FIELD_NUMBER: _ClassVar[int]
    SUM_FIELD_NUMBER: _ClassVar[int]
    WEIGHTS_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    GOODBYE_FIELD_NUMBER: _ClassVar[int]
    challenge: Challenge
    welcome: Welcome
    task: Task
    sum: SumRequest
    weights: Weights
    record: SignedRecord
    goodbye: Goodbye
    def __init__(self, challenge: _Optional[_Union[Challenge, _Mapping]] = ..., welcome: _Optional[_Union[Welcome, _Mapping]] = ..., task: _Optional[_Union[Task, _Mapping]] = ..., sum: _Optional[_Union[SumRequest, _Mapping]] = ..., weights: _Optional[_Union[Weights, _Mapping]] = ..., record: _Optional[_Union[SignedRecord, _Mapping]] = ..., goodbye: _Optional[_Union[Goodbye, _Mapping]] = ...) -> None: ...

class Challenge(_message.Message):
    __slots__ = ("verifier_nonce", "signature")
    VERIFIER_NONCE_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    verifier_nonce: bytes
    signature: bytes
    def __init__(self, verifier_nonce: _Optional[bytes] = ..., signature: _Optional[bytes] = ...) -> None: ...

class Welcome(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Task(_message.Message):
    __slots__ = ("dispatch", "sequence", "step", "microbatch", "operation", "weights_hash", "input", "incoming", "forward")
    DISPATCH_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    MICROBATCH_FIELD_NUMBER: _ClassVar[int]
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    WEIGHTS_HASH_FIELD_NUMBER: _ClassVar[int]
    INPUT_FIELD_NUMBER: _ClassVar[int]
    INCOMING_FIELD_NUMBER: _ClassVar[int]
    FORWARD_FIELD_NUMBER: _ClassVar[int]
    dispatch: int
    sequence: int
    step: int
    microbatch: int
    operation: Operation
    weights_hash: bytes
    input: bytes
    incoming: bytes
    forward: int
    def __init__(self, dispatch: _Optional[int] = ..., sequence: _Optional[int] = ..., step: _Optional[int] = ..., microbatch: _Optional[int] = ..., operation: _Optional[_Union[Operation, str]] = ..., weights_hash: _Optional[bytes] = ..., input: _Optional[bytes] = ..., incoming: _Optional[bytes] = ..., forward: _Optional[int] = ...) -> None: ...

class SumRequest(_message.Message):
    __slots__ = ("step", "dispatch", "sequence", "commitments", "weights_hash")
    STEP_FIELD_NUMBER: _ClassVar[int]
    DISPATCH_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    COMMITMENTS_FIELD_NUMBER: _ClassVar[int]
    WEIGHTS_HASH_FIELD_NUMBER: _ClassVar[int]
    step: int
    dispatch: int
    sequence: int
    commitments: _containers.RepeatedScalarFieldContainer[bytes]
    weights_hash: bytes
    def __init__(self, step: _Optional[int] = ..., dispatch: _Optional[int] = ..., sequence: _Optional[int] = ..., commitments: _Optional[_Iterable[bytes]] = ..., weights_hash: _Optional[bytes] = ...) -> None: ...

class Weights(_message.Message):
    __slots__ = ("record", "payload", "step")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    record: SignedRecord
    payload: bytes
    step: int
    def __init__(self, record: _Optional[_Union[SignedRecord, _Mapping]] = ..., payload: _Optional[bytes] = ..., step: _Optional[int] = ...) -> None: ...

class Goodbye(_message.Message):
    __slots__ = ("code", "message", "retry", "dropped")
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    DROPPED_FIELD_NUMBER: _ClassVar[int]
    code: str
    message: str
    retry: bool
    dropped: int
    def __init__(self, code: _Optional[str] = ..., message: _Optional[str] = ..., retry: _Optional[bool] = ..., dropped: _Optional[int] = ...) -> None: ...

class SeatMessage(_message.Message):
    __slots__ = ("sync", "accuse", "cosignature", "tensor_query", "tensor_answer", "error", "held_query", "held_answer", "review_query", "review_answer", "audit_query", "audit_answer", "fault_claim", "vote_query", "vote", "eviction_query", "eviction_signature", "equivocation")
    SYNC_FIELD_NUMBER: _ClassVar[int]
    ACCUSE_FIELD_NUMBER: _ClassVar[int]
    COSIGNATURE_FIELD_NUMBER: _ClassVar[int]
    TENSOR_QUERY_FIELD_NUMBER: _ClassVar[int]
    TENSOR_ANSWER_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    HELD_QUERY_FIELD_NUMBER: _ClassVar[int]
    HELD_ANSWER_FIELD_NUMBER: _ClassVar[int]
    REVIEW_QUERY_FIELD_NUMBER: _ClassVar[int]
    REVIEW_ANSWER_FIELD_NUMBER: _ClassVar[int]
    AUDIT_QUERY_FIELD_NUMBER: _ClassVar[int]
    AUDIT_ANSWER_FIELD_NUMBER: _ClassVar[int]
    FAULT_CLAIM_FIELD_NUMBER: _ClassVar[int]
    VOTE_QUERY_FIELD_NUMBER: _ClassVar[int]
    VOTE_FIELD_NUMBER: _ClassVar[int]
    EVICTION_QUERY_FIELD_NUMBER: _ClassVar[int]
    EVICTION_SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    EQUIVOCATION_FIELD_NUMBER: _ClassVar[int]
    sync: Sync
    accuse: Accuse
    cosignature: Cosignature
    tensor_query: TensorQuery
    tensor_answer: TensorAnswer
    error: Error
    held_query: HeldQuery
    held_answer: HeldAnswer
    review_query: ReviewQuery
    review_answer: ReviewAnswer
    audit_query: AuditQuery
    audit_answer: AuditAnswer
    fault_claim: FaultClaim
    vote_query: VoteQuery
    vote: Vote
    eviction_query: EvictionQuery
    eviction_signature: EvictionSignature
    equivocation: Equivocation
    def __init__(self, sync: _Optional[_Union[Sync, _Mapping]] = ..., accuse: _Optional[_Union[Accuse, _Mapping]] = ..., cosignature: _Optional[_Union[Cosignature, _Mapping]] = ..., tensor_query: _Optional[_Union[TensorQuery, _Mapping]] = ..., tensor_answer: _Optional[_Union[TensorAnswer, _Mapping]] = ..., error: _Optional[_Union[Error, _Mapping]] = ..., held_query: _Optional[_Union[HeldQuery, _Mapping]] = ..., held_answer: _Optional[_Union[HeldAnswer, _Mapping]] = ..., review_query: _Optional[_Union[ReviewQuery, _Mapping]] = ..., review_answer: _Optional[_Union[ReviewAnswer, _Mapping]] = ..., audit_query: _Optional[_Union[AuditQuery, _Mapping]] = ..., audit_answer: _Optional[_Union[AuditAnswer, _Mapping]] = ..., fault_claim: _Optional[_Union[FaultClaim, _Mapping]] = ..., vote_query: _Optional[_Union[VoteQuery, _Mapping]] = ..., vote: _Optional[_Union[Vote, _Mapping]] = ..., eviction_query: _Optional[_Union[EvictionQuery, _Mapping]] = ..., eviction_signature: _Optional[_Union[EvictionSignature, _Mapping]] = ..., equivocation: _Optional[_Union[Equivocation, _Mapping]] = ...) -> None: ...

class Sync(_message.Message):
    __slots__ = ("step", "entries", "pull", "held", "decided", "abstains")
    STEP_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    PULL_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    DECIDED_FIELD_NUMBER: _ClassVar[int]
    ABSTAINS_FIELD_NUMBER: _ClassVar[int]
    step: int
    entries: _containers.RepeatedCompositeFieldContainer[Entry]
    pull: bool
    held: _containers.RepeatedScalarFieldContainer[bytes]
    decided: _containers.RepeatedCompositeFieldContainer[Decided]
    abstains: bool
    def __init__(self, step: _Optional[int] = ..., entries: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ..., pull: _Optional[bool] = ..., held: _Optional[_Iterable[bytes]] = ..., decided: _Optional[_Iterable[_Union[Decided, _Mapping]]] = ..., abstains: _Optional[bool] = ...) -> None: ...

class Entry(_message.Message):
    __slots__ = ("seat", "signed", "body")
    SEAT_FIELD_NUMBER: _ClassVar[int]
    SIGNED_FIELD_NUMBER: _ClassVar[int]
    BODY_FIELD_NUMBER: _ClassVar[int]
    seat: int
    signed: bytes
    body: bytes
    def __init__(self, seat: _Optional[int] = ..., signed: _Optional[bytes] = ..., body: _Optional[bytes] = ...) -> None: ...

class EntryBody(_message.Message):
    __slots__ = ("proposal", "prevote", "precommit", "record", "team", "done", "exclude", "quarantine", "update", "stop", "give_up", "review", "suspected")
    PROPOSAL_FIELD_NUMBER: _ClassVar[int]
    PREVOTE_FIELD_NUMBER: _ClassVar[int]
    PRECOMMIT_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    TEAM_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    EXCLUDE_FIELD_NUMBER: _ClassVar[int]
    QUARANTINE_FIELD_NUMBER: _ClassVar[int]
    UPDATE_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    GIVE_UP_FIELD_NUMBER: _ClassVar[int]
    REVIEW_FIELD_NUMBER: _ClassVar[int]
    SUSPECTED_FIELD_NUMBER: _ClassVar[int]
    proposal: Proposal
    prevote: bytes
    precommit: bytes
    record: bytes
    team: Team
    done: Done
    exclude: SlotSession
    quarantine: Quarantine
    update: Aggregate
    stop: Stop
    give_up: int
    review: bytes
    suspected: Aggregate
    def __init__(self, proposal: _Optional[_Union[Proposal, _Mapping]] = ..., prevote: _Optional[bytes] = ..., precommit: _Optional[bytes] = ..., record: _Optional[bytes] = ..., team: _Optional[_Union[Team, _Mapping]] = ..., done: _Optional[_Union[Done, _Mapping]] = ..., exclude: _Optional[_Union[SlotSession, _Mapping]] = ..., quarantine: _Optional[_Union[Quarantine, _Mapping]] = ..., update: _Optional[_Union[Aggregate, _Mapping]] = ..., stop: _Optional[_Union[Stop, _Mapping]] = ..., give_up: _Optional[int] = ..., review: _Optional[bytes] = ..., suspected: _Optional[_Union[Aggregate, _Mapping]] = ...) -> None: ...

class Proposal(_message.Message):
    __slots__ = ("block", "valid_round")
    BLOCK_FIELD_NUMBER: _ClassVar[int]
    VALID_ROUND_FIELD_NUMBER: _ClassVar[int]
    block: bytes
    valid_round: int
    def __init__(self, block: _Optional[bytes] = ..., valid_round: _Optional[int] = ...) -> None: ...

class Team(_message.Message):
    __slots__ = ("seats",)
    SEATS_FIELD_NUMBER: _ClassVar[int]
    seats: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, seats: _Optional[_Iterable[int]] = ...) -> None: ...

class Stop(_message.Message):
    __slots__ = ("reason", "stage", "microbatch")
    class Reason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        CLOSED: _ClassVar[Stop.Reason]
        DIVERGED: _ClassVar[Stop.Reason]
        NO_WORKERS: _ClassVar[Stop.Reason]
    CLOSED: Stop.Reason
    DIVERGED: Stop.Reason
    NO_WORKERS: Stop.Reason
    REASON_FIELD_NUMBER: _ClassVar[int]
    STAGE_FIELD_NUMBER: _ClassVar[int]
    MICROBATCH_FIELD_NUMBER: _ClassVar[int]
    reason: Stop.Reason
    stage: int
    microbatch: int
    def __init__(self, reason: _Optional[_Union[Stop.Reason, str]] = ..., stage: _Optional[int] = ..., microbatch: _Optional[int] = ...) -> None: ...

class Block(_message.Message):
    __slots__ = ("round", "team", "entries", "accounts")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    TEAM_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    ACCOUNTS_FIELD_NUMBER: _ClassVar[int]
    round: int
    team: _containers.RepeatedScalarFieldContainer[int]
    entries: _containers.RepeatedCompositeFieldContainer[Entry]
    accounts: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, round: _Optional[int] = ..., team: _Optional[_Iterable[int]] = ..., entries: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ..., accounts: _Optional[_Iterable[str]] = ...) -> None: ...

class Decided(_message.Message):
    __slots__ = ("proposal", "record")
    PROPOSAL_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    proposal: Entry
    record: SignedRecord
    def __init__(self, proposal: _Optional[_Union[Entry, _Mapping]] = ..., record: _Optional[_Union[SignedRecord, _Mapping]] = ...) -> None: ...

class EvictionQuery(_message.Message):
    __slots__ = ("slot", "nonce", "deadline")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_FIELD_NUMBER: _ClassVar[int]
    slot: int
    nonce: int
    deadline: int
    def __init__(self, slot: _Optional[int] = ..., nonce: _Optional[int] = ..., deadline: _Optional[int] = ...) -> None: ...

class EvictionSignature(_message.Message):
    __slots__ = ("signature",)
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    signature: bytes
    def __init__(self, signature: _Optional[bytes] = ...) -> None: ...

class AuditQuery(_message.Message):
    __slots__ = ("step", "commitment", "work", "signature")
    STEP_FIELD_NUMBER: _ClassVar[int]
    COMMITMENT_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    step: int
    commitment: bytes
    work: bytes
    signature: bytes
    def __init__(self, step: _Optional[int] = ..., commitment: _Optional[bytes] = ..., work: _Optional[bytes] = ..., signature: _Optional[bytes] = ...) -> None: ...

class AuditAnswer(_message.Message):
    __slots__ = ("frame", "upstream", "downstream", "sketch_hash", "input", "incoming", "output", "sketch")
    FRAME_FIELD_NUMBER: _ClassVar[int]
    UPSTREAM_FIELD_NUMBER: _ClassVar[int]
    DOWNSTREAM_FIELD_NUMBER: _ClassVar[int]
    SKETCH_HASH_FIELD_NUMBER: _ClassVar[int]
    INPUT_FIELD_NUMBER: _ClassVar[int]
    INCOMING_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    SKETCH_FIELD_NUMBER: _ClassVar[int]
    frame: bytes
    upstream: bytes
    downstream: bytes
    sketch_hash: bytes
    input: bytes
    incoming: bytes
    output: bytes
    sketch: bytes
    def __init__(self, frame: _Optional[bytes] = ..., upstream: _Optional[bytes] = ..., downstream: _Optional[bytes] = ..., sketch_hash: _Optional[bytes] = ..., input: _Optional[bytes] = ..., incoming: _Optional[bytes] = ..., output: _Optional[bytes] = ..., sketch: _Optional[bytes] = ...) -> None: ...

class Fault(_message.Message):
    __slots__ = ("kind", "seat", "step", "subject", "signatures")
    KIND_FIELD_NUMBER: _ClassVar[int]
    SEAT_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    SIGNATURES_FIELD_NUMBER: _ClassVar[int]
    kind: int
    seat: str
    step: int
    subject: bytes
    signatures: _containers.RepeatedCompositeFieldContainer[SeatSignature]
    def __init__(self, kind: _Optional[int] = ..., seat: _Optional[str] = ..., step: _Optional[int] = ..., subject: _Optional[bytes] = ..., signatures: _Optional[_Iterable[_Union[SeatSignature, _Mapping]]] = ...) -> None: ...

class FaultClaim(_message.Message):
    __slots__ = ("fault", "evidence")
    FAULT_FIELD_NUMBER: _ClassVar[int]
    EVIDENCE_FIELD_NUMBER: _ClassVar[int]
    fault: Fault
    evidence: bytes
    def __init__(self, fault: _Optional[_Union[Fault, _Mapping]] = ..., evidence: _Optional[bytes] = ...) -> None: ...

class Audited(_message.Message):
    __slots__ = ("step", "subject", "outcome")
    STEP_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    step: int
    subject: bytes
    outcome: int
    def __init__(self, step: _Optional[int] = ..., subject: _Optional[bytes] = ..., outcome: _Optional[int] = ...) -> None: ...

class AcceptedSet(_message.Message):
    __slots__ = ("slot", "session", "commitments", "microbatches", "sketch", "nonce")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    COMMITMENTS_FIELD_NUMBER: _ClassVar[int]
    MICROBATCHES_FIELD_NUMBER: _ClassVar[int]
    SKETCH_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    slot: int
    session: int
    commitments: _containers.RepeatedScalarFieldContainer[bytes]
    microbatches: _containers.RepeatedScalarFieldContainer[int]
    sketch: bytes
    nonce: int
    def __init__(self, slot: _Optional[int] = ..., session: _Optional[int] = ..., commitments: _Optional[_Iterable[bytes]] = ..., microbatches: _Optional[_Iterable[int]] = ..., sketch: _Optional[bytes] = ..., nonce: _Optional[int] = ...) -> None: ...

class SlotSession(_message.Message):
    __slots__ = ("slot", "session", "reason")
    SLOT_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    slot: int
    session: int
    reason: str
    def __init__(self, slot: _Optional[int] = ..., session: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class Done(_message.Message):
    __slots__ = ("team", "sets", "leaf_digests", "quarantines", "secret_hash", "last_secret", "audited", "faults", "loss_sum_e6", "suspects", "confirmations", "audits")
    TEAM_FIELD_NUMBER: _ClassVar[int]
    SETS_FIELD_NUMBER: _ClassVar[int]
    LEAF_DIGESTS_FIELD_NUMBER: _ClassVar[int]
    QUARANTINES_FIELD_NUMBER: _ClassVar[int]
    SECRET_HASH_FIELD_NUMBER: _ClassVar[int]
    LAST_SECRET_FIELD_NUMBER: _ClassVar[int]
    AUDITED_FIELD_NUMBER: _ClassVar[int]
    FAULTS_FIELD_NUMBER: _ClassVar[int]
    LOSS_SUM_E6_FIELD_NUMBER: _ClassVar[int]
    SUSPECTS_FIELD_NUMBER: _ClassVar[int]
    CONFIRMATIONS_FIELD_NUMBER: _ClassVar[int]
    AUDITS_FIELD_NUMBER: _ClassVar[int]
    team: _containers.RepeatedScalarFieldContainer[int]
    sets: _containers.RepeatedCompositeFieldContainer[AcceptedSet]
    leaf_digests: _containers.RepeatedScalarFieldContainer[bytes]
    quarantines: _containers.RepeatedCompositeFieldContainer[Quarantine]
    secret_hash: bytes
    last_secret: bytes
    audited: _containers.RepeatedCompositeFieldContainer[Audited]
    faults: _containers.RepeatedCompositeFieldContainer[Fault]
    loss_sum_e6: int
    suspects: int
    confirmations: int
    audits: int
    def __init__(self, team: _Optional[_Iterable[int]] = ..., sets: _Optional[_Iterable[_Union[AcceptedSet, _Mapping]]] = ..., leaf_digests: _Optional[_Iterable[bytes]] = ..., quarantines: _Optional[_Iterable[_Union[Quarantine, _Mapping]]] = ..., secret_hash: _Optional[bytes] = ..., last_secret: _Optional[bytes] = ..., audited: _Optional[_Iterable[_Union[Audited, _Mapping]]] = ..., faults: _Optional[_Iterable[_Union[Fault, _Mapping]]] = ..., loss_sum_e6: _Optional[int] = ..., suspects: _Optional[int] = ..., confirmations: _Optional[int] = ..., audits: _Optional[int] = ...) -> None: ...

class ReviewQuery(_message.Message):
    __slots__ = ("step", "commitments")
    STEP_FIELD_NUMBER: _ClassVar[int]
    COMMITMENTS_FIELD_NUMBER: _ClassVar[int]
    step: int
    commitments: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, step: _Optional[int] = ..., commitments: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ReviewAnswer(_message.Message):
    __slots__ = ("accepted",)
    class Accepted(_message.Message):
        __slots__ = ("result", "passed_on")
        RESULT_FIELD_NUMBER: _ClassVar[int]
        PASSED_ON_FIELD_NUMBER: _ClassVar[int]
        result: Result
        passed_on: bool
        def __init__(self, result: _Optional[_Union[Result, _Mapping]] = ..., passed_on: _Optional[bool] = ...) -> None: ...
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    accepted: _containers.RepeatedCompositeFieldContainer[ReviewAnswer.Accepted]
    def __init__(self, accepted: _Optional[_Iterable[_Union[ReviewAnswer.Accepted, _Mapping]]] = ...) -> None: ...

class HeldQuery(_message.Message):
    __slots__ = ("step", "commitment")
    STEP_FIELD_NUMBER: _ClassVar[int]
    COMMITMENT_FIELD_NUMBER: _ClassVar[int]
    step: int
    commitment: bytes
    def __init__(self, step: _Optional[int] = ..., commitment: _Optional[bytes] = ...) -> None: ...

class HeldAnswer(_message.Message):
    __slots__ = ("backward", "upstream", "downstream", "sketch_hash", "input", "incoming")
    BACKWARD_FIELD_NUMBER: _ClassVar[int]
    UPSTREAM_FIELD_NUMBER: _ClassVar[int]
    DOWNSTREAM_FIELD_NUMBER: _ClassVar[int]
    SKETCH_HASH_FIELD_NUMBER: _ClassVar[int]
    INPUT_FIELD_NUMBER: _ClassVar[int]
    INCOMING_FIELD_NUMBER: _ClassVar[int]
    backward: bytes
    upstream: bytes
    downstream: bytes
    sketch_hash: bytes
    input: bytes
    incoming: bytes
    def __init__(self, backward: _Optional[bytes] = ..., upstream: _Optional[bytes] = ..., downstream: _Optional[bytes] = ..., sketch_hash: _Optional[bytes] = ..., input: _Optional[bytes] = ..., incoming: _Optional[bytes] = ...) -> None: ...

class StageSum(_message.Message):
    __slots__ = ("signed", "microbatches")
    SIGNED_FIELD_NUMBER: _ClassVar[int]
    MICROBATCHES_FIELD_NUMBER: _ClassVar[int]
    signed: bytes
    microbatches: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, signed: _Optional[bytes] = ..., microbatches: _Optional[_Iterable[int]] = ...) -> None: ...

class Aggregate(_message.Message):
    __slots__ = ("signed", "sums", "revisions")
    SIGNED_FIELD_NUMBER: _ClassVar[int]
    SUMS_FIELD_NUMBER: _ClassVar[int]
    REVISIONS_FIELD_NUMBER: _ClassVar[int]
    signed: bytes
    sums: _containers.RepeatedCompositeFieldContainer[StageSum]
    revisions: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, signed: _Optional[bytes] = ..., sums: _Optional[_Iterable[_Union[StageSum, _Mapping]]] = ..., revisions: _Optional[_Iterable[int]] = ...) -> None: ...

class WorkDone(_message.Message):
    __slots__ = ("account", "slot", "microbatches")
    ACCOUNT_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    MICROBATCHES_FIELD_NUMBER: _ClassVar[int]
    account: str
    slot: int
    microbatches: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, account: _Optional[str] = ..., slot: _Optional[int] = ..., microbatches: _Optional[_Iterable[int]] = ...) -> None: ...

class SignedRecord(_message.Message):
    __slots__ = ("signed", "leaves", "previous", "block", "work", "new_weights", "new_states", "checkpoint")
    SIGNED_FIELD_NUMBER: _ClassVar[int]
    LEAVES_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    BLOCK_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    NEW_WEIGHTS_FIELD_NUMBER: _ClassVar[int]
    NEW_STATES_FIELD_NUMBER: _ClassVar[int]
    CHECKPOINT_FIELD_NUMBER: _ClassVar[int]
    signed: _containers.RepeatedScalarFieldContainer[bytes]
    leaves: _containers.RepeatedScalarFieldContainer[bytes]
    previous: bytes
    block: bytes
    work: _containers.RepeatedCompositeFieldContainer[WorkDone]
    new_weights: _containers.RepeatedScalarFieldContainer[bytes]
    new_states: _containers.RepeatedScalarFieldContainer[bytes]
    checkpoint: bytes
    def __init__(self, signed: _Optional[_Iterable[bytes]] = ..., leaves: _Optional[_Iterable[bytes]] = ..., previous: _Optional[bytes] = ..., block: _Optional[bytes] = ..., work: _Optional[_Iterable[_Union[WorkDone, _Mapping]]] = ..., new_weights: _Optional[_Iterable[bytes]] = ..., new_states: _Optional[_Iterable[bytes]] = ..., checkpoint: _Optional[bytes] = ...) -> None: ...

class SeatSignature(_message.Message):
    __slots__ = ("verifier", "signature")
    VERIFIER_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    verifier: str
    signature: bytes
    def __init__(self, verifier: _Optional[str] = ..., signature: _Optional[bytes] = ...) -> None: ...

class Accuse(_message.Message):
    __slots__ = ("step", "slot", "nonce", "bundle", "commitment_hash", "evidence_hash", "deadline")
    STEP_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    BUNDLE_FIELD_NUMBER: _ClassVar[int]
    COMMITMENT_HASH_FIELD_NUMBER: _ClassVar[int]
    EVIDENCE_HASH_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_FIELD_NUMBER: _ClassVar[int]
    step: int
    slot: int
    nonce: int
    bundle: bytes
    commitment_hash: bytes
    evidence_hash: bytes
    deadline: int
    def __init__(self, step: _Optional[int] = ..., slot: _Optional[int] = ..., nonce: _Optional[int] = ..., bundle: _Optional[bytes] = ..., commitment_hash: _Optional[bytes] = ..., evidence_hash: _Optional[bytes] = ..., deadline: _Optional[int] = ...) -> None: ...

class Cosignature(_message.Message):
    __slots__ = ("signature", "work", "work_signature")
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    WORK_SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    signature: bytes
    work: bytes
    work_signature: bytes
    def __init__(self, signature: _Optional[bytes] = ..., work: _Optional[bytes] = ..., work_signature: _Optional[bytes] = ...) -> None: ...

class VoteQuery(_message.Message):
    __slots__ = ("case_id",)
    CASE_ID_FIELD_NUMBER: _ClassVar[int]
    case_id: bytes
    def __init__(self, case_id: _Optional[bytes] = ...) -> None: ...

class Vote(_message.Message):
    __slots__ = ("evidence_hash", "deadline", "signature")
    EVIDENCE_HASH_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    evidence_hash: bytes
    deadline: int
    signature: bytes
    def __init__(self, evidence_hash: _Optional[bytes] = ..., deadline: _Optional[int] = ..., signature: _Optional[bytes] = ...) -> None: ...

class Equivocation(_message.Message):
    __slots__ = ("first", "second")
    FIRST_FIELD_NUMBER: _ClassVar[int]
    SECOND_FIELD_NUMBER: _ClassVar[int]
    first: bytes
    second: bytes
    def __init__(self, first: _Optional[bytes] = ..., second: _Optional[bytes] = ...) -> None: ...

class Quarantine(_message.Message):
    __slots__ = ("step", "slot", "nonce", "keep", "commitment_hash", "evidence_hash", "deadline", "signatures", "reason")
    STEP_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    NONCE_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    COMMITMENT_HASH_FIELD_NUMBER: _ClassVar[int]
    EVIDENCE_HASH_FIELD_NUMBER: _ClassVar[int]
    DEADLINE_FIELD_NUMBER: _ClassVar[int]
    SIGNATURES_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    step: int
    slot: int
    nonce: int
    keep: str
    commitment_hash: bytes
    evidence_hash: bytes
    deadline: int
    signatures: _containers.RepeatedCompositeFieldContainer[SeatSignature]
    reason: str
    def __init__(self, step: _Optional[int] = ..., slot: _Optional[int] = ..., nonce: _Optional[int] = ..., keep: _Optional[str] = ..., commitment_hash: _Optional[bytes] = ..., evidence_hash: _Optional[bytes] = ..., deadline: _Optional[int] = ..., signatures: _Optional[_Iterable[_Union[SeatSignature, _Mapping]]] = ..., reason: _Optional[str] = ...) -> None: ...

class TensorQuery(_message.Message):
    __slots__ = ("digest", "table_of_stage")
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    TABLE_OF_STAGE_FIELD_NUMBER: _ClassVar[int]
    digest: bytes
    table_of_stage: int
    def __init__(self, digest: _Optional[bytes] = ..., table_of_stage: _Optional[int] = ...) -> None: ...

class TensorAnswer(_message.Message):
    __slots__ = ("payload", "way")
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    WAY_FIELD_NUMBER: _ClassVar[int]
    payload: bytes
    way: bytes
    def __init__(self, payload: _Optional[bytes] = ..., way: _Optional[bytes] = ...) -> None: ...

class Error(_message.Message):
    __slots__ = ("code", "message", "boot")
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    BOOT_FIELD_NUMBER: _ClassVar[int]
    code: str
    message: str
    boot: bytes
    def __init__(self, code: _Optional[str] = ..., message: _Optional[str] = ..., boot: _Optional[bytes] = ...) -> None: ...
