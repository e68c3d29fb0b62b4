"""Every message that is signed off chain, as data (EIP-712; docs/protocol.md, "What is signed").

The fields are the EIP-712 members: their order, their types in Solidity. A class here is all that a new message needs:
``chain.signing`` signs and checks it, ``wire.signed`` has its form on the wire and in JSON.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import ClassVar, Generic, TypeVar

uint8 = int
uint32 = int
uint64 = int
uint128 = int
uint256 = int
bytes32 = bytes
address = str


class Typed:
    """Base of the signed messages: ``MEMBERS`` is the EIP-712 member list, ``CONTRACT`` names the domain. The first
    ``NUMBER`` members number a message: who signs two different ones under one number is slashed for equivocation."""

    CONTRACT: ClassVar[str] = "JobMarket"
    NUMBER: ClassVar[int] = 0
    MEMBERS: ClassVar[tuple[tuple[str, str], ...]] = ()

    def __init_subclass__(cls) -> None:
        """(type, name) of each field, as the contracts write them: ``job_id: uint256`` is ``("uint256", "jobId")``."""
        fields = [(name, kind) for name, kind in cls.__annotations__.items() if not kind.startswith("ClassVar")]
        cls.MEMBERS = tuple((kind, re.sub("_(.)", lambda found: found[1].upper(), name)) for name, kind in fields)


M = TypeVar("M", bound=Typed)
_M_co = TypeVar("_M_co", bound=Typed, covariant=True)


@dataclass(frozen=True, slots=True)
class Signed(Generic[_M_co]):
    """A message with its signature (65 bytes). ``digest``: the 32 bytes that were signed; ``signer``: the address whose
    signature it is to be. ``chain.signing`` and ``wire.signed`` make them."""

    message: _M_co
    digest: bytes
    signature: bytes
    signer: str


@dataclass(frozen=True, slots=True)
class SessionHello(Typed):
    """Opens a session; signed by both ends with fresh nonces."""

    job_id: uint256
    slot: uint32
    nonce: uint32
    verifier: address
    worker_nonce: bytes32
    verifier_nonce: bytes32
    session: uint64
    next_sequence: uint64


@dataclass(frozen=True, slots=True)
class FrameCommitment(Typed):
    """A worker's signature under one tensor. Backward: input = H(forward input, incoming gradient), output =
    H(outgoing gradient, sketch)."""

    NUMBER: ClassVar[int] = 6
    job_id: uint256
    slot: uint32
    nonce: uint32
    verifier: address
    session: uint64
    sequence: uint64
    step: uint64
    microbatch: uint32
    direction: uint8
    input_hash: bytes32
    output_hash: bytes32
    weights_hash: bytes32


@dataclass(frozen=True, slots=True)
class StageGradient(Typed):
    """A worker's signature under the sum of the gradients of one accepted set of backward commitments."""

    NUMBER: ClassVar[int] = 6
    job_id: uint256
    slot: uint32
    nonce: uint32
    verifier: address
    session: uint64
    sequence: uint64
    step: uint64
    accepted_set: bytes32
    count: uint32
    gradient_hash: bytes32
    weights_hash: bytes32


@dataclass(frozen=True, slots=True)
class RoundMessage(Typed):
    """A seat's signature under one entry of a step: a vote, a proposal, its work. ``kind`` is 1 or more. ``index``
    counts the seat's entries of that kind in the round. ``content``: the hash of the entry's body."""

    NUMBER: ClassVar[int] = 5
    job_id: uint256
    step: uint64
    round: uint32
    kind: uint8
    index: uint32
    content: bytes32


@dataclass(frozen=True, slots=True)
class AggregateCommitment(Typed):
    """A seat's signature under one optimizer step of one stage."""

    job_id: uint256
    stage: uint32
    step: uint64
    verifier: address
    gradient_set: bytes32
    old_weights: bytes32
    new_weights: bytes32
    old_state: bytes32
    new_state: bytes32


@dataclass(frozen=True, slots=True)
class StepRecord(Typed):
    """What a step was, and the cheque for all work so far: final when a quorum of seats has signed it.

    ``pay_root``: Merkle root of what each account has earned; ``total``: the sum of that, in base units. ``last``: the
    job ends with it. ``rest``: digest of its ``step_record.StepBody``. Two records for one (job, step, view) are
    equivocation of whoever signed both."""

    NUMBER: ClassVar[int] = 3
    job_id: uint256
    step: uint64
    view: uint32
    pay_root: bytes32
    total: uint128
    last: bool
    rest: bytes32


@dataclass(frozen=True, slots=True)
class SecretSeed(Typed):
    """Never sent. A seat derives the secrets of its audits from its signature under this."""

    job_id: uint256
    verifier: address


@dataclass(frozen=True, slots=True)
class SeatEnvelope(Typed):
    """Goes before everything that one seat says to another. ``sequence`` never repeats for one sender; ``boot`` is
    drawn by each process of the recipient."""

    job_id: uint256
    sender: address
    recipient: address
    boot: bytes32
    sequence: uint64
    kind: uint32
    size: uint64
    body_hash: bytes32


@dataclass(frozen=True, slots=True)
class AuditWork(Typed):
    """A seat's proof of its own recompute, in an audit or with a co-signature. ``work``: hash of 64 projections."""

    job_id: uint256
    verifier: address
    step: uint64
    subject: bytes32
    work: bytes32


@dataclass(frozen=True, slots=True)
class SeatFault(Typed):
    """A seat says of another what it found out itself; q of them make an entry in the record of seats."""

    job_id: uint256
    kind: uint8
    seat: address
    step: uint64
    subject: bytes32


@dataclass(frozen=True, slots=True)
class SlotEviction(Typed):
    """q seats say that the worker on a slot is gone. Good until ``deadline``, in chain seconds."""

    job_id: uint256
    slot: uint32
    nonce: uint32
    deadline: uint64


@dataclass(frozen=True, slots=True)
class ViolationReport(Typed):
    """A seat's vote in a case, after its own recompute. ``keep``: what the accused had earned before the offence."""

    CONTRACT: ClassVar[str] = "ViolationCourt"
    case_id: bytes32
    verifier: address
    keep: uint128
    evidence_hash: bytes32
    deadline: uint64


ARBITRATION_ROUND = 1
"""The round that every verdict names: a case goes to arbitration once."""


@dataclass(frozen=True, slots=True)
class ArbitrationVerdict(Typed):
    """A member of the arbitration committee says how a case ends, after its own recompute."""

    CONTRACT: ClassVar[str] = "ViolationCourt"
    case_id: bytes32
    round: uint8
    ruling: uint8
    transcript_hash: bytes32
    deadline: uint64


@dataclass(frozen=True, slots=True)
class SignerGrant(Typed):
    """Proof of possession of a hot key, for its account."""

    CONTRACT: ClassVar[str] = "StakeVault"
    account: address
    signer: address
    nonce: uint256
    deadline: uint64


Work = FrameCommitment | StageGradient
"""What a worker signs under a number."""
SeatSigned = RoundMessage | StepRecord
"""What a seat does."""
