"""The mirror of PayMath.sol: what the vectors say, and what must hold of every division of money."""

from __future__ import annotations

from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from sentinel_market.domain.pay_math import BPS, bond_of, forfeit, slash_ask, split
from tests.vectors import make_pay_math

amounts = st.integers(0, 2**96 - 1)
shares = st.integers(0, BPS)
heads = st.integers(1, 32)


def test_the_vectors_that_solidity_reads_are_ours() -> None:
    written = Path(make_pay_math.__file__).with_name("pay_math.json").read_text()
    assert written == make_pay_math.text(), "a rule changed: run tests/vectors/make_pay_math.py and read the difference"


@given(amounts, shares, heads, st.integers(BPS, 50_000), amounts)
def test_the_bonds_of_a_quorum_cover_the_slash(lock: int, severity: int, quorum: int, gamma: int, least: int) -> None:
    ask = slash_ask(lock, severity)
    assert ask <= lock
    assert quorum * bond_of(ask, gamma, quorum, least) >= ask


@given(amounts, amounts, heads)
def test_a_forfeited_bond_adds_up(amount: int, fee: int, signers: int) -> None:
    parts = forfeit(amount, fee, signers)
    assert sum(parts) <= amount and min(parts) >= 0
    assert parts.to_arbitrator <= fee and parts.to_arbitrator % signers == 0


@given(amounts, heads, st.integers(0, 7_000), st.integers(0, 4_000), amounts)
def test_a_slash_adds_up(amount: int, reporters: int, verifiers: int, submitter: int, cap: int) -> None:
    verifiers = min(verifiers, 7_000 - submitter)
    parts = split(amount, reporters, verifiers, submitter, cap)
    assert parts.to_reporters % reporters == 0 and parts.to_submitter <= cap
    assert (amount - sum(parts)) * 10 >= amount * 3, "never under the floor of 30 %"
