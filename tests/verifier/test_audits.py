"""Cross-audits in a whole mesh: honest seats, and seats that hide, wave through, shirk, lie about others."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from lab.liars.framing_seat import Grudge
from lab.liars.seats import SwappingSeat
from sentinel_market.check.verdict import VerdictKind
from sentinel_market.domain.cross_audit import LAG, MOST_MISSES, Draw, Fault, FaultKind, Outcome
from sentinel_market.domain.messages import SeatFault
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import ProtocolError
from sentinel_market.evidence import bundle_digest
from sentinel_market.evidence.recompute import FrameContent
from sentinel_market.evidence.update import KnownUpdate, read_update_bundle, replay_update
from sentinel_market.models.jobs import optimizer_config
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import to_wire
from sentinel_market.wire.tensors import tensor_hash
from tests.support.mesh import JOB_ID, Mesh, job_toml
from tests.support.outages import Outages
from tests.verifier.rig import prefers
from tests.verifier.table import Material, Table
from verifier.audits import work_proof
from verifier.seat import Seat
from verifier.work.answers import Answer, Held
from verifier.work.stage_gradient import read_frame

HOSTILE = 2
WORD = b"w" * 32


@pytest.fixture
def all_drawn(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every frame is cross-audited, so a short run finds a liar for sure."""
    monkeypatch.setattr("sentinel_market.domain.cross_audit.is_drawn", lambda *_: True)


def mesh(home: Path, *, attacks: dict[int, tuple[str, int]] | None = None, **options: object) -> Mesh:
    """2 stages x 3 replicas, 4 seats; 4 in 10 frames audited, a tenth of all frames cross-audited."""
    values: dict[str, object] = {"stages": 2, "layers": 2, "replicas": 3, "dim": 16, "seq_len": 8, "steps": 3}
    values |= {"microbatches": 4}
    values |= {"audit_ppm": 400_000, "warmup_audit_ppm": 400_000, "warmup_steps": 2, "seats": 4}
    return Mesh(job_toml(**{**values, **options}), home, attacks)  # type: ignore[arg-type]


def audits_in_time(seat: Seat) -> None:
    """It ends its audits before it works in the next step. Tiny steps would overtake them on a busy machine."""
    ready = seat.ready_for_step

    async def after_audits() -> None:
        await seat.audits.settled()
        await ready()

    seat.ready_for_step = after_audits  # type: ignore[method-assign]


def train(m: Mesh, change: Callable[[Seat], None] | None = None) -> list[BaseException | None]:
    """Run to the end; ``change`` is done to the hostile seat once it stands. What each seat ended with."""
    ends: list[BaseException | None] = []

    async def story() -> None:
        await m.start_seats()
        if change is not None:
            change(m.seats[HOSTILE])
        for seat in m.seats:
            audits_in_time(seat)
        for slot in range(m.spec.parallelism.num_slots):
            m.start_worker(slot)
        try:
            found = await asyncio.gather(*(seat.run() for seat in m.seats), return_exceptions=True)
            ends.extend(found)
        finally:
            await m.close()

    asyncio.run(story())
    return ends


def faults(m: Mesh, seat: int = 0) -> set[FaultKind]:
    ledger = m.seats[seat].audits.record
    accused = m.seats[HOSTILE].context.account
    assert all(fault.seat == accused for fault in ledger.faults), "nobody else is at fault"
    return {fault.kind for fault in ledger.faults}


def records(m: Mesh, seat: int) -> list[Any]:
    """What a seat published of all seats."""
    return [one for one in m.events[seat].seats if one["kind"] == "record"]


def outcomes(m: Mesh) -> set[object]:
    return {one["outcome"] for events in m.events for one in events.seats if one["kind"] == "cross-audit"}


