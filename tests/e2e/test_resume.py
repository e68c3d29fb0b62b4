"""Local runs whose processes are killed, and of which only the output folder survives."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.output.verify import find_changes
from testbed.models import ALL_CONFIGS, write_model
from tests.unit.submitter.support import chat_rows, write_rows

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(900)]

# The script trains once without a fault. Then it forks a process for each moment, which spares the imports.
SPOT_MACHINES = """
import json, os, re, shutil, signal, sys
import sentinel_market
from sentinel_market.train.planning import fitting, hyperparameters

options, moments = json.loads(sys.argv[1])

def tune(out):
    os.environ["SENTINEL_HOME"] = os.path.abspath(f"home-{out}")
    os.environ["XDG_CACHE_HOME"] = os.path.abspath(f"cache-{out}")
    sentinel_market.tune("base", "rows.jsonl", out=f"{out}/model", **options)

def kill_at(pattern, stop_signal):
    pending = [stop_signal]

    def watch(event, arguments):
        if pending and event in ("open", "os.rename", "os.remove") and re.search(pattern, f"{event} {arguments[0]}"):
            os.kill(os.getpid(), pending.pop())

    sys.addaudithook(watch)

tune("whole")
for number, moment in enumerate([*moments, None]):
    out = f"out-{number}" if moment else "resumed"
    if number:
        shutil.copytree(f"out-{number - 1}", out)
        # The later machines would plan otherwise.
        hyperparameters.choose_batch_size = lambda *_, **__: 6
        fitting.choose_microbatch_size = lambda _: 1
    child = os.fork()
    if not child:
        if moment:
            kill_at(*moment)
        tune(out)
        os._exit(0)
    print("exit code", os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


def train_on_spot_machines(options: dict[str, object], moments: list[tuple[str, int]]) -> list[int]:
    """Send a signal before each of these file operations, and move the run. Return the steps from which it resumed."""
    command = [sys.executable, "-u", "-c", SPOT_MACHINES, json.dumps([options, moments])]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}  # Threads do not survive a fork.
    process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    codes = [int(code) for code in re.findall(r"exit code (\S+)", process.stdout)]
    assert codes == [*(-stop_signal for _, stop_signal in moments), 0], process.stderr
    assert read_files(Path("resumed/model")) == read_files(Path("whole/model"))
    assert find_changes(Path("resumed/model")) == []
    return [int(step) for step in re.findall(r"resumes after step (\d+)", process.stdout)]


def read_files(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.fixture(autouse=True)
def in_a_folder_with_a_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with mock.patch.dict(ALL_CONFIGS["llama-3.2"], num_hidden_layers=1):
        byte_tokenizer().save_pretrained(write_model(tmp_path / "base"))


def test_a_killed_run_resumes_from_a_copy_of_its_folder_to_the_same_bits() -> None:
    write_rows(Path("rows.jsonl"), chat_rows(60))
    options = {"steps": 6, "eval_steps": 2, "save_steps": 2, "save_total_limit": 1, "metrics": "exact", "max_tokens": 2}
    moments = [
        r"os.rename .*run-state/blobs/",  # The first checkpoint is being saved.
        r"open .*scratch/loss.csv",  # Half of checkpoint-2 is written.
        r"os.remove .*run-state/blobs/",  # Step 4 is saved, and the older blobs are still there.
        r"os.rename .*checkpoint-2",  # There is one checkpoint too many.
        r"os.rename .*state.json",  # The blobs of step 6 are saved, but not its state.
        r"os.rename .*scratch/run.json",  # The result lacks only its record.
        r"os.remove .*out-\d/model/README.md",  # That partial result is being deleted.
        r"os.rename .*unfinished-.*run.json",  # The metrics are being added.
        r"os.remove .*state.json",  # Everything else is done.
    ]
    steps = train_on_spot_machines(options, [(moment, signal.SIGKILL) for moment in moments])
    assert steps == [2, 4, 4, 4, 6, 6, 6, 6]
    assert [path.name for path in Path("resumed/model").glob("checkpoint-*")] == ["checkpoint-6"]
    assert not Path("resumed/model/run-state").exists()
