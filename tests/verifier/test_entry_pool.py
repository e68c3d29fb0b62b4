"""Nobody can forge an entry, move it to another place, or fill a seat's memory with entries."""

from __future__ import annotations

from typing import Any

import pytest

from sentinel_market.domain.messages import RoundMessage
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from tests.support.signed import changed, signed_anew
from tests.verifier.first_step import WORD, FirstStep
from verifier.agreement.entry_pool import EntryPool, limits_of, open_entry
from verifier.links.message_sizes import block_bytes


def refuses(step: FirstStep, why: str, wire: pb.Entry) -> None:
    with pytest.raises(ProtocolError, match=why):
        open_entry(step.context, wire)


def test_an_entry_is_taken_without_its_padding(step: FirstStep) -> None:
    entry = step.entry(1, prevote=WORD)
    padded = pb.Entry.FromString(entry.wire.SerializeToString() + pb.Done(last_secret=WORD).SerializeToString())
    assert open_entry(step.context, padded).wire.SerializeToString() == entry.wire.SerializeToString()


@pytest.mark.parametrize(
    ("field", "value", "why"),
    [
        ("seat", 2, "signature"),
        ("seat", 4, "by seat 4"),
        ("signed", b"short", "message"),
        ("body", b"\xff", "no message of this protocol"),
        ("body", b"", "of kind ''"),
        ("body", pb.EntryBody(prevote=b"").SerializeToString(), "not the one that was signed"),
    ],
)
def test_a_forged_entry_is_refused(step: FirstStep, field: str, value: object, why: str) -> None:
    wire = step.entry(1, prevote=WORD).wire
    setattr(wire, field, value)
    refuses(step, why, wire)


@pytest.mark.parametrize("field", ["step", "round", "index"])
def test_an_entry_cannot_be_replayed_under_another_number(step: FirstStep, field: str) -> None:
    wire = step.entry(1, done=step.done(1)).wire
    wire.signed = changed(wire.signed, RoundMessage, **{field: 1})
    refuses(step, "signature", wire)


@pytest.mark.parametrize("field", ["job_id", "kind"])
def test_an_entry_that_was_signed_as_something_else_is_refused(step: FirstStep, field: str) -> None:
    wire, c = step.entry(3, prevote=WORD).wire, step.context
    wire.signed = signed_anew(c.key, c.domain, wire.signed, RoundMessage, **{field: 3})
    refuses(step, "not the one that was signed", wire)


@pytest.mark.parametrize("kind", ["proposal", "prevote", "precommit", "record", "team", "stop", "give_up"])
def test_a_second_vote_cannot_hide_under_another_index(step: FirstStep, kind: str) -> None:
    body: dict[str, Any] = {kind: getattr(pb.EntryBody(), kind)}
    open_entry(step.context, step.entry(1, **body).wire)
    refuses(step, "with index 1", step.entry(1, index=1, **body).wire)


def test_oversized_votes_and_proposals_are_refused(step: FirstStep) -> None:
    refuses(step, "a prevote of", step.entry(1, prevote=bytes(2048)).wire)
    refuses(step, "a proposal of", step.entry(1, proposal=pb.Proposal(block=bytes(block_bytes(step.context)))).wire)


def test_the_pool_keeps_no_repetition_and_two_entries_under_one_number(step: FirstStep) -> None:
    pool = EntryPool()
    first, second, third = (step.entry(1, prevote=bytes([one])) for one in range(3))
    assert [pool.add(one) for one in (first, first, second, second, third)] == [None, None, first, None, None]
    assert pool.entries == [first, second]


@pytest.mark.parametrize("kind", ["done", "update", "exclude", "quarantine"])
def test_entries_about_work_are_limited_in_number_and_size(step: FirstStep, kind: str) -> None:
    body: dict[str, Any] = {kind: getattr(pb.EntryBody(), kind)}
    most, size = limits_of(step.context, kind)
    open_entry(step.context, step.entry(1, index=most - 1, **body).wire)
    refuses(step, f"with index {most}", step.entry(1, index=most, **body).wire)
    body[kind].MergeFromString(pb.Done(last_secret=bytes(size)).SerializeToString())
    refuses(step, "bytes with index 0", step.entry(1, **body).wire)
