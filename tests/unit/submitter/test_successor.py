"""The organizer's choices for a successor, and the books of a run with several jobs."""

from __future__ import annotations

from dataclasses import fields, replace
from unittest.mock import Mock

import pytest

from sentinel_market.submitter import successor
from sentinel_market.submitter.books import Books, sum_books


def test_a_repeated_request_finds_its_successor_unless_that_was_rejected() -> None:
    first = Mock(number=1, is_accepted=True, is_closed=True)
    second = Mock(number=4, is_accepted=True, is_closed=True)
    pool = Mock(state="interrupted", jobs=(first, second), last_accepted=second)
    assert successor._find_posted(pool, 1) is second
    assert successor._find_posted(pool, 4) is None
    pool.last_accepted = first
    assert successor._find_posted(pool, 1) is None


@pytest.mark.parametrize(
    ("kept", "best", "expected"), [({1, 2, 3}, False, 3), ({1, 2, 3}, True, 2), ({1, 3}, True, 1), ({3}, True, None)]
)
def test_a_successor_starts_from_a_kept_checkpoint_that_is_no_newer_than_the_wanted_one(
    monkeypatch: pytest.MonkeyPatch, kept: set[int], best: bool, expected: int | None
) -> None:
    monkeypatch.setattr(successor, "CheckpointSource", lambda *_: Mock(is_stored=kept.__contains__))
    records = {number: Mock(total_steps=number, checkpoint=number) for number in (1, 2, 3, 4)}
    history = Mock(records=list(records.values()), checkpoint_records=list(records), job=Mock(lacks_verifiers=True))
    history.find_best_round.return_value.number = 2
    assert successor._choose_record(history, best=best) is records.get(expected or 0)


def test_the_books_of_a_run_count_the_pledges_once() -> None:
    empty = Books(**{field.name: 0 for field in fields(Books)})
    first = replace(empty, budget=100, released=20, held=10, fees=2, refunded=67, unspent=1)
    second = replace(empty, budget=60, released=50, verifiers=6, fees=4)
    run = replace(empty, budget=100, released=70, held=10, verifiers=6, fees=6, refunded=5, unspent=3)
    assert sum_books([first, second], refunded=5) == run
