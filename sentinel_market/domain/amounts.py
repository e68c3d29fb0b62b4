"""Numbers without floats: the one text of a real number, and amounts of tokens in base units."""

from __future__ import annotations

import re
from dataclasses import dataclass
from decimal import Decimal
from typing import Final

TOKEN_DECIMALS: Final = 18
"""Of the test token, and of most others."""
_MAX_DIGITS: Final = 24
_MAX_EXPONENT: Final = 30


@dataclass
class _Token:
    decimals: int = TOKEN_DECIMALS


_token = _Token()


def use_decimals(decimals: int) -> None:
    """Amounts without ``decimals`` of their own are of a token with so many from now on. A process has to do with one
    network, and a network with one token: whoever reads the network file says so here."""
    _token.decimals = decimals


def canonical_real(value: Decimal | int | str) -> str:
    """The one decimal string of a number: no exponent, no leading ``+``, no trailing zeros, no ``-0``.

    ``ValueError`` on what is not a finite number of at most 24 significant digits between 1e-30 and 1e30.
    """
    if isinstance(value, str) and len(value) > 64:
        raise ValueError("too long for a number")
    try:
        number = Decimal(value)
    except ArithmeticError:
        raise ValueError(f"{value!r} is not a number") from None
    if not number.is_finite():
        raise ValueError(f"{value} is not a finite number")
    sign, digits, exponent = number.as_tuple()
    assert isinstance(exponent, int)
    text = "".join(map(str, digits)).lstrip("0")
    stripped = text.rstrip("0")
    exponent += len(text) - len(stripped)
    if not stripped:
        return "0"
    if len(stripped) > _MAX_DIGITS or not -_MAX_EXPONENT <= exponent <= _MAX_EXPONENT:
        raise ValueError(f"{value} has too many digits")
    if exponent >= 0:
        body = stripped + "0" * exponent
    else:
        padded = stripped.rjust(-exponent + 1, "0")
        body = f"{padded[:exponent]}.{padded[exponent:]}"
    return f"-{body}" if sign else body


def parse_amount(text: str, decimals: int | None = None) -> int:
    """``"12.5"`` tokens to base units. ``ValueError`` when not plain decimal or finer than a base unit."""
    if decimals is None:
        decimals = _token.decimals
    match = re.fullmatch(r"(\d{1,39})(?:\.(\d{1,39}))?", text, re.ASCII)
    if match is None:
        raise ValueError(f'{text!r} is not an amount such as "12.5"')
    whole, fraction = match[1], (match[2] or "").rstrip("0")
    if len(fraction) > decimals:
        raise ValueError(f"{text} of a token with {decimals} decimals is finer than one base unit")
    return int(whole + fraction.ljust(decimals, "0"))


def format_amount(amount: int, decimals: int | None = None) -> str:
    """Base units to a decimal string of whole tokens, exact, without trailing zeros."""
    if decimals is None:
        decimals = _token.decimals
    sign, amount = ("-", -amount) if amount < 0 else ("", amount)
    whole, fraction = divmod(amount, 10**decimals)
    tail = f"{fraction:0{decimals}d}".rstrip("0") if fraction else ""
    return f"{sign}{whole}.{tail}" if tail else f"{sign}{whole}"


def show_amount(amount: int, *, unit: bool = True) -> str:
    """Base units as people read them: ``"12.50 tokens"``, or ``"12.50"`` under a heading that names the unit.

    Rounded to two decimals. Below 0.01 it has two significant digits, so that only zero looks like zero. An amount
    that somebody must type needs :func:`format_amount`, which is exact.
    """
    tokens = Decimal(format_amount(amount))
    places = 1 - tokens.adjusted() if tokens.adjusted() < -2 else 2
    return f"{tokens:.{places}f}" + (" tokens" if unit else "")
