"""Seats against a hostile seat: what it cannot sign for, replays or makes up is refused by name and changes nothing."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import blake3
import grpc.aio
import pytest

from sentinel_market.chain.signing import sign
from sentinel_market.domain.messages import (
    SeatEnvelope,
    ViolationReport,
)
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.parts import CHANNEL_OPTIONS, TELL, Assembler, split
from sentinel_market.wire.signed import to_wire
from tests.support.mesh import CONTRACTS, JOB_ID, key
from tests.support.signed import changed
from tests.support.signed import unsigned as unsigned_bytes
from tests.verifier.first_step import FirstStep
from tests.verifier.rig import DOMAIN, small_mesh
from verifier.agreement.entry_pool import sign_entry
from verifier.agreement.round_state import RoundState
from verifier.cases.cosigner import BAD_COMPUTE
from verifier.links.message_sizes import number_of
from verifier.links.worker_server import listen
from verifier.round import Round
from verifier.seat import Seat

WORD = bytes(range(32))


def test_a_seat_has_compiled_its_check_before_anybody_can_ask_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seat, order = small_mesh(tmp_path).seat(0), list[str]()

    async def serve(server: str, port: int) -> None:
        order.append(f"{server} serves on {port}")

    monkeypatch.setattr("verifier.seat.warm", lambda: order.append("compiled"))
    monkeypatch.setattr("verifier.work.weight_excerpt.warm", lambda: order.append("compiled, too"))
    monkeypatch.setattr(seat.files, "add_to", lambda _server: None)
    monkeypatch.setattr(seat.worker_server, "start", serve)
    asyncio.run(seat.start("it", 7))
    assert order == ["compiled", "compiled, too", "it serves on 7"]


async def stream(parts: Iterable[pb.Part]) -> AsyncIterator[pb.Part]:
    for part in parts:
        yield part


class Council:
    """Three seats at step 0; seat 1 is the hostile one, seat 0 hears it."""

    def __init__(self, home: Path) -> None:
        self.mesh = small_mesh(home)
        self.seats = [self.mesh.seat(index) for index in range(3)]
        self.hearer, self.hostile, self.third = self.seats
        self._sequence = time.time_ns()

    def envelope(self, message: pb.SeatMessage | bytes, by: Seat | None = None, **changes: object) -> bytes:
        """What announces ``message``, signed; ``key`` signs instead of the seat's own."""
        seat = by or self.hostile
        self._sequence += 1
        body = message if isinstance(message, bytes) else message.SerializeToString()
        values = {
            "job_id": JOB_ID,
            "sender": seat.context.account,
            "recipient": self.hearer.context.account,
            "boot": self.hearer.peer_server.boot,
            "sequence": self._sequence,
            "kind": number_of(message) if isinstance(message, pb.SeatMessage) else 1,
            "size": len(body),
            "body_hash": blake3.blake3(body).digest(),
            **{k: v for k, v in changes.items() if k != "key"},
        }
        return to_wire(sign(changes.get("key", seat.context.key), DOMAIN, SeatEnvelope(**values)))  # type: ignore[arg-type]

    async def give(self, *messages: pb.SeatMessage | bytes) -> pb.SeatMessage:
        """A stream of these at the hearer's server. Raises ProtocolError with the code of an Error answer."""
        data = [m if isinstance(m, bytes) else m.SerializeToString() for m in messages]
        answer = await self.hearer.peer_server.hear(stream(part for one in data for part in split(one)), lambda _: None)
        if answer.WhichOneof("kind") == "error":
            raise ProtocolError(answer.error.code, answer.error.message)
        return answer

    async def tell(self, message: pb.SeatMessage, sender: Seat | None = None) -> pb.SeatMessage:
        return await self.give(self.envelope(message, sender), message)

    async def refused(self, message: pb.SeatMessage, sender: Seat | None = None) -> str:
        with pytest.raises(ProtocolError) as caught:
            await self.tell(message, sender)
        return caught.value.code

    def entry(self, body: pb.EntryBody, by: Seat | None = None, index: int = 0) -> pb.SeatMessage:
        wire = sign_entry((by or self.hostile).context, 0, 0, index, body).wire
        return pb.SeatMessage(sync=pb.Sync(entries=[wire]))

    def look(self) -> RoundState:
        """Round 0, with all that the hearer has heard."""
        round_ = Round(self.hearer, 0)
        self.hearer.accusations.begin(round_.state)
        round_.look()
        return round_.state

    def certificate(self, signers: list[Seat], **changes: object) -> pb.Quarantine:
        found = pb.Quarantine(
            step=0, slot=4, nonce=1, keep="0", commitment_hash=WORD, evidence_hash=WORD, deadline=2**40
        )
        case = self.mesh.court.case_id(JOB_ID, 4, 1, BAD_COMPUTE, WORD)
        for seat in signers:
            report = ViolationReport(case, seat.context.account, 0, WORD, 2**40)
            signature = seat.context.sign(report).signature
            found.signatures.add(verifier=seat.context.account, signature=signature)
        for name, value in changes.items():
            setattr(found, name, value)
        return found