@pytest.mark.usefixtures("all_drawn")
def test_honest_seats_agree_on_all_that_was_drawn_and_are_paid_for_it(tmp_path: Path) -> None:
    m = mesh(tmp_path, steps=2)
    assert train(m) == [None] * 4
    ledgers = [seat.audits.record for seat in m.seats]
    assert all(book.faults == {} and book.audited == ledgers[0].audited for book in ledgers)
    told = [one for events in m.events for one in events.seats if one["kind"] == "cross-audit"]
    assert outcomes(m) == {"AGREES"}
    assert sum(ledgers[0].audited.values()) == len(told) > 20
    assert {one["step"] for one in told} == set(range(2)), "the last steps too"
    assert m.escrow.closed
    published = records(m, 0)
    assert published == records(m, 1) == records(m, 2), "everybody publishes the same"
    first, last = published
    assert (first["step"], last["step"]) == (0, m.seats[0].consensus.state.final_step), (
        "once at the start, once at the end"
    )
    assert [seat["audits_done"] for seat in last["seats"]] == [
        ledgers[0].audited[seat.context.account] for seat in m.seats
    ]
    assert (
        sum(seat["audits_due"] for seat in last["seats"]) == sum(seat["drawn"] for seat in last["seats"]) == len(told)
    )
    assert all((seat["faults"], seat["voided"], seat["charged"]) == ([], 0, 0) for seat in last["seats"])


def test_a_driver_keeps_only_the_frames_that_may_still_be_asked_for(table: Table, frames: Material) -> None:
    material, leaves = table.seats[0].audits.material, {one.signed.digest: one for one in frames.right}
    drawn, other, _ = leaves
    material.keep(0, leaves)
    material.narrow(0, {drawn})
    material.narrow(LAG - 1, set())
    assert material.leaf(0, drawn) is leaves[drawn]
    with pytest.raises(ProtocolError, match="not held"):
        material.leaf(0, other)
    material.narrow(LAG, set())
    with pytest.raises(ProtocolError, match="not held"):
        material.leaf(0, drawn)


def test_a_seat_that_lists_the_frame_of_another_answers_for_it(table: Table) -> None:
    audits, (_, owner, auditor, liar) = table.seats[0].audits, table.accounts
    audits.record.step, audits.record.draws[0] = 1, (Draw(0, WORD, owner, liar), Draw(0, WORD, liar, auditor))
    assert asyncio.run(audits._verify(Fault(FaultKind.UNSERVED_FRAME, liar, 0, WORD), b""))


def hides(seat: Seat) -> None:
    def frame(query: pb.AuditQuery) -> pb.AuditAnswer:
        raise ProtocolError("held", "gone")

    seat.audits.material.frame = frame  # type: ignore[method-assign]


def shows_another(seat: Seat) -> None:
    """Signed and chained, but not what was drawn."""
    material, honest = seat.audits.material, seat.audits.material.frame

    def frame(query: pb.AuditQuery) -> pb.AuditAnswer:
        others = [digest for digest in material._frames[query.step] if digest != query.commitment]
        return honest(pb.AuditQuery(step=query.step, commitment=others[0], work=query.work))

    material.frame = frame  # type: ignore[method-assign]
    material.narrow = lambda step, drawn: None  # type: ignore[method-assign]


def shows_what_would_be_right(seat: Seat) -> None:
    """Not what the worker signed."""
    material, honest = seat.audits.material, seat.audits.material.frame

    def frame(query: pb.AuditQuery) -> pb.AuditAnswer:
        shown = honest(query)
        if shown.output:
            shown.output = shown.output[:-1] + bytes([shown.output[-1] ^ 1])
        return shown

    material.frame = frame  # type: ignore[method-assign]


def names_a_stranger(seat: Seat) -> None:
    """It says that the input came from somebody who never held the slot."""
    material, honest = seat.audits.material, seat.audits.material.frame

    def frame(query: pb.AuditQuery) -> pb.AuditAnswer:
        shown = honest(query)
        if shown.upstream:
            signed = read_frame(seat.context, shown.upstream)
            shown.upstream = to_wire(replace(signed, message=replace(signed.message, nonce=99)))
        return shown

    material.frame = frame  # type: ignore[method-assign]


