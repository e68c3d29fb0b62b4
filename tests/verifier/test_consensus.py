"""One seat's votes and its log: against false proposals, false lines of a log, restarts and a bad disk."""

from __future__ import annotations

import asyncio
import errno
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.agreement.entries import Entry
from sentinel_market.agreement.rounds import NIL, NO_ROUND
from sentinel_market.agreement.state import apply, block_hash
from sentinel_market.domain.messages import ViolationReport
from sentinel_market.errors import Fatal, ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.records import signed_record
from sentinel_market.wire.signed import to_wire
from tests.verifier.first_step import WORD, FirstStep
from tests.verifier.rig import small_mesh
from verifier.agreement.consensus import ROUNDS_AHEAD, Consensus, NoHonestQuorum
from verifier.agreement.entry_pool import limits_of
from verifier.cases.prosecution import accused_worker


def hear(consensus: Consensus, *entries: Entry) -> dict[str, bytes]:
    """What the seat says to these entries, by kind."""
    sent: list[pb.Entry] = []
    consensus.send = sent.append

    async def story() -> None:
        for entry in entries:
            consensus.receive(entry.wire)
        consensus.advance()
        await consensus._validations.ended()
        if found := consensus.advance():
            consensus.commit(*found)

    asyncio.run(story())
    return {one.kind: getattr(one.body, one.kind) for one in map(Entry.of, sent)}


def proposal(step: FirstStep, block: pb.Block, round_: int = 0) -> Entry:
    return step.entry(round_, round_, proposal=pb.Proposal(block=block.SerializeToString(), valid_round=NO_ROUND))


def value_of(block: pb.Block) -> bytes:
    return block_hash(block.SerializeToString())


def decided(step: FirstStep, /, signers: tuple[int, ...] = (0, 1, 2), **changes: Any) -> pb.Decided:
    after = apply(step.state, step.block().SerializeToString())
    assert after.record is not None
    signed = [to_wire(step.seats[seat].context.sign(replace(after.record, **changes))) for seat in signers]
    return pb.Decided(proposal=proposal(step, step.block()).wire, record=signed_record(signed, after.body, after.pay))


def catch_up(consensus: Consensus, line: pb.Decided) -> None:
    consensus.receive_decided(0, line)
    hear(consensus)


# ---- votes


def test_a_record_is_signed_only_after_two_quorums(step: FirstStep, consensus: Consensus) -> None:
    value, line = value_of(step.block()), decided(step, (0, 1, 3))
    assert hear(consensus, proposal(step, step.block()), step.entry(0, prevote=value)) == {"prevote": value}
    assert hear(consensus, step.entry(1, prevote=value), step.entry(0, precommit=value)) == {"precommit": value}
    assert hear(consensus, step.entry(1, precommit=value)) == {"record": line.record.signed[2]}
    false = decided(step, total=1).record.signed[2]
    hear(consensus, step.entry(0, record=line.record.signed[0]), step.entry(2, record=false))
    assert consensus.state.step == 0
    hear(consensus, step.entry(1, record=line.record.signed[1]))
    assert list(consensus.log.decided()) == [line]


FALSE_BLOCKS: dict[str, Callable[[FirstStep, pb.Block], object]] = {
    "forged entry": lambda s, b: setattr(b.entries[1], "signed", s.entry(0, done=s.done(1)).wire.signed),
    "invalid entry": lambda s, b: b.entries.append(s.entry(0, team=pb.Team()).wire),
    "other step": lambda s, b: b.entries[1].CopyFrom(s.entry(1, step=1, done=s.done(1)).wire),
    "other round": lambda s, b: b.entries[1].CopyFrom(s.entry(1, 1, done=s.done(1)).wire),
    "later round": lambda s, b: b.CopyFrom(s.block(1, (0, 1, 2))),
    "other payee": lambda _, b: b.accounts.append(b.accounts.pop(0)),
}


