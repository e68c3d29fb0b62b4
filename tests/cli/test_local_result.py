"""A local network ends with its command. Whatever stops that command, the model is written first."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from sentinel_market.cli import tuning
from sentinel_market.cli.local.crew import Cast, Crew
from sentinel_market.cli.local.processes import run_folder
from sentinel_market.errors import ConfigError, Fatal, PeerGone
from sentinel_market.result.folder import require_free


def train(folder: Path, monkeypatch: pytest.MonkeyPatch, stop: BaseException | None = None) -> None:
    def result(_: int, out: Path, **__: object) -> MagicMock:
        require_free(out)
        out.mkdir(parents=True)
        return MagicMock(steps=3, **{"spec.training.steps": 9})

    crew = MagicMock(**{"market.directory": folder / "run", "market.submitter.return_value.result": result})
    monkeypatch.setattr(tuning, "follow", MagicMock(side_effect=stop))
    monkeypatch.setattr(tuning, "published_steps", lambda *_: [MagicMock()])
    tuning.train_here(MagicMock(as_json=False), crew, MagicMock(prepared=None), folder / "out", 0)


@pytest.mark.parametrize("stop", [KeyboardInterrupt(), PeerGone("away")])
def test_it_is_saved_when_nobody_reads_the_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stop: BaseException
) -> None:
    monkeypatch.setattr("click.echo", MagicMock(side_effect=BrokenPipeError()))
    with pytest.raises(type(stop)):
        train(tmp_path, monkeypatch, stop)
    assert (tmp_path / "out").is_dir()


def test_it_is_saved_elsewhere_when_its_folder_was_taken_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "out").touch()
    with pytest.raises(ConfigError, match="exists already"):
        train(tmp_path, monkeypatch)
    assert f"is in {tmp_path / 'run' / 'saved-model'}" in capsys.readouterr().out


@pytest.mark.parametrize("nohup", [False, True])
def test_a_closed_terminal_is_one_ctrl_c(tmp_path: Path, nohup: bool) -> None:
    previous, stops = signal.signal(signal.SIGHUP, signal.SIG_IGN if nohup else lambda *_: None), 0
    with run_folder(tmp_path):
        for _ in range(2):
            try:
                os.kill(os.getpid(), signal.SIGHUP)
            except KeyboardInterrupt:
                stops += 1
    signal.signal(signal.SIGHUP, previous)
    assert stops == (0 if nohup else 1)


def test_no_child_outlives_a_killed_command(tmp_path: Path) -> None:
    (tmp_path / "child.py").write_text(
        "import multiprocessing, os, time\n"
        "os.kill(multiprocessing.parent_process().pid, 9)\n"
        "time.sleep(20)\n"
        "print('still here')\n"
    )
    command = (
        "import multiprocessing.forkserver, pathlib\n"
        "from sentinel_market.cli.local.processes import Nursery\n"
        "multiprocessing.forkserver.ensure_running()\n"  # before the Nursery asks it to load torch
        "Nursery().start('child', [], {}, pathlib.Path('log'), 'child').process.join()\n"
    )
    # The fork server holds the captured output open until its last child has ended.
    done = subprocess.run([sys.executable, "-c", command], cwd=tmp_path, capture_output=True, check=False)
    assert done.returncode == -signal.SIGKILL and "still here" not in (tmp_path / "log").read_text()


def test_a_diverged_run_is_saved_and_not_continued(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(Fatal):
        train(tmp_path, monkeypatch, Fatal("the model gives NaN or Inf"))
    said = capsys.readouterr().out
    assert "after step 3 is in" in said and "lower --learning-rate" in said and "job continue" not in said


def test_a_crew_needs_all_verifiers_to_begin_and_then_a_quorum() -> None:
    market, spec = MagicMock(**{"net.problem.return_value": ""}), MagicMock(**{"seats.num": 4, "seats.quorum": 3})
    crew = Crew(market, spec, Cast.of(0, 4))
    crew.verifiers = [MagicMock(exit_code=code) for code in (0, 0, 0, 4)]
    crew.check(begun=True)
    crew.wait()
    with pytest.raises(Fatal, match="exit code 4"):
        crew.check(begun=False)
    crew.verifiers[0] = MagicMock(exit_code=-9)
    with pytest.raises(Fatal, match="needs 3 verifiers"):
        crew.wait()
