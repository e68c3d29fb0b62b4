"""The verifiers that lie, by the name of their attack."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from lab.liars.false_pay import OverpayingPayroll, WithholdingPayroll
from lab.liars.false_update import SwappingUpdater
from lab.liars.framing_seat import GRUDGES, Grudge, HostileSeat
from sentinel_market.errors import ConfigError
from verifier.seat import Seat


class WithholdingSeat(Seat):
    """Signs records without new pay."""

    payroll_type = WithholdingPayroll


class OverpayingSeat(Seat):
    """Pays a friend more than it has earned."""

    payroll_type = OverpayingPayroll


class SwappingSeat(Seat):
    """Makes false updates."""

    updater_type = SwappingUpdater


SEATS: Final[dict[str, type[Seat]]] = {
    "withheld-pay": WithholdingSeat,
    "false-record": OverpayingSeat,
    "bad-aggregate": SwappingSeat,
}


def get_seat(attack: str, slot: int, onset: int) -> Callable[..., Seat]:
    """What makes the seat that an attack names, from the arguments of ``Seat``. ``slot``, ``onset``: of whom it lies,
    and from which step on, where it does that. ConfigError lists the names."""
    if attack in GRUDGES:
        return partial(HostileSeat, Grudge(attack=attack, slot=slot, onset=onset))
    if attack not in SEATS:
        raise ConfigError(f"there is no attack {attack!r} of verifiers; there are {', '.join((*SEATS, *GRUDGES))}")
    return SEATS[attack]