def council(tmp_path: Path, story: Callable[[Council], Coroutine[None, None, None]]) -> None:
    asyncio.run(story(Council(tmp_path)))


PING = pb.SeatMessage(sync=pb.Sync())


# ---- envelopes


def test_an_honest_envelope_is_answered(tmp_path: Path) -> None:
    async def story(c: Council) -> None:
        assert (await c.tell(PING)).WhichOneof("kind") == "sync"
        assert (await c.tell(PING, c.third)).WhichOneof("kind") == "sync"

    council(tmp_path, story)


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"job_id": 2}, "job"),
        ({"recipient": "seat 2"}, "recipient"),
        ({"sender": "me"}, "seat"),
        ({"sender": "0x" + "44" * 20}, "seat"),
        ({"sender": "seat 2"}, "signature"),
        ({"key": key("a stranger")}, "signature"),
        ({"boot": bytes(32)}, "boot"),
        ({"boot": bytes(range(32))}, "boot"),
        ({"kind": 0}, "message"),
        ({"kind": 999}, "message"),
        ({"kind": 9}, "message"),
        ({"size": 1}, "size"),
        ({"size": 4}, "size"),
        ({"size": 2**64 - 1}, "size"),
        ({"body_hash": bytes(32)}, "message"),
    ],
    ids=[
        "job",
        "recipient",
        "own name",
        "stranger",
        "other seat",
        "key",
        "unmet",
        "other boot",
        "no kind",
        "unknown kind",
        "other kind",
        "less",
        "more",
        "endless",
        "other message",
    ],
)
def test_a_false_envelope_is_refused_by_name(tmp_path: Path, changes: dict[str, object], code: str) -> None:
    async def story(c: Council) -> None:
        names = {"seat 2": c.third.context.account, "me": c.hearer.context.account}
        found: dict[str, Any] = {k: names.get(v, v) if isinstance(v, str) else v for k, v in changes.items()}
        envelope = c.envelope(PING, **found)
        with pytest.raises(ProtocolError) as caught:
            await c.give(envelope, PING)
        assert caught.value.code == code

    council(tmp_path, story)


def test_an_envelope_that_was_changed_on_its_way_is_refused(tmp_path: Path) -> None:
    async def story(c: Council) -> None:
        for field, value in (
            ("boot", bytes(32)),
            ("sequence", 2**63),
            ("kind", 2),
            ("size", 1),
            ("body_hash", bytes(32)),
        ):
            with pytest.raises(ProtocolError, match="signature"):
                await c.give(changed(c.envelope(PING), SeatEnvelope, **{field: value}), PING)
        with pytest.raises(ProtocolError, match="signature"):
            await c.give(unsigned_bytes(c.envelope(PING)), PING)
        with pytest.raises(ProtocolError, match="another message"):
            await c.give(c.envelope(pb.SeatMessage(sync=pb.Sync(step=6))), pb.SeatMessage(sync=pb.Sync(step=7)))

    council(tmp_path, story)


def test_an_envelope_counts_once_and_late_ones_of_others_still_arrive(tmp_path: Path) -> None:
    async def story(c: Council) -> None:
        first, second = c.envelope(PING), c.envelope(PING)
        await c.give(second, PING)
        await c.give(first, PING)
        for envelope in (first, second):
            with pytest.raises(ProtocolError, match="replay"):
                await c.give(envelope, PING)

    council(tmp_path, story)


