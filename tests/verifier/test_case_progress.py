"""What the court will take later is sent again; what it refuses is not."""

from __future__ import annotations

import asyncio

import pytest

from sentinel_market.errors import Rejected
from verifier.cases import case_progress


def test_a_call_is_repeated_until_the_contract_takes_it(monkeypatch: pytest.MonkeyPatch) -> None:
    answers: list[Rejected | str] = [Rejected("SlashRateExceeded", "later"), Rejected("AreaPaused", "later"), "0x01"]
    slept: list[float] = []

    def call(case_id: bytes, seat: int) -> str:
        assert (case_id, seat) == (b"case", 2)
        answer = answers.pop(0)
        if isinstance(answer, Rejected):
            raise answer
        return answer

    async def sleep(seconds: float) -> None:
        slept.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    assert asyncio.run(case_progress.taken(call, b"case", 2)) == "0x01"
    assert slept == [0.5, 1.0]
    answers = [Rejected("NoBond", "there is none"), "0x01"]
    with pytest.raises(Rejected, match="there is none"):
        asyncio.run(case_progress.taken(call, b"case", 2))
