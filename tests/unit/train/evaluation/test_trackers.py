"""Curves in the real trackers, and what a job file tells of its submitter's machine."""

import json
import shutil
import sys
from contextlib import closing
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from sentinel_market.protocol.job import JobSpec
from sentinel_market.train.evaluation.trackers import CurveReporter
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.errors import ConfigError
from tests.support.command_line import CommandLine
from tests.unit.submitter.support import chat_rows, quote, write_rows


@pytest.fixture
def spec(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> JobSpec:
    """The job file of a model and data that lie in a folder called private."""
    monkeypatch.chdir(tmp_path)
    model = shutil.copytree(tiny_model(), tmp_path / "private" / "model")
    config = json.loads((model / "config.json").read_text())
    paths = dict.fromkeys(("_name_or_path", "name_or_path", "cache_dir"), str(model))
    (model / "config.json").write_text(json.dumps(config | paths))
    data = write_rows(tmp_path / "private" / "customers.jsonl", chat_rows(40))
    return quote(model, rows=str(data), steps=4).spec


def test_a_job_file_has_no_local_path(spec: JobSpec) -> None:
    assert [word for word in (b"/", b"private", b"customers") if word in spec.to_bytes()] == []


@pytest.mark.slow
def test_points_reach_both_trackers_and_are_not_repeated(
    spec: JobSpec, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import wandb

    monkeypatch.setenv("WANDB_MODE", "offline")
    with closing(CurveReporter(["tensorboard", "wandb"], spec, run_name="mine")) as curves:
        curves.report({("train/loss", 1): 3.0, ("train/loss", 2): 2.0})
        curves.report({("train/loss", 1): 3.0, ("train/loss", 2): 2.0, ("eval/loss", 0): 4.125})
    wandb.teardown()

    events = EventAccumulator(str(tmp_path / "runs" / "mine")).Reload()
    assert [(point.step, point.value) for point in events.Scalars("train/loss")] == [(1, 3.0), (2, 2.0)]
    assert [(point.step, point.value) for point in events.Scalars("eval/loss")] == [(0, 4.125)]
    (run,) = tmp_path.glob("wandb/offline-run-*/*.wandb")
    assert all(part in run.read_bytes() for part in (b"train/loss", b"eval/loss", b"4.125", b"learning_rate"))


def test_a_tracker_fails_only_before_the_start(spec: JobSpec, caplog: pytest.LogCaptureFixture) -> None:
    Path("runs").write_text("")
    with pytest.raises(ConfigError, match="tensorboard cannot start"):
        CurveReporter(["tensorboard"], spec, run_name="mine")
    Path("runs").unlink()
    with closing(CurveReporter(["tensorboard"], spec, run_name="mine")) as curves:
        curves.report({("train/loss", 2**70): 1.0})
        curves.report({("train/loss", 2**71): 1.0})
    assert caplog.text.count("has stopped") == 1


def test_a_missing_package_is_named_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "wandb", None)
    output = CommandLine(tmp_path)("tune", "no-model", "no-data", "--report-to", "wandb", code=2).output
    assert "pip install wandb" in output