def test_flooding_does_not_make_a_seat_forget_what_it_heard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("verifier.links.peer_server.REMEMBERED", 4)

    async def story(c: Council) -> None:
        heard = [c.envelope(PING, c.third) for _ in range(3)]
        late = c.envelope(PING, c.third)
        for envelope in heard:
            await c.give(envelope, PING)
        flood = [c.envelope(PING) for _ in range(20)]
        for envelope in flood:
            await c.give(envelope, PING)
        await c.give(late, PING)
        for envelope in (*heard, *flood):
            with pytest.raises(ProtocolError, match="replay"):
                await c.give(envelope, PING)
        await c.tell(PING, c.third)

    council(tmp_path, story)


def test_whatever_comes_to_the_server_is_answered_by_an_error_and_the_seat_lives(tmp_path: Path) -> None:
    async def story(c: Council) -> None:
        server, port = listen("127.0.0.1", 0)
        await c.hearer.start(server, port)
        nobody = c.certificate([c.hearer, c.hostile, c.third])
        nobody.signatures[0].verifier = "nobody"
        said: list[pb.SeatMessage | bytes] = [
            b"\xff\xff\xff",
            b"",
            pb.SeatMessage(sync=pb.Sync(entries=[pb.Entry(signed=b"short")])),
            c.entry(pb.EntryBody(quarantine=nobody)),
            pb.SeatMessage(accuse=pb.Accuse(slot=2**32 - 1)),
            pb.SeatMessage(tensor_query=pb.TensorQuery(table_of_stage=77)),
            pb.SeatMessage(cosignature=pb.Cosignature()),
            pb.SeatMessage(error=pb.Error(code="x")),
        ]
        streams: list[list[pb.Part]] = [[], [pb.Part(data=b"\xff\xff\xff")], [pb.Part()], [pb.Part(more=True)]]
        for one in said:
            body = one if isinstance(one, bytes) else one.SerializeToString()
            streams.append([pb.Part(data=c.envelope(one)), pb.Part(data=body)])
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=CHANNEL_OPTIONS) as channel:
            for parts in streams:
                call = channel.stream_stream(
                    TELL, request_serializer=pb.Part.SerializeToString, response_deserializer=pb.Part.FromString
                )(iter(parts), timeout=30)
                answers = [Assembler(1 << 20).feed(part) async for part in call]
                assert len(answers) == 1
                assert answers[0] is not None
                answer = pb.SeatMessage.FromString(answers[0])
                assert answer.WhichOneof("kind") == "error"
            assert (await c.tell(PING)).WhichOneof("kind") == "sync"
        await c.hearer.worker_server.stop()

    council(tmp_path, story)


# ---- the step


def test_a_round_takes_only_the_first_done_and_the_updates_of_keepers(tmp_path: Path) -> None:
    step = FirstStep(tmp_path)
    round_, done, other = Round(step.seats[0], 0), step.done(1), step.done(1)
    other.loss_sum_e6 = 7
    for entry in (
        step.entry(1, done=done),
        step.entry(1, done=other),
        step.entry(2, done=step.done(2, (0, 1, 2))),
        step.entry(3, round_=1, done=step.done(3)),
        *(step.entry(seat, update=step.update(1, seat)) for seat in (1, 2, 3)),
    ):
        round_.consensus.pool.add(entry)

    async def look() -> None:
        round_.look()

    asyncio.run(look())
    assert round_.state.newest_dones() == {1: done}
    assert round_.state.updates.keys() == {(1, 1), (1, 3)}


def test_only_the_primary_of_a_stage_drops_its_sums(tmp_path: Path) -> None:
    """Stage 0 belongs to seat 0, stage 1 to seat 1."""

    async def story(c: Council) -> None:
        for slot, seat in ((0, c.hostile), (3, c.third), (4, c.hostile)):
            await c.tell(c.entry(pb.EntryBody(exclude=pb.SlotSession(slot=slot, session=9)), seat, slot))
        assert c.look().excluded.keys() == {(4, 9)}

    council(tmp_path, story)


