"""Entries are what seats sign during a step. A block lists the entries that count. Nothing here checks a signature."""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, field

from sentinel_market.domain import assignment, step_record
from sentinel_market.domain.cross_audit import Fault, FaultKind, Said
from sentinel_market.domain.job_settings import SeatsSection
from sentinel_market.domain.messages import AggregateCommitment, RoundMessage, StageGradient
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import message_of


@dataclass(frozen=True, slots=True)
class Entry:
    """An entry, parsed. ``head`` is what its seat signed; it holds the hash of ``body``."""

    wire: pb.Entry
    head: RoundMessage
    body: pb.EntryBody

    @classmethod
    def of(cls, wire: pb.Entry) -> Entry:
        """Raises ProtocolError, DecodeError."""
        body = pb.EntryBody.FromString(wire.body)
        body.DiscardUnknownFields()  # seats repeat parts of it, and nobody has checked these
        return cls(wire, message_of(wire.signed, RoundMessage), body)

    @property
    def seat(self) -> int:
        return self.wire.seat

    @property
    def kind(self) -> str:
        """The name of the field that ``body`` has; "" for none."""
        return self.body.WhichOneof("kind") or ""

    @property
    def quarantines(self) -> Sequence[pb.Quarantine]:
        """The certificates that it carries: by itself, or in a Done."""
        return [self.body.quarantine] if self.kind == "quarantine" else self.body.done.quarantines


@dataclass
class RoundWork:
    """The work of one round. ``team``: the seats that share it, in rising order."""

    step: int
    round: int = 0
    team: tuple[int, ...] = ()
    dones: dict[int, dict[int, pb.Done]] = field(default_factory=dict)
    """Seat -> revision -> its Done. A driver revises its Done when it has repeated work that was dropped."""
    done_hashes: dict[tuple[int, int], bytes] = field(default_factory=dict)
    """(seat, revision) -> the hash of that entry's body."""
    reviews: set[tuple[int, bytes]] = field(default_factory=set)
    """(reviewer, hash of a Done that it accepts). A revision would not do: a liar can sign two Dones under it."""
    updates: dict[tuple[int, int], pb.Aggregate] = field(default_factory=dict)
    """(stage, seat) -> the update as that seat computed it."""
    stops: dict[int, pb.Stop] = field(default_factory=dict)
    entries: list[Entry] = field(default_factory=list)
    """The signed entries from which these tables were filled."""

    @classmethod
    def of(cls, step: int, block: pb.Block) -> RoundWork:
        """What a block lists. Raises as ``Entry.of``."""
        work = cls(step, block.round, tuple(block.team))
        for wire in block.entries:
            work.add(Entry.of(wire))
        return work

    def add(self, entry: Entry) -> None:
        """Other kinds than these four are passed over."""
        if entry.kind == "done":
            self.dones.setdefault(entry.seat, {}).setdefault(entry.head.index, entry.body.done)
            self.done_hashes.setdefault((entry.seat, entry.head.index), entry.head.content)
        elif entry.kind == "review":
            self.reviews.add((entry.seat, entry.body.review))
        elif entry.kind == "update":
            self.updates.setdefault((update_of(entry.body.update).stage, entry.seat), entry.body.update)
        elif entry.kind == "stop":
            self.stops.setdefault(entry.seat, entry.body.stop)
        else:
            return
        self.entries.append(entry)

    def newest_dones(self) -> dict[int, pb.Done]:
        """By seat, in rising order."""
        return {seat: revisions[max(revisions)] for seat, revisions in sorted(self.dones.items())}

    def primary_updates(self) -> list[pb.Aggregate]:
        """The updates of the stages' primaries, by stage."""
        keys = sorted(key for key in self.updates if key[1] == assignment.primary_of(key[0], self.team))
        return [self.updates[key] for key in keys]

    def used_dones(self) -> set[tuple[int, int]]:
        """(seat, revision) of the Dones that those updates follow."""
        return {pair for one in self.primary_updates() for pair in zip(self.team, one.revisions, strict=False)}

    def sums(self) -> list[pb.StageSum]:
        """The workers' sums in those updates."""
        return [one for aggregate in self.primary_updates() for one in aggregate.sums]

    def agreed_stop(self, seats: SeatsSection) -> pb.Stop | None:
        """The reason to end the training that enough seats give. One honest seat knows that the job is closed or has
        diverged, so f + 1 are enough. But it may be the only one that reaches no worker, so that takes a quorum."""
        stops = [stop for _, stop in sorted(self.stops.items())]
        for one in stops:
            needed = seats.quorum if one.reason == pb.Stop.NO_WORKERS else assignment.enough_for_one_honest(seats.num)
            if sum(one.reason == other.reason for other in stops) >= needed:
                return one
        return None


def update_of(aggregate: pb.Aggregate) -> AggregateCommitment:
    """What a seat signed of an update. Raises ProtocolError."""
    return message_of(aggregate.signed, AggregateCommitment)


def to_stage_sum(entry: pb.StageSum) -> step_record.StageSum:
    """As the record takes it. Raises ProtocolError."""
    m = message_of(entry.signed, StageGradient)
    return step_record.StageSum(m.slot, m.session, m.count, m.accepted_set, m.gradient_hash, tuple(entry.microbatches))


def said_of(done: pb.Done) -> Said:
    """What a Done says for the cross-audits."""
    return Said(
        leaves=tuple(done.leaf_digests),
        secret_hash=done.secret_hash,
        last_secret=done.last_secret,
        audited=tuple((one.step, one.subject, one.outcome) for one in done.audited),
        faults=tuple(Fault(FaultKind(one.kind), one.seat, one.step, one.subject) for one in done.faults),
    )


def convictions_in(dones: Iterable[pb.Done], known: Container[bytes]) -> list[pb.Quarantine]:
    """One certificate for each convicted worker. Several drivers may have convicted it at once, and all seats must
    bring the same case. A seat may leave signatures out of a certificate, so those of all copies count.

    ``known``: commitments that the log has a certificate about. An old one, told again, must not displace a new one."""
    chosen: dict[tuple[int, int], pb.Quarantine] = {}
    new = (one for done in dones for one in done.quarantines if one.commitment_hash not in known)
    for one in sorted(new, key=_report_of):
        held = chosen.setdefault((one.slot, one.nonce), pb.Quarantine())
        if not held.signatures:
            held.CopyFrom(one)
        elif _report_of(held) == _report_of(one):
            held.signatures.extend(signature for signature in one.signatures if signature not in held.signatures)
    return list(chosen.values())


def _report_of(certificate: pb.Quarantine) -> tuple[bytes, bytes, int]:
    """The fields that the votes sign."""
    return certificate.commitment_hash, certificate.evidence_hash, certificate.deadline
