"""Fixtures for the tests of the verifier."""

from pathlib import Path
from typing import Any

import pytest

from sentinel_market.verification.judge import Ruling, judge_evidence
from testbed.scripted_job import open_local_stages


@pytest.fixture(autouse=True)
def _brief_loss_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """Check 8 rows instead of 64, which would cost more than a scripted round's own steps."""
    monkeypatch.setattr("sentinel_market.engine.steps.loss_check.loss_check_rows", lambda _: 8)


@pytest.fixture
def replay_in_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets a `Judge` replay its cases without a child process."""

    def judge_folder(folder: Path, *_: Any, **__: Any) -> Ruling:
        return judge_evidence(folder, open_local_stages)

    monkeypatch.setattr("verifier.court.judging.judge_folder", judge_folder)
    monkeypatch.setattr("verifier.court.judging.require_working_devices", lambda *_: None)


@pytest.fixture
def keeps_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rigs the draw, so that each pay period keeps its first update."""
    monkeypatch.setattr("sentinel_market.verification.periods.replaces_kept", lambda *_, **__: False)