@pytest.mark.parametrize(
    ("change", "steps"),
    [(hides, MOST_MISSES + 1), (shows_another, 2), (shows_what_would_be_right, 2), (names_a_stranger, 2)],
)
@pytest.mark.usefixtures("all_drawn")
def test_a_driver_that_does_not_show_what_it_accepted_loses_pay_and_then_its_work(
    tmp_path: Path, change: Callable[[Seat], None], steps: int
) -> None:
    m = mesh(tmp_path, steps=steps)
    assert train(m, change) == [None] * 4
    assert faults(m) == faults(m, 1) == {FaultKind.UNSERVED_FRAME}
    accused = m.seats[HOSTILE].context.account
    assert m.seats[0].consensus.state.away == ({HOSTILE} if steps >= MOST_MISSES else set())
    recorded = [one for one in m.events[0].seats if one["kind"] == "fault"]
    assert len(recorded) >= 3 and {one["seat"] for one in recorded} == {accused}
    last = records(m, 0)[-1]
    assert last == records(m, 1)[-1], "published before the run stops"
    lines = {line["account"]: line for line in last["seats"]}
    # A record that names two says them in any order; the published one has an order of its own.
    published = sorted((f["recorded"], f["step"], f["subject"]) for f in lines[accused]["faults"])
    assert published == sorted((one["recorded"], one["step"], one["subject"]) for one in recorded)
    assert 0 < lines[accused]["voided"] <= len(recorded)
    assert all(not line["faults"] for account, line in lines.items() if account != accused)


def waves_through(seat: Seat) -> None:
    """Accepts whatever its workers return."""
    driver = seat.driver

    async def judge(held: Held, answer: Answer, *, refused_twice: bool = False) -> Answer:
        driver._accept(answer, held)
        return answer

    driver._judge = judge  # type: ignore[method-assign]


def only_slot_1(m: Mesh, seat: Seat) -> None:
    """``seat`` waves through what the first holder of slot 1 returns, and prefers it; nobody else gives it work.
    The reviewers miss the lie, as they would a small one."""
    waves_through(seat)
    prefers(seat, 1)
    for other in (one for one in m.seats if one is not seat):
        other.reviewer._judge = lambda *_: asyncio.sleep(0)  # type: ignore[method-assign,assignment]
        usable = other.driver.choice.usable
        other.driver.choice.usable = lambda one, usable=usable: (  # type: ignore[method-assign,misc]
            (one.slot.slot, one.slot.nonce) != (1, 1) and usable(one)
        )


@pytest.mark.usefixtures("all_drawn")
def test_a_wrong_frame_that_its_driver_waved_through_becomes_a_case(tmp_path: Path) -> None:
    """Worker 1 cheats, and only the hostile driver gives it work: nobody honest sees it before the audit."""
    m = mesh(tmp_path, attacks={1: ("sign_flip", 1)}, steps=5)

    assert train(m, lambda seat: only_slot_1(m, seat)) == [None] * 4
    assert "WRONG" in outcomes(m)
    assert m.court.reports == [(1, 4)]
    seat, cheat = m.seats[0], m.holders[1].account
    before = [
        seat.consensus.state.payroll.keep(cheat, step) for step in range(1, seat.accusations.quarantined[1, 1].step)
    ]
    assert 0 < m.court.keeps[1] < before[-1] and m.court.keeps[1] in before, "it keeps its pay before the offence"
    assert not m.seats[0].audits.record.faults, "a driver may be fooled: a wrong frame alone is no fault of it"


