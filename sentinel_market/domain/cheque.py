"""A step record that a quorum signed, with all that is needed to be paid by it. Amounts are cumulative base units."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from sentinel_market.domain.merkle import address_bytes
from sentinel_market.domain.messages import StepRecord

_AMOUNT_BITS = 96


@dataclass(frozen=True, slots=True)
class Cheque:
    """``amounts``: what each account has earned so far, by checksummed address. ``signatures``: 65 bytes by seat."""

    record: StepRecord
    amounts: Mapping[str, int]
    signatures: Mapping[int, bytes]


def pack_leaves(amounts: Mapping[str, int]) -> list[int]:
    """As ``JobEscrow.postRecord`` takes them. ValueError for a bad address, or an amount beyond 96 bits."""
    if any(amount >> _AMOUNT_BITS for amount in amounts.values()):
        raise ValueError(f"an amount of pay must fit {_AMOUNT_BITS} bits")
    return sorted(int.from_bytes(address_bytes(who)) << _AMOUNT_BITS | amount for who, amount in amounts.items())


def unpack_leaves(leaves: Iterable[int]) -> dict[bytes, int]:
    """The reverse of ``pack_leaves``, by the 20 bytes of each address."""
    return {(leaf >> _AMOUNT_BITS).to_bytes(20): leaf % 2**_AMOUNT_BITS for leaf in leaves}
