"""``sentinel tune`` as a new user runs it: no network, no key, one command."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
from pathlib import Path

import pytest

from sentinel_market.demo.play import DATA, MODEL
from sentinel_market.result.receipt import read_receipt
from sentinel_market.result.verify import changes
from tests.e2e.test_demo import SENTINEL, alive, process_ids

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]


def start(folder: Path, *arguments: str) -> subprocess.Popen[str]:
    environment = {**os.environ, "SENTINEL_HOME": str(folder / "home")}
    return subprocess.Popen(
        [SENTINEL, *arguments],
        cwd=folder,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )


def test_a_public_model_learns(tmp_path: Path) -> None:
    """The only test that trains a real model. It needs the model hub, or the hub's cache, and fails without."""
    process = start(tmp_path, "tune", MODEL, str(DATA / "train.jsonl"), "--budget", "5", "--steps", "6", "--json")
    printed, screen = process.communicate("y\n")
    assert process.returncode == 0, screen + printed
    told = json.loads(printed)
    assert told["steps"] == 6 and told["figures"]["banned"] == 0
    assert told["figures"]["held_out_loss"] < told["figures"]["first_loss"] / 2
    # Six steps teach the short form of an answer, and not yet the right command.
    words = {when: sum(len(one[when].split()) for one in told["answers"]) for when in ("before", "after")}
    assert len(told["answers"]) == 3 and 0 < words["after"] <= words["before"] / 2, screen
    assert (tmp_path / told["result"] / "adapter_model.safetensors").exists()
    assert changes(tmp_path / told["result"]) == []


def test_ctrl_c_saves_the_checkpoint_and_other_workers_go_on_from_it(tmp_path: Path) -> None:
    (tmp_path / "texts").mkdir()
    for name in ("fox", "cat"):
        (tmp_path / "texts" / f"{name}.txt").write_text("".join(f"The {name} ran {n} miles. " for n in range(40)))
    process = start(tmp_path, "tune", MODEL, "texts", "--offline", "--steps", "250", "--out", "my model", "--yes")
    assert process.stdout is not None
    assert any(line.startswith("checkpoint") for line in process.stdout), process.communicate()
    os.killpg(process.pid, signal.SIGINT)
    printed, errors = process.communicate()
    assert process.returncode == 130 and "The job stops here" in printed and "Traceback" not in errors
    assert len(process_ids(tmp_path / "home" / "runs")) == 7 and alive(tmp_path / "home" / "runs") == []

    advice = shlex.split(printed.partition("To go on: sentinel ")[2])
    process = start(tmp_path, *advice, "--replicas", "2", "--steps", "5", "--out", "more", "--yes")
    told = process.communicate()
    assert process.returncode == 0, told
    old, new = read_receipt(tmp_path / "my model"), read_receipt(tmp_path / "more")
    assert (new.spec.start.steps, new.steps, len(new.shares_ppm)) == (old.steps, 5, 2)
    assert old.figures.first_loss and old.figures.last_loss and new.figures.first_loss
    assert abs(new.figures.first_loss - old.figures.last_loss) < (old.figures.first_loss - old.figures.last_loss) / 10