def test_a_seat_that_is_a_step_ahead_is_told_to_ask_again(tmp_path: Path) -> None:
    async def story(c: Council) -> None:
        for step in (1, 2):
            claim = pb.FaultClaim(fault=pb.Fault(step=step))
            for message in (pb.SeatMessage(accuse=pb.Accuse(step=step)), pb.SeatMessage(fault_claim=claim)):
                assert (await c.refused(message) == "busy") == (step == 1)

    council(tmp_path, story)


# ---- quarantines


def test_a_certificate_of_a_quorum_quarantines(tmp_path: Path) -> None:
    async def story(c: Council) -> None:
        await c.tell(c.entry(pb.EntryBody(quarantine=c.certificate(c.seats))))
        assert c.look().quarantined_slots == {4}
        assert set(c.hearer.accusations.quarantined) == {(4, 1)}
        assert c.hearer.accusations.barred(4)
        assert not c.hearer.accusations.barred(5)

    council(tmp_path, story)


def doubled(c: Council) -> pb.Quarantine:
    found = c.certificate([c.hearer, c.hostile])
    found.signatures.append(found.signatures[0])
    return found


def foreign(c: Council) -> pb.Quarantine:
    found = c.certificate([c.hearer, c.hostile])
    stranger = key("a stranger")
    case = c.mesh.court.case_id(JOB_ID, 4, 1, BAD_COMPUTE, WORD)
    report = ViolationReport(case, stranger.address, 0, WORD, 2**40)
    court = replace(DOMAIN, name="ViolationCourt", verifying_contract=CONTRACTS["ViolationCourt"])
    found.signatures.add(verifier=stranger.address, signature=sign(stranger, court, report).signature)
    return found


def borrowed(c: Council) -> pb.Quarantine:
    found = c.certificate([c.hearer, c.hostile])
    found.signatures.add(verifier=c.third.context.account, signature=found.signatures[0].signature)
    return found


@pytest.mark.parametrize(
    "make",
    [
        lambda c: c.certificate([]),
        lambda c: c.certificate([c.hearer, c.hostile]),
        doubled,
        foreign,
        borrowed,
        lambda c: c.certificate([c.hearer, c.hostile, c.third], slot=4, nonce=2),
        lambda c: c.certificate(c.seats, slot=5),
        lambda c: c.certificate([c.hearer, c.hostile, c.third], commitment_hash=bytes(32)),
        lambda c: c.certificate([c.hearer, c.hostile, c.third], evidence_hash=bytes(32)),
        lambda c: c.certificate([c.hearer, c.hostile, c.third], deadline=5),
        lambda c: c.certificate(c.seats, reason="x" * 100_000),
    ],
    ids=[
        "none",
        "one",
        "one twice",
        "foreign",
        "borrowed",
        "nonce",
        "slot",
        "commitment",
        "evidence",
        "deadline",
        "size",
    ],
)
def test_what_is_no_certificate_quarantines_nobody(tmp_path: Path, make: Callable[[Council], pb.Quarantine]) -> None:
    async def story(c: Council) -> None:
        await c.refused(c.entry(pb.EntryBody(quarantine=make(c))))
        done = pb.Done(team=range(3), secret_hash=WORD, last_secret=WORD)
        await c.tell(c.entry(pb.EntryBody(done=done)))
        done.quarantines.append(make(c))
        await c.refused(c.entry(pb.EntryBody(done=done), index=1))
        assert not c.look().quarantines and not c.hearer.accusations.quarantined

    council(tmp_path, story)


def test_an_old_certificate_cannot_be_used_again_in_a_later_step(tmp_path: Path) -> None:
    """The step of a certificate is under no signature: replayed, it would bar whoever holds the slot by then."""

    async def story(c: Council) -> None:
        certificate = c.certificate([c.hearer, c.hostile, c.third])
        c.hearer.accusations.prosecute([certificate])
        certificate.step = 2
        await c.tell(c.entry(pb.EntryBody(quarantine=certificate)))
        state = c.look()
        assert not state.quarantines and not state.quarantined_slots

    council(tmp_path, story)
