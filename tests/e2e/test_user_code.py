"""GRPO jobs on one live network, whose rewards and tools run at the submitter and stay private."""

from __future__ import annotations

import base64
import json
import os
import re
import shlex
import socket
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner
from tenacity import Retrying, stop_after_delay, wait_fixed

import sentinel_market
from sentinel_market.cli.main import cli
from sentinel_market.submitter import Client, Options
from sentinel_market.train.output.record import read_record
from sentinel_market.train.output.weights import ADAPTER_FILE
from testbed import agents
from testbed.network import LabNetwork
from testbed.ports import find_free_port
from tests.e2e.test_tune import sentinel
from tests.unit.submitter.support import write_rows

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(900)]

CODE = Path(__file__).parents[1] / "support" / "user_code.py"
SOURCE_MARKER = "only-in-the-source-5f1c"
COLUMN_MARKER = "only-in-a-column-93ab"
PROMPT_MARKER = "A public game"
TRAINING = {"objective": "grpo", "steps": 3, "batch_size": 8, "group_size": 4, "max_tokens": 40, "bits": 8}
# With `keep_history`, the coordinator deletes no update before the scan.
MARKET = {"price": 0.01, "budget": 5, "audit": "all", "keep_history": True}
TUNE = "tune agent rows.jsonl --yes"


@pytest.fixture(scope="module")
def network(tmp_path_factory):
    with LabNetwork(tmp_path_factory.mktemp("network")) as running:
        running.start_verifiers()
        running.start_worker("worker")
        running.wait_until_listed()
        yield running
        running.require_alive()


@pytest.fixture(autouse=True)
def as_the_submitter(network, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in network.get_environment("submitter").items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    agents.write_agent(tmp_path / "agent")
    write_rows(Path("rows.jsonl"), [{"prompt": f"{PROMPT_MARKER} {row}", "hidden": COLUMN_MARKER} for row in range(20)])
    for name, values in (("local.toml", TRAINING), ("job.toml", TRAINING | MARKET)):
        Path(name).write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items()))


def find_files(folder: Path, marker: str) -> list[Path]:
    """Return the files that have a text, also in hex, in base64, or as token ids in tensors or in JSON."""
    ids = agents.agent_tokenizer().encode(marker, add_special_tokens=False)
    raw = [marker.encode(), *(np.array(ids, dtype).tobytes() for dtype in ("<i2", "<i4", "<i8"))]
    forms = [*raw, marker.encode().hex().encode(), *(comma.join(map(str, ids)).encode() for comma in (",", ", "))]
    forms += [base64.urlsafe_b64encode(data[shift:])[:-4] for data in raw for shift in range(3)]
    found = []
    for path in filter(Path.is_file, folder.rglob("*")):
        with suppress(FileNotFoundError):
            content = path.read_bytes()
            if any(form in content for form in forms):
                found.append(path)
    return found


def assert_private(network: LabNetwork) -> None:
    """Scan the coordinator's blobs and database, the homes of the worker and the verifier, all logs and the result."""
    home = network.submitter_settings.home

    def find_outside(marker: str) -> list[Path]:
        return [path for path in find_files(network.directory, marker) if home not in path.parents]

    assert SOURCE_MARKER in CODE.read_text()
    assert find_files(home, COLUMN_MARKER)
    # The scan reaches the data's token ids, the job file and the messages at the coordinator.
    for public in (PROMPT_MARKER, '"answering_key"', "frac_reward_zero_std"):
        assert any(home.parent not in path.parents for path in find_outside(public)), public
    assert find_outside(COLUMN_MARKER) == find_outside(SOURCE_MARKER) == find_files(Path("out"), SOURCE_MARKER) == []


def assert_has_local_bits(flags: str) -> None:
    sentinel(*shlex.split(f"{TUNE} {flags} --config local.toml --local --out alone"))
    assert Path("alone", ADAPTER_FILE).read_bytes() == Path("out", ADAPTER_FILE).read_bytes()
    assert read_record(Path("out")).validation_reward == pytest.approx(read_record(Path("alone")).validation_reward)


