"""Child processes end with their parent, and a local node that cannot start says why."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import psutil
import pytest

from sentinel_market.network.testnet.process import ServerProcess, wait_until_ready
from sentinel_market.utils.errors import ChainMismatchError, ConfigError
from testbed.local_chain import LocalChain
from testbed.localnet import LocalNet

PARENT = """
import sys, time
from pathlib import Path
from sentinel_market.network.testnet.process import ServerProcess
child = ServerProcess([sys.executable, "-c", sys.argv[2]], log_file=Path(sys.argv[1]))
print("ready", flush=True)
time.sleep(600)
"""
GRANDCHILD = (
    "import subprocess, sys, time; p = subprocess.Popen(['sleep', '601']); print(p.pid, flush=True); time.sleep(600)"
)


def has_ended(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def wait_for(condition: Callable[[], object], seconds: float = 60.0) -> bool:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        if condition():
            return True
        time.sleep(0.02)
    return False


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_children_and_grandchildren_end_with_the_parent(tmp_path: Path, number: signal.Signals) -> None:
    log = tmp_path / "log"
    with subprocess.Popen(
        [sys.executable, "-c", PARENT, str(log), GRANDCHILD], stdout=subprocess.PIPE, text=True
    ) as parent:
        assert parent.stdout is not None
        assert parent.stdout.readline() == "ready\n"
        assert wait_for(lambda: log.exists() and log.read_text().strip())
        grandchild = int(log.read_text())
        assert not has_ended(grandchild)
        parent.send_signal(number)
    assert wait_for(lambda: has_ended(grandchild))


def test_stop_ends_the_group_and_tail_tells_the_end(tmp_path: Path) -> None:
    with ServerProcess([sys.executable, "-c", GRANDCHILD], log_file=tmp_path / "log") as child:
        assert wait_for(child.tail)
        grandchild = int(child.tail())
        assert child.alive()
    assert not child.alive()
    assert wait_for(lambda: has_ended(grandchild))


def test_a_child_gets_no_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SENTINEL_PASSWORD", "hunter2")
    with ServerProcess(["env"], log_file=tmp_path / "log") as child:
        assert wait_for(lambda: not child.alive())
    assert "PATH=" in child.log_file.read_text()
    assert "hunter2" not in child.log_file.read_text()


def test_a_child_that_dies_is_quoted(tmp_path: Path) -> None:
    with (
        ServerProcess([sys.executable, "-c", "raise SystemExit('out of luck')"], log_file=tmp_path / "log") as child,
        pytest.raises(ConfigError, match="the thing did not start: out of luck"),
    ):
        wait_until_ready(child, lambda: False, "the thing")


@pytest.mark.chain
def test_only_a_test_node_gives_play_money(localnet: LocalNet, monkeypatch: pytest.MonkeyPatch) -> None:
    assert len(localnet.chain.accounts) == 20
    monkeypatch.setattr("sentinel_market.network.chain.rpc.FallbackProvider.request", lambda *_: "Geth/v1.15")
    with pytest.raises(ChainMismatchError, match="local test chain"):
        LocalChain([localnet.url])


@pytest.mark.chain
def test_the_node_runs_in_its_own_group(localnet: LocalNet) -> None:
    assert localnet.node.alive()
    assert os.getpgid(localnet.node.pid) != os.getpgid(0)
