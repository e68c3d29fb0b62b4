"""Entries and blocks that a liar has signed properly, and that are not valid."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from sentinel_market.agreement.entries import Entry, RoundWork
from sentinel_market.domain.messages import StageGradient, StepRecord
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import to_wire
from tests.support.mesh import JOB_ID
from tests.support.signed import signed_anew
from tests.verifier.first_step import ALL, WORD, FirstStep
from verifier.agreement.blocks import MOST_AUDITED, MOST_FAULTS, check_update

OTHER = b"o" * 32
DONE, PRIMARY, KEEPER, REVIEWS = 1, 4, 5, 8
"""Places in a block: the Done of seat 1, the two updates of stage 0, and the first review."""


def refuses_entry(step: FirstStep, why: str, **body: Any) -> None:
    with pytest.raises(ProtocolError, match=why):
        step.seats[0].validator.check_entry(step.entry(1, **body))


def check(step: FirstStep, block: pb.Block, **state: Any) -> None:
    for wire in block.entries:
        step.seats[0].validator.check_entry(Entry.of(wire))
    asyncio.run(step.seats[0].validator.check_block(replace(step.state, **state), block))


def refuses(step: FirstStep, why: str, block: pb.Block, **state: Any) -> None:
    with pytest.raises(ProtocolError, match=why):
        check(step, block, **state)


def with_updates(step: FirstStep, **changes: Any) -> pb.Block:
    """Both keepers of stage 0 tell the same lie."""
    block = step.block()
    for place, seat in ((PRIMARY, 0), (KEEPER, 2)):
        block.entries[place].CopyFrom(step.entry(seat, update=step.update(0, seat, **changes)).wire)
    return block


# ---- entries

DONES: dict[str, tuple[Callable[[pb.Done], object], str]] = {
    "team": (lambda d: d.team.append(4), "no team"),
    "short leaf": (lambda d: d.leaf_digests.append(b"short"), "32 bytes"),
    "no promise": (lambda d: d.ClearField("secret_hash"), "32 bytes"),
    "no secret": (lambda d: d.ClearField("last_secret"), "32 bytes"),
    "short subject": (lambda d: d.audited.add(subject=b"short"), "32 bytes"),
    "leaf twice": (lambda d: d.leaf_digests.append(d.leaf_digests[0]), "twice"),
    "many audits": (lambda d: d.audited.extend([pb.Audited(subject=WORD)] * (MOST_AUDITED + 1)), "too many"),
    "many faults": (lambda d: d.faults.extend([pb.Fault()] * (MOST_FAULTS + 1)), "too many"),
    "outcome": (lambda d: d.audited.add(subject=WORD, outcome=4), "no known outcome"),
    "count": (lambda d: d.sets[0].microbatches.append(1), "one commitment a microbatch"),
    "empty set": (lambda d: d.sets.add(), "one commitment a microbatch"),
    "three times": (lambda d: d.sets.extend([d.sets[0]] * 2), "more often"),
    "hidden": (lambda d: d.leaf_digests.pop(), "hidden from the audits"),
    "a stage short": (lambda d: d.sets.pop(), "other microbatches"),
    "no such slot": (lambda d: setattr(d.sets[0], "slot", 2**32 - 1), "other microbatches"),
    "not its own": (lambda d: d.sets.add(commitments=d.leaf_digests[:1], microbatches=[0]), "other microbatches"),
    "kind of fault": (lambda d: d.faults.add(kind=99, subject=WORD), "no fault of kind"),
    "fault of nobody": (lambda d: d.faults.add(kind=1, subject=WORD), "holds no seat"),
    "conviction": (lambda d: d.quarantines.add(keep="0"), "0 signatures"),
    "malformed conviction": (lambda d: d.quarantines.add(keep="0").signatures.add(verifier="nobody"), "entry"),
}


@pytest.mark.parametrize("name", DONES)
def test_an_impossible_done_is_refused(step: FirstStep, name: str) -> None:
    done, (change, why) = step.done(1), DONES[name]
    change(done)
    refuses_entry(step, why, done=done)


@pytest.mark.parametrize("seats", [(), (0, 1), (0, 1, 1), (0, 2, 1), (0, 1, 4)], ids=str)
def test_a_team_is_a_quorum_of_seats_in_order(step: FirstStep, seats: tuple[int, ...]) -> None:
    refuses_entry(step, "no team", team=pb.Team(seats=seats))


@pytest.mark.parametrize("stop", [{"reason": 3}, {"stage": 2}, {"microbatch": 4}], ids=str)
def test_a_stop_needs_a_known_reason(step: FirstStep, stop: dict[str, Any]) -> None:
    refuses_entry(step, "no known reason", stop=pb.Stop(**stop))


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"job_id": 2}, "another step"),
        ({"step": 1}, "another step"),
        ({"verifier": "0x" + "44" * 20}, "another step"),
        ({"gradient_set": OTHER}, "other sums"),
        ({"stage": 2}, "of nothing"),
        ({"sums": []}, "of nothing"),
    ],
)
def test_an_update_of_something_else_is_refused(step: FirstStep, changes: dict[str, Any], why: str) -> None:
    refuses_entry(step, why, update=step.update(1, 1, **changes))


def test_an_update_has_at_most_one_sum_for_each_replica(step: FirstStep) -> None:
    """A keeper that disputes an update fetches all its sums to disk."""
    refuses_entry(step, "2 sums", update=step.update(1, 1, sums=[step.stage_sum(1), step.stage_sum(1, session=8)]))


def test_suspected_sums_are_those_of_one_stage(step: FirstStep) -> None:
    for sums in ([], [step.stage_sum(1)] * 2):
        refuses_entry(step, "too few or too many", suspected=pb.Aggregate(sums=sums))
    refuses_entry(step, "message", suspected=pb.Aggregate(sums=[pb.StageSum()]))


def test_a_padded_update_can_still_be_shown_to_the_others(step: FirstStep, monkeypatch: pytest.MonkeyPatch) -> None:
    """A claim has no more room than an update, and must hold it as evidence."""
    update, audits, evidence = step.update(0, 2), step.seats[0].audits, list[bytes]()
    monkeypatch.setattr(audits.faults, "look_into", lambda _fault, shown: evidence.append(shown))
    update.revisions.extend([0] * 10_000)
    update.sums[0].microbatches.extend([0] * 10_000)
    audits.dispute(update)
    check_update(step.context, step.state.accounts[2], 0, pb.Aggregate.FromString(evidence[0]))
    assert len(evidence[0]) < 1000


def test_a_seat_cannot_pass_off_the_update_or_record_of_another_as_its_own(step: FirstStep) -> None:
    refuses_entry(step, "signature", update=step.update(1, 3))
    refuses_entry(step, "signature", record=to_wire(step.context.sign(StepRecord(JOB_ID, 0, 0, WORD, 0, False, WORD))))


# ---- blocks


def test_a_proposer_builds_valid_blocks(step: FirstStep) -> None:
    for block in (step.block(), step.block(1, (0, 2, 3))):
        assert asyncio.run(step.seats[0].validator.build_block(RoundWork.of(0, block))) == block.SerializeToString()
        check(step, block)


def test_a_proposer_cannot_choose_the_first_team_or_a_small_one(step: FirstStep) -> None:
    refuses(step, "team that the log gives", step.block(0, (0, 2, 3)))
    refuses(step, "no team", pb.Block(round=1, team=[0, 1]))


def test_every_entry_of_a_block_is_needed(step: FirstStep) -> None:
    for place in range(12):
        block = step.block()
        block.entries[place].CopyFrom(block.entries[place - 1])
        why = "a Done is missing" if place < PRIMARY else "each keeper's update" if place < REVIEWS else "each review"
        refuses(step, why, block)


def test_a_review_counts_only_for_the_very_done_and_only_from_its_reviewer(step: FirstStep) -> None:
    block, other = step.block(), step.done(1)
    other.loss_sum_e6 += 1
    block.entries[DONE].CopyFrom(step.entry(1, done=other).wire)
    refuses(step, "each review", block)
    block = step.block()
    block.entries[REVIEWS].CopyFrom(step.entry(0, review=Entry.of(block.entries[0]).head.content).wire)
    refuses(step, "each review", block)


ADDED: dict[str, tuple[Callable[[FirstStep], dict[str, Any]], str]] = {
    "no keeper": (lambda s: {"update": s.update(0, 1)}, "and no other"),
    "other team": (lambda s: {"done": s.done(1, (0, 1, 2))}, "another team"),
    "no work": (lambda _: {"done": pb.Done(team=ALL, secret_hash=WORD, last_secret=WORD)}, "another team"),
}


@pytest.mark.parametrize("name", ADDED)
def test_a_block_with_an_entry_that_does_not_belong_is_refused(step: FirstStep, name: str) -> None:
    block, (body, why) = step.block(), ADDED[name]
    block.entries.append(step.entry(1, index=2, **body(step)).wire)
    refuses(step, why, block)


@pytest.mark.parametrize("changes", [{"new_weights": OTHER}, {"new_state": OTHER}])
def test_the_keepers_must_have_the_same_result(step: FirstStep, changes: dict[str, Any]) -> None:
    block = step.block()
    block.entries[KEEPER].CopyFrom(step.entry(2, update=step.update(0, 2, **changes)).wire)
    refuses(step, "seat 2 has another result at stage 0", block)


@pytest.mark.parametrize("field", ["old_weights", "old_state"])
def test_an_update_begins_with_the_agreed_state(step: FirstStep, field: str) -> None:
    refuses(step, "other weights or moments", with_updates(step, **{field: OTHER}))


@pytest.mark.parametrize("revisions", [[0, 0, 0], [0, 1, 0, 0]], ids=str)
def test_an_update_follows_dones_of_its_block(step: FirstStep, revisions: list[int]) -> None:
    block, update = step.block(), step.update(0, 0)
    update.revisions[:] = revisions
    block.entries[PRIMARY].CopyFrom(step.entry(0, update=update).wire)
    refuses(step, "a Done behind the update", block)


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"session": 8}, "other workers"),
        ({"accepted_set": OTHER}, "not that of the accepted work"),
        ({"count": 5}, "not that of the accepted work"),
        ({"weights_hash": OTHER}, "not that of the accepted work"),
        ({"nonce": 2}, "not that of the accepted work"),
        ({"step": 1}, "no holder of slot 0"),
        ({"job_id": 2}, "no holder of slot 0"),
    ],
)
def test_a_sum_of_other_work_is_refused(step: FirstStep, changes: dict[str, Any], why: str) -> None:
    refuses(step, why, with_updates(step, sums=[step.stage_sum(0, **changes)]))


def test_keepers_cannot_repeat_forge_or_relabel_a_sum(step: FirstStep) -> None:
    honest, c = step.stage_sum(0), step.context
    forged = signed_anew(c.key, c.domain, honest.signed, StageGradient)
    for why, sums in (
        ("2 sums", [honest, honest]),
        ("no holder of slot 0", [pb.StageSum(signed=forged, microbatches=honest.microbatches)]),
        ("not that of the accepted work", [pb.StageSum(signed=honest.signed, microbatches=[0, 0, 0, 0])]),
    ):
        refuses(step, why, with_updates(step, sums=sums))


def test_a_later_done_cannot_hide_summed_work_from_the_audits(step: FirstStep) -> None:
    block, done = step.block(), step.done(1)
    done.sets[0].commitments[0] = done.leaf_digests[0] = OTHER
    block.entries.append(step.entry(1, index=1, done=done).wire)
    refuses(step, "hidden from the audits", block)


def test_a_block_pays_only_those_who_did_the_work(step: FirstStep) -> None:
    block = step.block()
    first, second = block.accounts
    for accounts in ([first], [second, first], [first, step.context.account], [first, second, second]):
        block.accounts[:] = accounts
        refuses(step, "pays others", block)


def test_after_the_training_a_block_has_no_work(step: FirstStep) -> None:
    present = [step.entry(seat, done=pb.Done(team=ALL, secret_hash=WORD, last_secret=WORD)).wire for seat in ALL]
    check(step, pb.Block(team=ALL, entries=present), stop=pb.Stop())
    refuses(step, "and no other", step.block(), stop=pb.Stop())
    refuses(step, "another team", pb.Block(team=ALL, entries=step.block().entries[:PRIMARY]), stop=pb.Stop())


def test_training_stops_once_and_only_when_two_seats_give_the_same_reason(step: FirstStep) -> None:
    first, second = (step.entry(seat, stop=pb.Stop(reason=pb.Stop.DIVERGED)).wire for seat in (0, 1))
    closed, work = step.entry(1, stop=pb.Stop(reason=pb.Stop.CLOSED)).wire, step.block().entries
    check(step, pb.Block(entries=[first, second]))
    refuses(step, "say stop", pb.Block(entries=[first, second]), stop=pb.Stop())
    for more in ([], [first], [closed], [second, work[DONE]], [second, work[PRIMARY]], [second, work[REVIEWS]]):
        refuses(step, "say stop", pb.Block(entries=[first, *more]))


def test_only_a_quorum_can_say_that_the_workers_are_gone(step: FirstStep) -> None:
    stops = [step.entry(seat, stop=pb.Stop(reason=pb.Stop.NO_WORKERS)).wire for seat in range(3)]
    check(step, pb.Block(entries=stops))
    refuses(step, "say stop", pb.Block(entries=stops[:2]))