def count_calls(name: str) -> int:
    path = Path("calls.txt")
    return path.read_text().split().count(name) if path.exists() else 0


def train(network: LabNetwork, flags: str, *, calls: str, market_flags: str = "") -> str:
    """Run a job whose code logs `calls`, and return the rollouts of its last step."""
    command = shlex.split(f"{TUNE} {flags} {market_flags} --config job.toml --out out")
    sentinel(*command, "--dry-run")
    quote_calls = count_calls(calls)
    sentinel(*command)
    assert count_calls(calls) >= 2 * quote_calls + TRAINING["steps"]
    sentinel("model", "verify", "out")
    assert_private(network)
    assert_has_local_bits(flags)
    rollouts = Path("out/rollouts/step-3.jsonl").read_text()
    assert rollouts == Path("alone/rollouts/step-3.jsonl").read_text()
    assert len({json.loads(line)["reward"] for line in rollouts.splitlines()}) > 1
    return rollouts


def test_a_reward_that_imports_a_library(network):
    train(network, f"--reward {CODE}:divisors --reward length", calls="library")


def test_a_tool_with_sqlite(network):
    flags = f"--environment {CODE}:Database --max-tool-calling-iterations 2"
    train(network, flags, calls="sqlite", market_flags=f"--allow-workers {network.identities['worker'].account}")


def test_a_tool_of_an_mcp_server(network, monkeypatch):
    port = find_free_port()
    monkeypatch.setenv("MCP_URL", f"http://127.0.0.1:{port}/mcp")
    with subprocess.Popen([sys.executable, "-P", CODE, str(port)]) as server:
        try:
            Retrying(stop=stop_after_delay(120), wait=wait_fixed(0.2))(
                socket.create_connection, ("127.0.0.1", port)
            ).close()
            flags = f"--tool {CODE}:guess --reward {CODE}:divisors --max-tool-calling-iterations 1"
            assert "sq4" in train(network, flags, calls="mcp", market_flags="--open-tools")
        finally:
            server.kill()


class StubJudge(BaseHTTPRequestHandler):
    def do_POST(self):
        assert self.path == "/v1/chat/completions"
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        message = {"role": "assistant", "content": str(len(request["messages"][-1]["content"]) % 7)}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"object": "chat.completion", "choices": [{"message": message}]}).encode())

    def log_request(self, *_):
        with Path("calls.txt").open("a") as file:
            file.write("judge\n")


def test_a_judge_behind_an_openai_compatible_endpoint(network, monkeypatch):
    with HTTPServer(("127.0.0.1", 0), StubJudge) as server:
        monkeypatch.setenv("JUDGE_URL", f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever).start()
        try:
            train(network, f"--reward {CODE}:judge", calls="judge")
        finally:
            server.shutdown()


def test_a_simulated_user(network):
    flags = f"--environment {CODE}:Customer --reward {CODE}:divisors --max-tool-calling-iterations 2"
    assert "More<|end|>" in train(network, flags, calls="user")


def test_a_closure_from_python_runs_in_the_main_thread():
    threads = set()

    def lengths(completion_ids, **kwargs):
        threads.add(threading.current_thread())
        return list(map(len, completion_ids))

    result = sentinel_market.tune("agent", "rows.jsonl", network=True, rewards=[lengths], **TRAINING, **MARKET)
    assert result.record.steps == 3
    assert result.record.validation_reward > 0
    assert threads == {threading.main_thread()}


def test_a_failing_reward_suspends_the_job_and_the_same_command_finishes_it(network):
    source = "def f(completion_ids, trainer_state, **_):\n    assert {}\n    return list(map(len, completion_ids))\n"
    Path("reward.py").write_text(source.format("trainer_state.global_step < 2"))
    command = shlex.split(f"{TUNE} --reward reward.py:f --config job.toml --out out --json")
    failed = CliRunner().invoke(cli, command)
    output = " ".join(failed.output.split())
    assert failed.exit_code == 2, output
    assert "(reward.py, line 2) failed on row" in output

    Path("reward.py").write_text(source.format("True"))
    number = json.loads(sentinel(*command))["job"]
    assert f"Job {number} keeps its steps" in output
    assert_has_local_bits("--reward reward.py:f")
    with Client() as client:
        assert not client.job(number).history().burnt_deposits
    sentinel(*shlex.split(f"job continue {number} --reward reward.py:f --steps 1 --price 0.01 --out more --yes"))
    assert read_record(Path("more")).end.steps == 4


