"""Fixtures for the tests of the verifier."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.verification.judge import Ruling, judge_evidence
from testbed.scripted_job import LocalStage


@pytest.fixture(autouse=True)
def _brief_loss_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """Check 8 rows instead of 64, which would cost more than a scripted round's own steps."""
    monkeypatch.setattr("sentinel_market.engine.steps.loss_check.loss_check_rows", lambda _: 8)


@pytest.fixture
def replay_in_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets a `Judge` replay its cases without a child process."""

    def judge_folder(folder: Path, *_: Any, **__: Any) -> Ruling:
        return judge_evidence(folder, lambda spec, stage: nullcontext(LocalStage(spec, stage)))

    monkeypatch.setattr("verifier.court.judging.judge_folder", judge_folder)
    monkeypatch.setattr("verifier.court.judging.require_working_devices", lambda *_: None)


@pytest.fixture
def keeps_newest(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Rigs the draw. A sample keeps its first update, or its newest at the verifiers whose accounts a test adds."""
    accounts: set[str] = set()

    def replaces(reservoir: Any, *_: Any) -> bool:
        return reservoir._session.participant.account in accounts

    monkeypatch.setattr("verifier.audits.reservoir.Reservoir._replaces", replaces)
    return accounts