@pytest.mark.usefixtures("all_drawn")
def test_who_has_left_its_slot_answers_for_what_it_did_there_and_its_successor_does_not(tmp_path: Path) -> None:
    """The same, and the cheat is gone before the audit: another worker has its slot."""
    m = mesh(tmp_path, attacks={1: ("sign_flip", 1)}, steps=5, audit_ppm=1_000_000)
    cheated: list[int] = []

    def change(seat: Seat) -> None:
        only_slot_1(m, seat)
        ready = seat.ready_for_step

        async def after_handing_over() -> None:
            if seat.step == 2 and not cheated:
                cheated.append(seat.consensus.state.payroll.keep(m.holders[1].account, 1))
                m.workers[1].stop("it has what it wanted")
                m.attacks = {}
                m.hand_over(1)
                for one in m.seats:
                    one.holders._refreshed = 0.0
                    await one.holders.refresh()
                m.start_worker(1)
                while not all(
                    (new := s.worker_server.sessions.get(1)) and new.slot.nonce == 2 and new.ready for s in m.seats
                ):
                    await asyncio.sleep(0.01)
            await ready()

        seat.ready_for_step = after_handing_over  # type: ignore[method-assign]

    assert train(m, change) == [None] * 4
    assert cheated[0] > 0
    assert m.court.reports == [(1, 4)]
    assert {(case.slot, case.nonce, case.state) for case in m.court.cases.values()} == {(1, 1, "executed")}
    assert m.court.keeps == {1: cheated[0]}
    assert not any(seat.accusations.barred(1) for seat in m.seats), "all seats give its successor work"
    assert m.escrow.posted[-1].amounts[m.holders[1].account] > 0 and m.worker_errors == {}


def test_a_primary_cannot_go_on_paying_a_friend_that_has_left_its_slot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The friend's stake is free by then, so nothing answers for its work. The hostile seat is primary of stage 2."""
    monkeypatch.setattr("verifier.slot_holders.LEFT_SECONDS", -1.0)
    m, slot = mesh(tmp_path, stages=3, layers=3, replicas=2, audit_ppm=1, warmup_audit_ppm=1), 5
    friend = m.holders[slot]

    def change(seat: Seat) -> None:
        prefers(seat, slot)
        seat.holders.read_slots = dict
        ready = seat.ready_for_step

        async def after_leaving() -> None:
            if seat.step == 1 and m.holders[slot] == friend:
                m.hand_over(slot)
                for other in (one for one in m.seats if one is not seat):
                    other.context.slots[slot], other.context.former[slot, friend.nonce] = m.holders[slot], friend
                    other.accusations.distrusted[slot, m.holders[slot].nonce] = b""
                    other.worker_server.sessions.pop(slot)
            await ready()

        seat.ready_for_step = after_leaving  # type: ignore[method-assign]

    assert train(m, change) == [None] * 4
    payroll = m.seats[0].consensus.state.payroll
    assert 0 < payroll.keep(friend.account, 2) == payroll.keep(friend.account, 3), "nothing for step 2"


class Nobody(dict[Any, Any]):
    """Whom a seat distrusts that does not believe its own accusations."""

    def __setitem__(self, key: Any, value: Any) -> None:
        pass


def shirks(seat: Seat) -> None:
    """Signs a proof of zeros, and so accuses everybody. It goes on with the workers that it accuses: it would have
    none left, and stop, before anybody else stops it."""
    auditor, seat.accusations.distrusted = seat.audits.auditor, Nobody()

    async def recompute(bundle: Any, *, precise: bool = False) -> FrameContent:
        shape = seat.context.shapes.activation
        return FrameContent(torch.zeros(shape), torch.zeros(64))

    auditor._recompute = recompute  # type: ignore[method-assign]


@pytest.mark.usefixtures("all_drawn")
def test_an_auditor_that_does_not_recompute_is_found_by_the_driver(tmp_path: Path) -> None:
    m = mesh(tmp_path, steps=2)
    assert train(m, shirks) == [None] * 4
    assert faults(m) == faults(m, 1) == {FaultKind.LAZY_AUDIT, FaultKind.FALSE_ALARM}
    assert not m.court.reports, "what it calls wrong convicts nobody"


@pytest.fixture
def lies_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lab.liars.false_update.ONSET", 1)