@pytest.mark.parametrize("machine", ["same", "other"])
def test_job_watch_answers_also_without_the_wallet(machine, monkeypatch):
    Path("reward.py").write_text("def f(completion_ids, **_):\n    return list(map(sum, completion_ids))\n")
    with Client() as client:
        options = Options(name=machine, rewards=["length", "reward.py:f"], **TRAINING, **MARKET)
        job = client.post(client.quote("agent", "rows.jsonl", options))
        folder = job.answering_folder()
    reward, flags = "reward.py:f", []
    with monkeypatch.context() as patch:
        if machine == "other":
            folder.rename("answering")
            reward = f"{Path('reward.py').rename('moved.py')}:f"
            flags = ["--answer-from", "answering", "--reward", reward]
            patch.setenv("SENTINEL_HOME", str(Path("empty").absolute()))
            patch.delenv("SENTINEL_PASSWORD")
        assert "step 3/3" in sentinel("job", "watch", str(job.number), *flags)
    sentinel("job", "pull", str(job.number), "out")
    assert_has_local_bits(f"--reward length --reward {reward}")


STUCK_GAME = """
import os, pathlib, time
from testbed.agents import Guess

class Game(Guess):
    def guess(self, number: int) -> str:
        '''Guess the number.

        Args:
            number: From 0 to 2.
        '''
        if os.environ.get("STICKS") and self.points and pathlib.Path("scored").exists():
            pathlib.Path("stuck").touch()
            time.sleep(900)
        return super().guess(number)

def note_step(completions, trainer_state, **_):
    if trainer_state.global_step == 1:
        pathlib.Path("scored").touch()
    return [0] * len(completions)
"""


def test_tune_is_killed_in_mid_episode_and_one_of_two_watchers_finishes_the_job():
    Path("game.py").write_text(STUCK_GAME)
    flags = "--environment game.py:Game --reward game.py:note_step --max-tool-calling-iterations 2"
    with ExitStack() as cleanup:

        def start(command: str, log: str, **variables: str) -> subprocess.Popen[bytes]:
            output = cleanup.enter_context(Path(log).open("w"))
            arguments = [sys.executable, "-m", "sentinel_market", *shlex.split(command)]
            environment = os.environ | variables | {"PYTHONPATH": str(CODE.parents[2])}
            process = cleanup.enter_context(subprocess.Popen(arguments, stdout=output, stderr=output, env=environment))
            cleanup.callback(process.kill)
            return process

        tune = start(f"{TUNE} {flags} --open-tools --config job.toml --out out", "tune.log", STICKS="1")
        while not Path("stuck").exists():
            assert tune.poll() is None, Path("tune.log").read_text()
            time.sleep(0.2)
        tune.kill()
        tune.wait()
        (number,) = re.findall(r"Job (\d+) trains only", Path("tune.log").read_text())

        Path("wrong").mkdir()
        refused = CliRunner().invoke(cli, ["job", "watch", number, "--answer-from", "wrong"])
        assert (refused.exit_code, "has no answering key" in " ".join(refused.output.split())) == (2, True)

        watchers = {log: start(f"job watch {number}", log) for log in ("first.log", "second.log")}
        for log, watcher in watchers.items():
            assert watcher.wait() == 0, Path(log).read_text()
    assert sum("only watches" in Path(log).read_text() for log in watchers) == 1
    sentinel("job", "pull", number, "out")
    assert_has_local_bits(flags)
    with Client() as client:
        assert not client.job(int(number)).history().burnt_deposits
