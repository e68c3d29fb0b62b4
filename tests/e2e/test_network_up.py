"""The local network of `sentinel network up` serves a job, with its own verifiers and its default fees."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.demo.plan import DATA
from sentinel_market.network.hosting.bootstrap import OWN_VERIFIERS
from sentinel_market.network.testnet.process import find_free_port
from tests.support.command_line import PASSWORD, CommandLine

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(600)]


def assert_no_verifier_has_crashed(home: Path) -> None:
    """`sentinel network up` restarts a verifier that crashes, so only the logs show it."""
    logs = "".join((home / "logs" / f"{name}.log").read_text() for name in ("network", *OWN_VERIFIERS))
    assert "has ended, and starts again" not in logs and "Traceback" not in logs, logs


def test_both_verifiers_sign_a_job_and_neither_crashes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    sentinel = CommandLine(tmp_path / "home")
    environment = os.environ | {"SENTINEL_HOME": str(sentinel.home), "SENTINEL_PASSWORD": PASSWORD}

    with ExitStack() as cleanup:

        def start(*arguments: str) -> subprocess.Popen[bytes]:
            log = cleanup.enter_context(Path(f"{arguments[0]}.log").open("w"))
            command = [sys.executable, "-m", "sentinel_market", *arguments]
            process = cleanup.enter_context(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
            cleanup.callback(process.kill)
            return process

        sentinel("network", "up", "--detach", "--rpc-port", find_free_port(), "--port", find_free_port())
        cleanup.callback(sentinel, "network", "down")
        for name in ("alice", "bob"):
            sentinel("key", "new", name)
            sentinel("network", "faucet", name)
        sentinel("stake", "deposit", "alice", 1)
        worker = start("run", "worker", "alice")
        # A job with two verifiers needs both for each record.
        options = ("--offline", "--steps", "3", "--num-verifiers", "2", "--key", "bob", "--yes")
        tune = start("tune", "tiny", str(DATA / "train.jsonl"), *options)

        while tune.poll() is None:
            assert_no_verifier_has_crashed(sentinel.home)
            assert worker.poll() is None, Path("run.log").read_text()
            time.sleep(0.5)
        assert tune.returncode == 0, Path("tune.log").read_text()
        assert_no_verifier_has_crashed(sentinel.home)