@pytest.mark.parametrize("name", FALSE_BLOCKS)
def test_a_false_block_gets_a_vote_for_none(step: FirstStep, consensus: Consensus, name: str) -> None:
    block = step.block()
    FALSE_BLOCKS[name](step, block)
    assert hear(consensus, proposal(step, block)) == {"prevote": NIL}


def test_only_the_proposer_can_spoil_a_round_with_garbage(step: FirstStep, consensus: Consensus) -> None:
    assert not hear(consensus, step.entry(1, proposal=pb.Proposal(block=b"\xff")))
    assert hear(consensus, step.entry(0, proposal=pb.Proposal(block=b"\xff"))) == {"prevote": NIL}


def test_entries_of_far_steps_and_rounds_are_not_kept(step: FirstStep, consensus: Consensus) -> None:
    near = step.entry(1, ROUNDS_AHEAD, step=1, prevote=NIL)
    hear(consensus, near, step.entry(1, ROUNDS_AHEAD + 1, prevote=NIL), step.entry(1, step=2, prevote=NIL))
    assert [one for pool in consensus._pools.values() for one in pool.entries] == [near]


# ---- what a seat repeats of a liar


def test_unknown_fields_in_a_certificate_are_not_repeated(step: FirstStep, consensus: Consensus) -> None:
    """Groups in groups, as deep as protobuf reads. In a Done they would lie one level deeper."""
    certificate = pb.Quarantine(keep="0", commitment_hash=WORD, evidence_hash=WORD)
    case_id = step.mesh.court.case_id(*accused_worker(step.context.job_id, certificate))
    for c in (seat.context for seat in step.seats):
        vote = c.sign(ViolationReport(case_id, c.account, 0, WORD, 0))
        certificate.signatures.add(verifier=c.account, signature=vote.signature)
    nested = pb.Quarantine.FromString(certificate.SerializeToString() + b"\x7b" * 99 + b"\x7c" * 99)
    hear(consensus, step.entry(1, quarantine=nested))
    done = step.done(3)
    done.quarantines.append(consensus.pool.entries[0].body.quarantine)
    consensus.say(0, pb.EntryBody(done=done))
    assert list(consensus.pool.entries[1].body.done.quarantines) == [certificate]


def test_a_block_gets_votes_only_if_it_can_be_proposed_again(step: FirstStep, consensus: Consensus) -> None:
    """The liar leaves out the valid round and fills the room. An honest proposer would need two bytes more."""
    block, most = step.block(1, (0, 1, 2)).SerializeToString(), limits_of(step.context, "proposal")[1]
    block += pb.SignedRecord(checkpoint=bytes(most - len(block) - 15)).SerializeToString()  # unknown in a block
    largest = step.entry(1, 1, proposal=pb.Proposal(block=block))
    assert len(largest.wire.body) == most
    with pytest.raises(ProtocolError, match="too large"):
        consensus.receive(largest.wire)


def test_a_seat_says_nothing_that_the_others_would_refuse(step: FirstStep, consensus: Consensus) -> None:
    """It would serve that entry for the rest of the step, and they would take it for dead for as long."""
    done, sent = step.done(3), list[pb.Entry]()
    done.sets.extend([done.sets[0]] * 2)
    consensus.send = sent.append
    consensus.say(0, pb.EntryBody(done=done))
    consensus.say(0, pb.EntryBody(exclude=pb.SlotSession(reason="long" * 1000)))
    assert not sent and not consensus.pool.entries and not consensus.log.entries()


# ---- restarts


def test_after_a_restart_no_number_is_used_again(step: FirstStep, consensus: Consensus, tmp_path: Path) -> None:
    consensus.say(0, pb.EntryBody(prevote=NIL))
    consensus.say(0, pb.EntryBody(done=step.done(3)))
    again, sent = step.start(tmp_path), list[pb.Entry]()
    assert not hear(again, proposal(step, step.block()))
    again.send = sent.append
    again.say(0, pb.EntryBody(prevote=WORD))
    again.say(0, pb.EntryBody(done=step.done(3)))
    assert [(one.kind, one.head.index) for one in map(Entry.of, sent)] == [("done", 1)]


