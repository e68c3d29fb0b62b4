"""Fixtures for the tests of the verifier."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.protocol.market import LeaseId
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
def drawn(monkeypatch: pytest.MonkeyPatch) -> set[tuple[int, LeaseId]]:
    """Lets a test choose the draws of the first verifier, as pairs of a training round from 1 and a worker."""
    chosen: set[tuple[int, LeaseId]] = set()
    accounts: list[str] = []

    def choose(spec: Any, record: Any, _block_hash: str, *, verifier: str, **_: Any) -> list[Any]:
        accounts.append(verifier)
        number = max(record.cursors) // spec.training.local_steps
        is_first = verifier == min(accounts, key=str.lower)
        return [work for work in record.work if is_first and (number, work.worker) in chosen]

    monkeypatch.setattr("verifier.audits.draws.list_draws", choose)
    return chosen
