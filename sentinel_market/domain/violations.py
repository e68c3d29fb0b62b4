"""Kinds of violations, as the court numbers them."""

from __future__ import annotations

from enum import IntEnum
from typing import Final

_FIRST_SEAT_ID: Final = 1 << 16
_SIGNERS_ID: Final = 1 << 17


class ViolationKind(IntEnum):
    """Two of a worker, two of a seat, one of the signers of a record."""

    NONE = 0
    EQUIVOCATION = 1
    BAD_COMPUTE = 2
    BAD_AGGREGATE = 3
    VERIFIER_EQUIVOCATION = 4
    FALSE_RECORD = 5

    @property
    def of_seat(self) -> bool:
        """Whether a seat is accused: then an accusation's ``slot`` is the number of the seat, and its nonce 0."""
        return self >= ViolationKind.BAD_AGGREGATE

    @property
    def label(self) -> str:
        """``bad-aggregate``: for people and for JSON."""
        return self.name.lower().replace("_", "-")


def accused_id(kind: ViolationKind, number: int) -> int:
    """The court's id for a slot or a seat. A false record accuses all its signers: its ``number`` is 0."""
    if kind == ViolationKind.FALSE_RECORD:
        return _SIGNERS_ID
    return _FIRST_SEAT_ID + number if kind.of_seat else number


def accused_number(court_id: int) -> int:
    """The reverse of ``accused_id``."""
    return court_id % _FIRST_SEAT_ID


def accused_name(kind: ViolationKind, number: int) -> str:
    """``slot 3``, ``seat 1`` or ``the signers of a record``."""
    if kind == ViolationKind.FALSE_RECORD:
        return "the signers of a record"
    return f"{'seat' if kind.of_seat else 'slot'} {number}"
