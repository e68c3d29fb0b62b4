"""Parses and formats amounts of money.

In the code, an amount is an integer of *base units*, the smallest unit of the ERC-20 currency. With 18 decimals,
`10**18` base units are shown as `1 TEST`. `use_currency` sets the currency for the whole process.
"""

import re
from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction
from typing import Final


@dataclass(frozen=True)
class Currency:
    """The ERC-20 in which a network stakes and pays."""

    symbol: str
    decimals: int


TEST_CURRENCY: Final = Currency("TEST", 18)
_in_use = TEST_CURRENCY


def use_currency(currency: Currency) -> None:
    """Read and show all amounts in this currency from now on. A process serves one network, so it has one currency."""
    global _in_use  # noqa: PLW0603
    _in_use = currency


def currency_symbol() -> str:
    """Return the symbol of the currency in use."""
    return _in_use.symbol


def parse_amount(text: str, decimals: int | None = None) -> int:
    """Convert text such as `12.5` to base units.

    Raises:
        ValueError: The text is no plain decimal number, or it is finer than one base unit.
    """
    decimals = _in_use.decimals if decimals is None else decimals
    match = re.fullmatch(r"(\d{1,39})(?:\.(\d{1,39}))?", text, re.ASCII)
    if match is None:
        raise ValueError(f"{text!r} is not an amount such as 12.5")
    integer_part = match[1]
    fraction = (match[2] or "").rstrip("0")
    if len(fraction) > decimals:
        raise ValueError(f"{text} is too fine for a currency with {decimals} decimals")
    return int(integer_part + fraction.ljust(decimals, "0"))


def format_amount(amount: int, decimals: int | None = None) -> str:
    """Convert base units to an exact decimal number without trailing zeros. `parse_amount` reads it back."""
    decimals = _in_use.decimals if decimals is None else decimals
    sign = "-" if amount < 0 else ""
    integer_part, fraction = divmod(abs(amount), 10**decimals)
    digits = f"{fraction:0{decimals}d}".rstrip("0")
    return f"{sign}{integer_part}.{digits}" if digits else f"{sign}{integer_part}"


def exact_amount(amount: int) -> str:
    """Return an amount with all its digits and the symbol, such as `0.125 TEST`."""
    return f"{format_amount(amount)} {_in_use.symbol}"


def brief_amount(amount: int, *, is_needed: bool = False) -> str:
    """Format an amount for pasting into a command, with six decimals or four significant digits.

    It is rounded down, so that a holder can spend all of it. With `is_needed` it is rounded up, so that it is enough.
    """
    digits_beyond_six_decimals = _in_use.decimals - 6
    digits_beyond_four_significant = len(str(amount)) - 4
    dropped_digits = max(0, min(digits_beyond_six_decimals, digits_beyond_four_significant))
    step: int = 10**dropped_digits
    if is_needed:
        amount += step - 1
    return exact_amount(amount // step * step)


def show_amount(amount: int, *, unit: bool = True, min_places: int = 2) -> str:
    """Format an amount for display: `12.50 TEST`, or `12.50` under a heading that names the currency.

    It is rounded to two decimals. Below 0.1 it has two significant digits, so that small amounts can be compared.
    """
    number = Decimal(format_amount(amount))
    # `adjusted()` is the exponent of the first significant digit: -3 for 0.0012, which then gets 4 places.
    places = max(min_places, 1 - number.adjusted())
    text = f"{number:.{places}f}"
    return f"{text} {_in_use.symbol}" if unit else text


def show_sum(*parts: int) -> list[str]:
    """Format a sum and then its parts like `show_amount`, with more decimals if they would not add up otherwise."""
    min_places = 2
    while True:  # It ends at the currency's decimals at the latest, where nothing is rounded.
        texts = [show_amount(amount, unit=False, min_places=min_places) for amount in (sum(parts), *parts)]
        if Fraction(texts[0]) == sum(map(Fraction, texts[1:])):
            return [f"{text} {_in_use.symbol}" for text in texts]
        min_places += 1