@pytest.mark.usefixtures("lies_at_once")
def test_a_primary_that_steps_from_other_gradients_loses_its_seat_at_once(tmp_path: Path) -> None:
    m = mesh(tmp_path, stages=3, layers=3, replicas=2)
    m.seat_types[HOSTILE] = SwappingSeat
    ends = train(m)
    assert faults(m) == {FaultKind.WRONG_UPDATE}
    assert "WRONG_UPDATE in step" in str(ends.pop(HOSTILE)) and ends == [None] * 3
    # The others have reported it with their three votes, and stayed until the case was over.
    assert m.court.of_seats and set(m.court.of_seats) == {(ViolationKind.BAD_AGGREGATE, HOSTILE)}
    assert {(case.state, *sorted(case.voted)) for case in m.court.cases.values()} == {("executed", 0, 1, 3)}
    accused, first = m.seats[HOSTILE].context, m.seats[0].context
    for index in (0, 1):
        bundles = [one.parent for one in (tmp_path / f"seat-{index}" / "evidence").glob("*/manifest.json")]
        assert bundles, f"seat {index} keeps its evidence"
        for directory in bundles:
            known = KnownUpdate(
                domain=first.domain,
                signer=accused.hot_keys[accused.account],
                job=(first.config, 3, "mean", optimizer_config(m.spec)),
            )
            result = replay_update(read_update_bundle(directory), bundle_digest(directory), known)
            assert result.admissible and result.verdict.kind is VerdictKind.VIOLATION, result.lines()


@pytest.mark.usefixtures("lies_at_once")
def test_a_wrong_update_goes_to_the_arbitrators_where_the_others_are_no_quorum(tmp_path: Path) -> None:
    m = Outages(tmp_path, seats=3, replicas=1, dim=16, seq_len=8)
    m.seat_types[HOSTILE] = SwappingSeat

    async def story() -> None:
        await asyncio.gather(m.runs[0], m.runs[1])
        await m.kill(HOSTILE)

    m.play(story)
    assert all(f"no quorum without the seats that have lied ({HOSTILE})" in m.errors[seat] for seat in (0, 1))
    assert m.court.of_seats == []
    assert m.court.complaints == [(ViolationKind.BAD_AGGREGATE, HOSTILE)] * 2, "each of the two others, once"


