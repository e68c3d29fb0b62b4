"""Draws, the ledger of seats, and what it takes from their pay."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sentinel_market.domain.cross_audit import (
    CHARGED_AUDITS,
    LAG,
    MISS_WINDOW,
    AuditRecord,
    Effect,
    Fault,
    FaultKind,
    Outcome,
    Said,
    Standing,
    auditor_of,
    effect_of,
    is_drawn,
    secret_hash,
    seed_of,
)
from sentinel_market.domain.step_record import NONE

SEATS = ("0x" + "aa" * 20, "0x" + "bb" * 20, "0x" + "cc" * 20)
ALL = 1_000_000
SUBJECT = b"s" * 32


def secret(account: str, step: int) -> bytes:
    return (account + str(step)).encode()[-32:].rjust(32, b"0")


def leaf(account: str, step: int, number: int) -> bytes:
    return f"{account[-2:]}-{step}-{number}".encode().rjust(32, b".")


def said(account: str, step: int, **changes: object) -> Said:
    """What an honest seat says of a step with four frames."""
    one = Said(
        leaves=tuple(leaf(account, step, number) for number in range(4)),
        secret_hash=secret_hash(secret(account, step)),
        last_secret=secret(account, step - 1),
    )
    return replace(one, **changes)  # type: ignore[arg-type]


def ledger() -> AuditRecord:
    return AuditRecord(1)


def run(book: AuditRecord, steps: range, **changes: dict[str, object]) -> None:
    """``changes``: seat letter -> what it says instead, in every one of these steps."""
    for step in steps:
        book.take(step, {seat: said(seat, step, **changes.get(seat[-1], {})) for seat in SEATS}, ALL)


def test_the_draws_of_a_step_are_known_when_the_next_record_is() -> None:
    book = ledger()
    run(book, range(1))
    assert not any(book.draws.values())
    run(book, range(1, 2))
    draws = book.draws[0]
    assert {draw.subject for draw in draws} == {leaf(s, 0, n) for s in SEATS for n in range(4)}
    assert all(draw.auditor != draw.accused and draw.auditor in SEATS for draw in draws)
    assert not book.faults


def test_nobody_can_know_the_draws_before_the_secrets_are_out() -> None:
    rows = [(seat, secret(seat, 0)) for seat in SEATS]
    seeds = {seed_of(1, 0, rows), seed_of(2, 0, rows), seed_of(1, 1, rows)}
    for index in range(3):
        other = list(rows)
        other[index] = (rows[index][0], b"x" * 32)
        seeds.add(seed_of(1, 0, other))
    assert len(seeds) == 6


@given(st.integers(0, 1_000_000))
def test_the_share_of_draws(share: int) -> None:
    drawn = sum(is_drawn(SUBJECT, number.to_bytes(32, "big"), share) for number in range(500))
    assert abs(drawn - share / 2000) <= 5 * (500 * 0.25) ** 0.5
    assert is_drawn(SUBJECT, SUBJECT, 1_000_000) and not is_drawn(SUBJECT, SUBJECT, 0)


def test_each_other_seat_audits_its_part() -> None:
    found = [auditor_of(SUBJECT, number.to_bytes(32, "big"), SEATS[1:]) for number in range(200)]
    assert 60 < found.count(SEATS[1]) < 140


def test_an_absent_seat_has_no_fault_and_audits_nothing_but_is_audited() -> None:
    book = ledger()
    run(book, range(1))
    draws = book.take(1, {seat: said(seat, 1) for seat in SEATS[:2]}, ALL)
    assert {draw.auditor for draw in draws} == set(SEATS[:2])
    assert {draw.accused for draw in draws} == set(SEATS)
    run(book, range(2, 3))
    assert not book.faults


@pytest.mark.parametrize("told", [b"", b"y" * 32])
def test_a_secret_that_was_not_told_or_is_another_is_a_fault(told: bytes) -> None:
    book = ledger()
    run(book, range(1))
    run(book, range(1, 2), c={"last_secret": told})
    assert list(book.faults) == [Fault(FaultKind.UNREVEALED, SEATS[2], 0, NONE)]
    assert book.draws[0], "the seed is made of the rest"


def test_a_seat_that_lists_the_frames_of_another_takes_no_pay_from_their_auditors() -> None:
    book = ledger()
    run(book, range(2), c={"leaves": said(SEATS[0], 0).leaves})
    true = [draw for draw in book.draws[0] if draw.accused == SEATS[0]]
    told = {seat[-1]: {"audited": [(0, one.subject, 0) for one in true if one.auditor == seat]} for seat in SEATS}
    run(book, range(2, 3), **told)  # type: ignore[arg-type]
    assert sum(book.audited.values()) == len(true) == 4


def test_only_the_drawn_auditor_is_paid_and_only_once() -> None:
    book = ledger()
    run(book, range(2))
    draw = next(d for d in book.draws[0] if d.auditor == SEATS[0])
    row = (0, draw.subject, int(Outcome.AGREES))
    run(book, range(2, 3), a={"audited": (row, row)}, b={"audited": (row, (0, SUBJECT, 0))})
    run(book, range(3, 4), a={"audited": (row,)})
    assert book.audited == {SEATS[0]: 1}


def test_an_audit_that_was_not_served_is_not_paid() -> None:
    book = ledger()
    run(book, range(2))
    draw = next(d for d in book.draws[0] if d.auditor == SEATS[0])
    run(book, range(2, 3), a={"audited": ((0, draw.subject, int(Outcome.UNSERVED)),)})
    assert book.audited == {}


def test_steps_are_taken_in_order() -> None:
    with pytest.raises(ValueError, match="after that of step -1"):
        run(ledger(), range(1, 2))


def test_misses_bar_a_seat_within_the_window_and_a_proven_lie_for_good() -> None:
    def barred(kind: FaultKind, steps: list[int], after: int = 5) -> bool:
        book = ledger()
        faults = tuple(Fault(kind, SEATS[2], step, bytes([n]) * 32) for n, step in enumerate(steps))
        run(book, range(3), a={"faults": faults})
        run(book, range(3, after))
        assert book.is_barred(SEATS[2]) != any(draw.auditor == SEATS[2] for draw in book.draws[after - 2])
        return book.is_barred(SEATS[2])

    assert barred(FaultKind.UNSERVED_FRAME, [0, 1, 2])
    assert not barred(FaultKind.UNSERVED_FRAME, [0, 1, 1, 1]), "one outage leaves many frames unserved"
    assert not barred(FaultKind.UNSERVED_FRAME, [0, 1, 2], after=MISS_WINDOW + 2)
    assert barred(FaultKind.WRONG_UPDATE, [0], after=MISS_WINDOW + 2)
    assert not barred(FaultKind.FALSE_ALARM, [0, 1, 2])


def test_what_faults_take_from_the_pay() -> None:
    def of(*kinds: tuple[FaultKind, int, bytes]) -> Effect:
        return effect_of([Fault(kind, SEATS[0], step, subject) for kind, step, subject in kinds], 4)

    frame = FaultKind.UNSERVED_FRAME
    assert of() == Effect(0, 0)
    assert of((frame, 3, b"a"), (frame, 3, b"b")) == Effect(2, 0)
    assert of(*((frame, 3, bytes([n])) for n in range(9))) == Effect(4, 0), "no more than it drove"
    assert of((FaultKind.UNREVEALED, 3, NONE), (frame, 3, b"a"), (frame, 4, b"a")) == Effect(5, 0)
    assert of((FaultKind.FALSE_ALARM, 3, b"a"), (FaultKind.FALSE_ALARM, 3, b"b")) == Effect(4, 0)
    assert of((FaultKind.LAZY_AUDIT, 3, b"a"), (FaultKind.RUBBER_STAMP, 9, b"a")) == Effect(0, 2 * CHARGED_AUDITS)


def test_the_standing_of_a_seat_counts_draws_audits_and_faults() -> None:
    book = ledger()
    run(book, range(2))
    mine = [draw for draw in book.draws[0] if draw.auditor == SEATS[0]]
    told = tuple((0, draw.subject, int(Outcome.AGREES)) for draw in mine[:1])
    late, early = (Fault(FaultKind.FALSE_ALARM, SEATS[0], step, SUBJECT) for step in (1, 0))
    run(book, range(2, 3), a={"audited": told}, b={"faults": (late, early)})
    again = Fault(FaultKind.LAZY_AUDIT, SEATS[0], 0, SUBJECT)
    run(book, range(3, 4), b={"faults": (again, early)})
    one = book.standing(SEATS[0], 2)
    draws = [draw for drawn in book.draws.values() for draw in drawn]
    assert one == Standing(
        SEATS[0],
        drawn=sum(draw.accused == SEATS[0] for draw in draws),
        audits_due=sum(draw.auditor == SEATS[0] for draw in draws),
        audits_done=1,
        faults=((early, 2), (late, 2), (again, 3)),
        effect=Effect(4, CHARGED_AUDITS),
    )
    assert one.drawn == 3 * 4, "three steps: four frames in each"
    assert book.due == Counter(draw.auditor for draw in draws) != book.drawn
    for _ in range(LAG + 2):
        run(book, range(book.step + 1, book.step + 2))
    later = book.standing(SEATS[0], 2)
    assert later.drawn == book.step * 4, "what is forgotten of old draws stays counted"
    assert book.standing(SEATS[1], 2).faults == ()
    assert sum(book.drawn.values()) == sum(book.due.values())
