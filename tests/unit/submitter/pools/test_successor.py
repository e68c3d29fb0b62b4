"""The organizer's choices for a successor, and the books of a run with several jobs."""

from dataclasses import fields, replace
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.cli.pool import find_newest_job
from sentinel_market.protocol.verdict import Replays
from sentinel_market.submitter.following.books import Books, sum_books
from sentinel_market.submitter.pools import successor
from sentinel_market.submitter.results import verify
from tests.unit.submitter.results.test_statement import FROZEN, HELD, RELEASED, make_statement


def choose_start(monkeypatch: pytest.MonkeyPatch, kept: set[int], *, best: bool, **outcome: Any) -> int | None:
    """Return the record from which a successor starts, after a closed job with four records. The second is the best."""
    monkeypatch.setattr(successor, "CheckpointSource", lambda *_: Mock(is_stored=kept.__contains__))
    numbers = [1, 2, 3, 4]
    records = [Mock(total_steps=number, checkpoint=number) for number in numbers]
    outcome = {"verdict": make_statement(RELEASED).verdict, "diverged": False} | outcome
    history = Mock(records=records, checkpoint_records=numbers, job=Mock(lacks_verifier=True), **outcome)
    history.find_best_round.return_value.number = 2
    record = successor._choose_record(history, best=best)
    return record.total_steps if record else None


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
    assert choose_start(monkeypatch, kept, best=best) == expected


@pytest.mark.parametrize(
    ("outcome", "expected"),
    [
        ({"verdict": make_statement(*[RELEASED] * 3, damaged=True).verdict}, 2),
        ({"verdict": make_statement(*[RELEASED] * 4, damaged=True).verdict}, 4),
        ({"verdict": make_statement(*[FROZEN] * 4).verdict}, 2),
        ({"diverged": True}, 2),
        ({}, 4),
    ],
    ids=["damaged", "untrained", "unreleased", "diverged", "closed"],
)
def test_a_damaged_jobs_successor_starts_from_the_best_checkpoint_unasked(
    monkeypatch: pytest.MonkeyPatch, outcome: dict[str, Any], expected: int
) -> None:
    assert choose_start(monkeypatch, {1, 2, 3, 4}, best=False, **outcome) == expected


def test_the_books_of_a_run_count_the_pledges_once() -> None:
    empty = Books(**{field.name: 0 for field in fields(Books)})
    first = replace(empty, budget=100, released=20, held=10, fees=2, refunded=67, unspent=1)
    second = replace(empty, budget=60, released=50, verifier=6, fees=4)
    run = replace(empty, budget=100, released=70, held=10, verifier=6, fees=6, refunded=5, unspent=3)
    assert sum_books([first, second], refunded=5) == run


@pytest.mark.parametrize("number", [1, 2, 3])
def test_each_job_of_a_pool_stands_for_the_newest_one_with_a_step(monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    jobs = [Mock(number=index, recorded_steps=steps, rounds=7) for index, steps in enumerate((90, 1, 0), start=1)]
    context = Mock()
    context.reader.pools.find_pool.return_value.jobs = jobs
    monkeypatch.setattr("sentinel_market.cli.pool.get_job", lambda *_: jobs[number - 1])

    assert find_newest_job(context, number, trained=True) == 2
    # Job 2 may have discarded all steps of job 1.
    assert ("job pull 1 FOLDER --record 7" in str(context.print_note.call_args)) == (number == 1)


@pytest.mark.parametrize("steps", [0, 4])
def test_a_receipt_cannot_hide_an_earlier_job_that_has_failed(monkeypatch: pytest.MonkeyPatch, steps: int) -> None:
    """The forger states the job as it was before its audits, and may also cut off its records."""
    stated, actual = make_statement(*[HELD] * 4), make_statement(*[FROZEN] * 4)
    earlier = Mock(job_number=1, steps=steps, statement=stated, audits=None)
    receipt = Mock(predecessors=[earlier], records=(), statement=actual, audits=None, warnings=tuple)
    receipt.spec.start.steps = 4
    earlier.count_replays = receipt.count_replays = partial(Replays, updates=4, replayed=0, supplied=0)
    for name in ("find_changes", "differences_from_receipt", "differences_from_chain"):
        monkeypatch.setattr(verify, name, lambda *_: [])
    monkeypatch.setattr(verify, "_describe_false_updates", lambda *_: [])
    monkeypatch.setattr(verify, "read_record", lambda _: Mock(files=()))
    monkeypatch.setattr(verify, "read_receipt", lambda _: receipt)
    monkeypatch.setattr(verify, "list_predecessors", lambda *_: [Mock(id=earlier.job_id, number=1)])
    monkeypatch.setattr(verify, "_read_statement", lambda *_: actual)

    text = " ".join(verify.verify_result(Mock(), Mock(domain=earlier.domain)).sentences)

    assert f"By the chain, job 1 is {actual.verdict.describe()}" in text
    assert "none of the steps" not in text