@pytest.mark.usefixtures("all_drawn")
def test_a_lazy_cosigner_is_named_in_the_records_and_the_cheat_is_convicted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Seat 1 audits what seat 0 has waved through, and accuses."""
    monkeypatch.setattr("sentinel_market.domain.cross_audit.auditor_of", lambda _seed, _subject, others: others[0])
    m = mesh(tmp_path, attacks={1: ("sign_flip", 1)}, steps=5)
    m.grudges = {HOSTILE: Grudge(attack="vouch", slot=1)}
    assert train(m, lambda _: only_slot_1(m, m.seats[0])) == [None] * 4
    assert faults(m) == {FaultKind.RUBBER_STAMP}
    assert m.court.reports == [(1, 4)]


def reveals_another_secret(seat: Seat) -> None:
    honest = seat.audits.add_findings

    def add_findings(step: int, done: pb.Done) -> None:
        honest(step, done)
        if step == 1:
            done.last_secret = WORD

    seat.audits.add_findings = add_findings  # type: ignore[method-assign]


def test_a_seat_that_keeps_its_secret_is_not_paid_for_the_step(tmp_path: Path) -> None:
    m = mesh(tmp_path, steps=2, policy="screen+confirm")
    assert train(m, reveals_another_secret) == [None] * 4
    assert faults(m) == {FaultKind.UNREVEALED}
    paid, price = m.escrow.posted[-1].amounts, m.spec.market.relay_price
    assert [paid[seat.context.account] for seat in m.seats] == [2 * price, 2 * price, price, 2 * price]


@pytest.mark.usefixtures("all_drawn")
def test_one_seat_alone_convicts_nobody_of_a_fault(tmp_path: Path) -> None:
    """It claims of everything it audits that it was not served."""
    m = mesh(tmp_path, steps=2)

    def change(seat: Seat) -> None:
        honest = seat.audits.auditor.look

        async def look(draw: Any) -> Any:
            found = await honest(draw)
            return type(found)(Outcome.UNSERVED, "so it says")

        seat.audits.auditor.look = look  # type: ignore[method-assign]

    assert train(m, change) == [None] * 4
    assert not m.seats[0].audits.record.faults
    claims = [one for one in m.events[0].seats if one["kind"] == "claim"]
    assert claims and {one["claimant"] for one in claims} == {m.seats[HOSTILE].context.account}


def test_an_audit_that_comes_too_late_charges_nobody(tmp_path: Path) -> None:
    """On a busy machine an auditor can be steps behind; the accused has dropped by then what it is asked for."""
    m = mesh(tmp_path)
    late, accused = m.seat(0), m.seat(1).context.account

    async def insist(*_: object) -> pb.SeatMessage:
        late.weights.hashes.clear()
        raise ProtocolError("held", "gone")

    late.peers.insist = insist  # type: ignore[assignment]
    found = asyncio.run(late.audits.auditor.look(Draw(0, WORD, accused, late.context.account)))
    assert found.outcome is Outcome.UNCLEAR


# ---- claims and certificates, one seat


def claim(by: Seat, fault: Fault, **changes: object) -> pb.FaultClaim:
    message = pb.Fault(kind=int(fault.kind), seat=fault.seat, step=fault.step, subject=fault.subject)
    signed = SeatFault(JOB_ID, int(fault.kind), fault.seat, fault.step, fault.subject)
    message.signatures.add(verifier=by.context.account, signature=by.context.sign(signed).signature)
    for name, value in changes.items():
        setattr(message, name, value)
    return pb.FaultClaim(fault=message)


def test_claims_that_nobody_could_mean_are_refused(tmp_path: Path) -> None:
    m = mesh(tmp_path)
    hearer, other, third = (m.seat(index) for index in range(3))
    fault = Fault(FaultKind.UNSERVED_FRAME, third.context.account, 0, WORD)

    async def story() -> None:
        hear = hearer.audits.faults.hear
        hear(other.context.account, claim(other, fault), 0)
        for wrong in (
            claim(other, fault, kind=99),
            claim(other, fault, seat="0x" + "00" * 20),
            claim(other, fault, subject=b"short"),
            claim(other, fault, step=50),
            claim(other, fault, step=1),
            claim(third, fault),
        ):
            with pytest.raises(ProtocolError):
                hear(other.context.account, wrong, 0)
        own = Fault(FaultKind.UNSERVED_FRAME, other.context.account, 0, WORD)
        with pytest.raises(ProtocolError, match="its own fault"):
            hear(other.context.account, claim(other, own), 0)
        assert hearer.audits.faults.certified([]) == []
        hearer.audits.cancel()

    asyncio.run(story())


def test_a_certificate_takes_q_seats_and_not_the_accused(tmp_path: Path) -> None:
    m = mesh(tmp_path)
    seats = [m.seat(index) for index in range(4)]
    fault = Fault(FaultKind.UNSERVED_FRAME, seats[2].context.account, 0, WORD)

    def certificate(*signers: int) -> pb.Fault:
        found = claim(seats[signers[0]], fault).fault
        for index in signers[1:]:
            found.signatures.append(claim(seats[index], fault).fault.signatures[0])
        return found

    check = seats[0].audits.faults.check
    assert check(certificate(0, 1, 3)) == fault
    for signers in ((0, 1), (0, 1, 1), (0, 1, 2)):
        with pytest.raises(ProtocolError):
            check(certificate(*signers))


def test_a_proof_of_work_is_of_one_frame_and_one_auditor() -> None:
    output = torch.randn(3, 128, 7)
    claims = FrameContent(output, None)
    proofs = [
        work_proof.proof_of(claims, "0x" + "aa" * 20, WORD),
        work_proof.proof_of(claims, "0x" + "bb" * 20, WORD),
        work_proof.proof_of(claims, "0x" + "aa" * 20, b"v" * 32),
        work_proof.proof_of(FrameContent(output * 1.01, None), "0x" + "aa" * 20, WORD),
    ]
    assert len({tensor_hash(proof) for proof in proofs}) == 4
    assert proofs[0].shape == (64,)
    assert (
        work_proof.proof_of(FrameContent(None, torch.arange(64.0)), "0x" + "aa" * 20, WORD)
        .abs()
        .equal(torch.arange(64.0))
    )
