"""Tables, amounts and JSON as the commands print them."""

from http import HTTPStatus
from unittest.mock import MagicMock, Mock

import pytest

from sentinel_market.cli.output import format_fields, format_paragraph, format_table, to_json
from sentinel_market.cli.status import _describe_work
from sentinel_market.utils.amounts import TEST_CURRENCY, brief_amount, parse_amount, show_amount, show_sum, use_currency

HEADER = ("NAME", "WHAT", "TRANSACTION")
WIDE_ROWS = [("0x" + "a" * 40, "many words " * 30, "b"), ("alice", "0x" + "a" * 40, "0x" + "b" * 64)]


@pytest.mark.parametrize(
    ("exact", "shown"),
    [
        ("0", "0.00"),
        ("12.5", "12.50"),
        ("9.996", "10.00"),
        ("0.0123", "0.012"),
        ("0.000123", "0.00012"),
        ("9" * 35, "9" * 35 + ".00"),
    ],
)
def test_amounts(exact: str, shown: str) -> None:
    use_currency(TEST_CURRENCY)
    assert show_amount(parse_amount(exact)) == f"{shown} TEST"


@pytest.mark.parametrize(
    ("parts", "shown"),
    [("1.5 0.501", "2.00 1.50 0.50"), ("0.564 1.043", "1.607 0.564 1.043"), ("0.0123 1.9877", "2.000 0.012 1.988")],
)
def test_the_shown_parts_add_up_to_the_shown_sum(parts: str, shown: str) -> None:
    use_currency(TEST_CURRENCY)
    assert show_sum(*map(parse_amount, parts.split())) == [f"{text} TEST" for text in shown.split()]


@pytest.mark.parametrize(
    ("exact", "held", "needed"),
    [
        ("0", "0", "0"),
        ("12.5", "12.5", "12.5"),
        ("0.005417333333333424", "0.005417", "0.005418"),
        ("99.99999999", "99.999999", "100"),
        ("0.0000000123456", "0.00000001234", "0.00000001235"),
    ],
)
def test_a_brief_amount_can_be_spent_or_is_enough(exact: str, held: str, needed: str) -> None:
    use_currency(TEST_CURRENCY)
    amount = parse_amount(exact)
    assert brief_amount(amount) == f"{held} TEST"
    assert brief_amount(amount, is_needed=True) == f"{needed} TEST"


def test_json_keeps_large_amounts_exact() -> None:
    values = (10**20, 3, b"\x01", True, None, 1.5, HTTPStatus.OK)
    assert to_json(values) == ["100000000000000000000", 3, "0x01", True, None, 1.5, "ok"]


def test_columns_are_aligned() -> None:
    assert format_table(("A", "BB", ""), [(123, "x", "")]) == "A    BB\n123  x"
    assert format_fields({"Key": "alice", "Wallet": 5}) == "Key     alice\nWallet  5"


def test_text_of_strangers_is_no_markup_and_cannot_steer_the_terminal() -> None:
    assert format_paragraph("[red]a[/red] :smile: \x1b[2J\n") == r"[red]a[/red] :smile: \x1b[2J\n"


def test_piped_output_does_not_wrap() -> None:
    assert len(format_table(HEADER, WIDE_ROWS).splitlines()) == 1 + len(WIDE_ROWS)


@pytest.mark.parametrize(("row", "fits"), [(WIDE_ROWS[0], True), (WIDE_ROWS[1], False)])
def test_a_terminal_wraps_only_between_words(monkeypatch: pytest.MonkeyPatch, row: tuple[str, ...], fits: bool) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    text = format_table(HEADER, [row])
    assert (max(map(len, text.splitlines())) <= 80) == fits
    assert sorted(text.split()) == sorted(" ".join([*HEADER, *row]).split())


@pytest.mark.parametrize("amount", [0, 10**16])
def test_a_drop_names_only_a_deposit_that_it_has_burnt(amount: int) -> None:
    status = MagicMock(program=None, drops=[Mock(job=1, time=10**9, amount=amount, reason="it was struck out")])
    assert ("burnt" in dict(_describe_work(status))["Dropped"]) == bool(amount)