@pytest.mark.parametrize("locked", [False, True])
def test_a_lock_outlives_a_restart(step: FirstStep, consensus: Consensus, tmp_path: Path, locked: bool) -> None:
    first, second = step.block(), step.block(1, (0, 1, 2))
    hear(consensus, proposal(step, first), *(step.entry(seat, prevote=value_of(first)) for seat in range(1 + locked)))
    votes = [step.entry(0, 1, prevote=NIL), step.entry(1, 1, prevote=value_of(second))]
    said = hear(step.start(tmp_path), proposal(step, second, 1), *votes)
    assert said["prevote"] == (NIL if locked else value_of(second))


def test_a_restarted_proposer_repeats_its_locked_block(step: FirstStep, consensus: Consensus, tmp_path: Path) -> None:
    block = step.block()
    hear(consensus, proposal(step, block), *(step.entry(seat, prevote=value_of(block)) for seat in (0, 1)))
    again = step.start(tmp_path)
    hear(again, *(step.entry(seat, 3, prevote=NIL) for seat in (0, 1)))
    (proposed,) = again.pool.find("proposal", 3)
    assert proposed.body.proposal == pb.Proposal(block=block.SerializeToString(), valid_round=0)


def test_a_seat_that_lost_its_log_stays_silent_over_a_restart(step: FirstStep, tmp_path: Path) -> None:
    for _ in range(2):
        consensus = step.start(tmp_path)
        consensus.say(0, pb.EntryBody(prevote=NIL))
        assert not consensus.pool.entries and not hear(consensus, proposal(step, step.block()))
        consensus.vote_from(1)
    catch_up(consensus, decided(step))
    assert not step.start(tmp_path).abstains


def test_a_restart_goes_on_after_the_last_decided_step(step: FirstStep, consensus: Consensus, tmp_path: Path) -> None:
    consensus.say(0, pb.EntryBody(prevote=NIL))
    catch_up(consensus, decided(step))
    again = step.start(tmp_path)
    assert (again.state.step, again.state.record, again.last) == (1, consensus.state.record, decided(step).record)
    assert not again.pool.entries


# ---- lines of another seat's log

FALSE_LINES: dict[str, tuple[Callable[[FirstStep, pb.Decided], object], str]] = {
    "no quorum": (lambda _, d: d.record.signed.pop(), "signed by 2 seats"),
    "one seat twice": (lambda s, d: d.CopyFrom(decided(s, (0, 1, 1))), "signed by 2 seats"),
    "other job": (lambda s, d: d.CopyFrom(decided(s, job_id=2)), "of job 2"),
    "other step": (lambda s, d: d.CopyFrom(decided(s, step=1)), "not the block of step 0"),
    "other block": (lambda s, d: d.proposal.CopyFrom(proposal(s, s.block(1), 1).wire), "not the block of step 0"),
    "garbage": (lambda _, d: setattr(d.proposal, "body", b"\xff"), "not the block of step 0"),
    "other hash": (lambda _, d: setattr(d.record, "block", WORD), "not signed"),
    "other pay": (lambda _, d: d.record.leaves.pop(), "not signed"),
    "forged proposal": (lambda _, d: setattr(d.proposal, "seat", 1), "signature"),
}


@pytest.mark.parametrize("name", FALSE_LINES)
def test_a_forged_line_is_refused_and_the_true_one_is_taken(step: FirstStep, consensus: Consensus, name: str) -> None:
    line, (change, why) = decided(step), FALSE_LINES[name]
    change(step, line)
    with pytest.raises(ProtocolError, match=why):
        consensus.receive_decided(0, line)
    catch_up(consensus, decided(step))
    assert list(consensus.log.decided()) == [decided(step)]


def test_a_record_is_kept_without_its_padding(step: FirstStep, consensus: Consensus) -> None:
    """The seat passes it on to its workers, which refuse a large message."""
    line = decided(step)
    line.record.signed.extend([b"padding", line.record.signed[0]])
    line.record.leaves.append(b"padding")
    catch_up(consensus, line)
    assert consensus.last == decided(step).record


