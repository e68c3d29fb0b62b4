"""Random histories on a real chain: balances, states and errors are those of books that Python keeps by itself.

``make soak`` plays many more (``SOAK=1``). To repeat a history, put its seed into ``SEEDS``.
"""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from tests.differential.history import History
from tests.differential.world import world

SOAK = bool(os.environ.get("SOAK"))
SEEDS = random.sample(range(10**9), 500) if SOAK else [5, 21, 23, 30, 62, 186]
"""These few reach as much as 131 seeds together. Choose them anew when the moves change."""
MOVES = 160
MUST_HAPPEN = {
    *(f"{way} {end}" for way in ("report", "complaint") for end in ("upheld", "overturned", "inconclusive")),
    *("reportEquivocation", "reportSeatEquivocation", "equivocation upheld", "settleBond", "EarlierCaseOpen"),
    *("claim", "held", "void", "pay returned", "pay expired", "RateExceeded", "TotalExceeded", "VotesMissing"),
    *("requestClose", "withdrawRefund", "withdrawFees", "releaseSlot", "releaseSeat", "LockPledged"),
    *("withdraw", "withdrawCredits", "JobLimitExceeded", "TotalLimitExceeded", "EarlierReportOpen"),
}
"""Histories that never get this far would agree with any contract."""


@pytest.mark.chain
@pytest.mark.timeout(3_600 if SOAK else 300)
def test_the_contracts_do_what_the_books_say(tmp_path: Path) -> None:
    seen: set[str] = set()
    with world(tmp_path) as chain:
        for seed in SEEDS:
            history = History(chain, seed)
            try:
                history.play(MOVES)
            except AssertionError as error:
                error.add_note("\n".join([f"The history of seed {seed}:", *history.log]))
                raise
            seen |= history.seen
    assert MUST_HAPPEN - seen == set()
