"""``docs/threats.md`` names each threat of the design, and a Solidity test that exists."""

from __future__ import annotations

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
ROW = re.compile(r"^\| ([^|]+) \| [^|]+ \| `(\w+)\.(test\w+)` \|$", re.MULTILINE)
THREATS = {
    "unbond front-runs slash",
    "slash blocked by a same-block action",
    "slash request that lapses",
    "self-slash to exit early",
    "early return in a batch",
    "replay across chain, contract, job, slot, nonce",
    "signature malleability as replay key",
    "duplicate signer",
    "flash-staked verifier",
    "sybil heads",
    "spam reports",
    "report front-running",
    "key rotation to disown work",
    "offline accused",
    "silent arbitrator",
    "parameter change mid-case",
    "rounding dust",
    "fee-on-transfer token",
    "rebasing token",
    "false-returning token",
    "reentrant token",
    "tokens of 0, 6 and 18 decimals",
    "push-payment griefing",
    "unbounded loops",
    "leaves above the total",
    "a leaf of another job or account",
    "64-byte leaf",
    "old worker's claim draining its successor",
    "slot squatting",
    "dust stakes",
    "off-by-one windows",
    "ERC-1271/7702 ambiguity",
    "back-dated times",
    "evidence unavailable",
    "one seat pays a friend",
    "case against a seat takes a worker's pay",
    "friendly seat loses a case on purpose",
    "governor takes stake",
    "job that stands still holds stakes",
    "stolen hot key",
}


def test_every_threat_has_a_test() -> None:
    page = (ROOT / "docs" / "threats.md").read_text()
    rows = ROW.findall(page)
    assert len(rows) == page.count("\n| ") - page.count("\n| threat |"), "a row names no test"
    assert {threat for threat, _, _ in rows} >= THREATS
    for threat, file, name in rows:
        source = ROOT / "contracts" / "test" / f"{file}.t.sol"
        assert source.exists() and f"function {name}(" in source.read_text(), f"{threat}: there is no {file}.{name}"