def test_a_seat_stops_when_a_quorum_has_signed_a_wrong_record(step: FirstStep, consensus: Consensus) -> None:
    with pytest.raises(NoHonestQuorum, match="disagree about step 0"):
        catch_up(consensus, decided(step, last=True))
    assert consensus.log.length() == 0


# ---- the disk


@pytest.mark.parametrize("kept", [0, 100, 4096])
def test_a_damaged_file_stops_the_seat(step: FirstStep, consensus: Consensus, tmp_path: Path, kept: int) -> None:
    consensus.log.close()
    data = consensus.log.path.read_bytes()
    consensus.log.path.write_bytes(data[:kept].ljust(len(data), b"\xff"))
    with pytest.raises(Fatal, match=r"log\.sqlite is damaged.*Do not restore a backup"):
        step.start(tmp_path)


@pytest.mark.parametrize("name", ["decided", "entries"])
@pytest.mark.parametrize("place", [0, 20, -1])
def test_a_damaged_row_stops_the_seat(
    step: FirstStep, consensus: Consensus, tmp_path: Path, name: str, place: int
) -> None:
    """SQLite does not notice it. A seat that misreads its own vote would vote again, and lose its stake."""
    catch_up(consensus, decided(step))
    consensus.say(0, pb.EntryBody(prevote=WORD))
    with closing(sqlite3.connect(consensus.log.path)) as db, db:
        data = bytearray(db.execute(f"SELECT data FROM {name}").fetchone()[0])
        data[place] ^= 7
        db.execute(f"UPDATE {name} SET data = ?", (data,))
    with pytest.raises(Fatal, match="is damaged"):
        step.start(tmp_path)


def test_no_second_file_holds_what_a_seat_has_signed(step: FirstStep, consensus: Consensus, tmp_path: Path) -> None:
    """SQLite passes over a write-ahead file that is lost or damaged, and shows an older log without a word."""
    consensus.log._db.execute("PRAGMA wal_checkpoint")  # as when the seat was taken
    consensus.say(0, pb.EntryBody(prevote=WORD))
    (tmp_path / "alone").mkdir()
    shutil.copy(consensus.log.path, tmp_path / "alone")
    assert step.start(tmp_path / "alone").pool.entries == consensus.pool.entries


@pytest.mark.parametrize("damage", ["number of rows", "name of a table"])
def test_a_log_that_has_lost_rows_stops_the_seat(
    step: FirstStep, consensus: Consensus, tmp_path: Path, damage: str
) -> None:
    consensus.say(0, pb.EntryBody(prevote=WORD))
    consensus.say(0, pb.EntryBody(precommit=WORD))
    consensus.log.close()
    data = bytearray(consensus.log.path.read_bytes())
    if damage == "number of rows":
        data[2 * 4096 + 4] -= 1  # in the header of the third page
    else:
        data = data.replace(b"entries", b"entrier")
    consensus.log.path.write_bytes(data)
    with pytest.raises((Fatal, OSError), match=r"log\.sqlite"):
        step.start(tmp_path)


def test_what_does_not_fit_on_the_disk_is_not_sent(consensus: Consensus) -> None:
    sent: list[pb.Entry] = []
    consensus.send = sent.append
    consensus.log._db.execute("PRAGMA max_page_count = 1")
    with pytest.raises(OSError, match="full") as caught:
        consensus.propose(3, bytes(100_000))
    assert caught.value.errno == errno.ENOSPC and not sent and not consensus.pool.entries


def test_a_seat_that_cannot_write_stops_and_says_why(tmp_path: Path) -> None:
    seat = small_mesh(tmp_path).seat(0)
    seat.consensus.log._db.execute("PRAGMA query_only = ON")
    seat.consensus.stop_waiting(0)
    with pytest.raises(Fatal, match=r"machine of verifier seat 0: .*log\.sqlite"):
        asyncio.run(seat.run())
