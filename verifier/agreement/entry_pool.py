"""The entries that a seat holds of one step, within limits, and the proof that a seat signed two under one number."""

from __future__ import annotations

from dataclasses import dataclass

from blake3 import blake3
from google.protobuf.message import DecodeError

from sentinel_market.agreement.entries import Entry
from sentinel_market.chain.eip712 import number, pair_digest
from sentinel_market.domain.assignment import num_reviewers
from sentinel_market.domain.messages import RoundMessage, Signed
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import SIGNATURE_BYTES, to_wire
from verifier.context import SeatContext
from verifier.links.message_sizes import block_bytes, control_bytes

_SMALL_BYTES = 2 << 10


def limits_of(context: SeatContext, kind: str) -> tuple[int, int]:
    """How many entries of a kind one seat may sign in a round, and the most bytes of each. Where that number is 1, a
    second entry is an equivocation. The limits are fixed, so all seats keep the same entries."""
    slots = context.num_stages * context.num_replicas
    revisions = 16 + slots
    return {
        "proposal": (1, block_bytes(context)),
        "done": (revisions, control_bytes(context)),
        "review": (revisions * num_reviewers(len(context.seats)), _SMALL_BYTES),
        "update": (context.num_stages, control_bytes(context)),
        "suspected": (context.num_stages, control_bytes(context)),
        "exclude": (16 + 4 * slots, _SMALL_BYTES),
        "quarantine": (slots, 8 * _SMALL_BYTES),
    }.get(kind, (1, _SMALL_BYTES))


def name_of(wire: pb.Entry) -> bytes:
    """16 bytes by which seats tell each other what they hold."""
    return blake3(wire.signed).digest(16)


def sign_entry(context: SeatContext, step: int, round_: int, index: int, body: pb.EntryBody) -> Entry:
    """As this seat. Only ``Consensus.say`` knows whether the number is free."""
    data = body.SerializeToString()
    head = RoundMessage(context.job_id, step, round_, _kind_number(body), index, blake3(data).digest())
    return Entry.of(pb.Entry(seat=context.me, signed=to_wire(context.sign(head)), body=data))


def open_entry(context: SeatContext, wire: pb.Entry) -> Entry:
    """Raises ProtocolError unless the seat that it names signed it, for this job."""
    try:  # a copy, without whatever else a sender has put beside the three fields
        entry = Entry.of(pb.Entry(seat=wire.seat, signed=wire.signed, body=wire.body))
    except DecodeError as error:
        raise ProtocolError("entry", "its body is no message of this protocol") from error
    if not entry.kind or entry.seat >= len(context.seats):
        raise ProtocolError("entry", f"an entry of kind {entry.kind!r} by seat {entry.seat}")
    head = entry.head
    if (head.job_id, head.kind, head.content) != (context.job_id, _kind_number(entry.body), blake3(wire.body).digest()):
        raise ProtocolError("entry", "its body is not the one that was signed for this job")
    most, size = limits_of(context, entry.kind)
    if head.index >= most or len(wire.body) > size:
        raise ProtocolError("entry", f"a {entry.kind} of {len(wire.body)} bytes with index {head.index}")
    context.check_seat(context.seats[entry.seat].account, head, wire.signed[-SIGNATURE_BYTES:])
    return entry


def _kind_number(body: pb.EntryBody) -> int:
    return int(body.ListFields()[0][0].number)


class EntryPool:
    """It keeps at most two entries under one number."""

    def __init__(self) -> None:
        self.entries: list[Entry] = []
        """In the order in which they came."""
        self.by_name: dict[bytes, Entry] = {}
        self._by_number: dict[tuple[object, ...], list[Entry]] = {}

    def add(self, entry: Entry) -> Entry | None:
        """Keep a checked entry if it is new. Returns an earlier one that it contradicts."""
        same_number = self._by_number.setdefault((entry.seat, *number(entry.head)), [])
        if len(same_number) > 1 or any(one.head == entry.head for one in same_number):
            return None
        same_number.append(entry)
        self.by_name[name_of(entry.wire)] = entry
        self.entries.append(entry)
        return same_number[0] if len(same_number) > 1 else None

    def find(self, kind: str, round_: int, seat: int | None = None) -> list[Entry]:
        """Of one seat, or of all."""
        return [
            one for one in self.entries if one.head.round == round_ and seat in (None, one.seat) and one.kind == kind
        ]


@dataclass(frozen=True)
class Equivocation:
    """Two different messages of the account ``accused`` under one number."""

    accused: str
    first: Signed[RoundMessage]
    second: Signed[RoundMessage]

    @classmethod
    def of(cls, context: SeatContext, accused: str, proof: pb.Equivocation) -> Equivocation:
        """Raises ProtocolError unless the proof holds."""
        first, second = (context.from_seat(accused, one, RoundMessage) for one in (proof.first, proof.second))
        same_number = number(first.message) == number(second.message) and first.message.job_id == context.job_id
        if not same_number or not first.message.kind or first.message == second.message:
            raise ProtocolError("fault", "these are not two messages of the accused under one number")
        return cls(accused, first, second)

    @property
    def subject(self) -> bytes:
        """The court's commitment hash."""
        return pair_digest(self.first.digest, self.second.digest)

    def packed(self) -> bytes:
        """As evidence of a fault."""
        return pb.Equivocation(first=to_wire(self.first), second=to_wire(self.second)).SerializeToString()
