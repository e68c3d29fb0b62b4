"""The measurement on real models, with a tiny one."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from lab.bench import real, recording
from lab.bench.recording import Recording
from tests.support.models import chats, model_of, write_model


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Recording:
    corpus = chats()
    for module in (real, recording):
        monkeypatch.setattr(module, "corpus_of", lambda *_: corpus)
        monkeypatch.setattr(module, "MICROBATCHES", 2)
    monkeypatch.setattr(real, "ONSET", 2)
    monkeypatch.setattr(real, "STEPS", 4)
    return Recording(model_of(write_model(tmp_path / "model")), tmp_path / "runs", 0)


def test_a_recording_goes_on_where_it_stopped_and_a_false_frame_in_it_is_counted(run: Recording) -> None:
    assert "| all | 6 | 0 |" in real.honest_table(run.model, run.folder, 6)
    frames = torch.load(run.path(0))
    frames[0]["activation"].zero_()
    torch.save(frames, run.path(0))
    assert "| all | 12 | 1 |" in real.honest_table(run.model, run.folder, 12)
    unbroken = Recording(run.model, run.folder / "other", 0)
    unbroken.record(2)
    torch.testing.assert_close(run.state(), unbroken.state(), rtol=0, atol=0)


def test_runs_that_were_measured_elsewhere_are_left_out(run: Recording) -> None:
    assert "| all | 6 |" in real.honest_table(run.model, run.folder, 30, first_run=1)
    assert not run.path(0).exists()


def test_each_attack_is_tried_once(run: Recording) -> None:
    tried: list[str] = []
    real.attack_table(run, ["zeros"], tried.append)
    table = real.attack_table(run, ["zeros", "identity"], tried.append)
    assert len(tried) == 4, "an honest run, zeros in both directions, identity"
    assert "| zeros:direction=backward | 0 | 0 |" in table and "| identity | 0 | 0 |" in table


def test_an_attack_leaves_no_trace_in_the_next_trial(run: Recording) -> None:
    trial = real.Trial(run, ["zeros"])
    before = trial.outcome("")
    assert trial.outcome("zeros")["waits"] == [0]
    assert trial.outcome("") == before and before["loss"] > 0
