"""A local network and its child processes."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from lab.harness.network import LabNetwork
from sentinel_market.utils.errors import FatalError

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]

PROBE = """
import json, multiprocessing, os, subprocess, sys, time

def main():
    if sys.argv[1] == "fail":
        sys.exit("no \\x1b[2J luck")
    had_torch = "torch" in sys.modules
    import torch
    with multiprocessing.get_context("forkserver").Pool(1) as pool:
        answer = pool.apply(abs, (-3,))
    grandchild = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    settings = {name: value for name, value in os.environ.items() if name.startswith("SENTINEL_")}
    facts = dict(had_torch=had_torch, threads=torch.get_num_threads(), answer=answer, grandchild=grandchild.pid)
    print(json.dumps(facts | settings))
    time.sleep(600)

if __name__ == "__main__":
    main()
"""

SCRIPT_WITHOUT_GUARD = """
import sys
from pathlib import Path
from lab.harness.network import LabNetwork

with open("runs.txt", "a") as runs:
    runs.write("run\\n")
with LabNetwork(Path("network")) as network:
    network.require_alive()
"""


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabNetwork]:
    folder = tmp_path_factory.mktemp("network")
    (folder / "probe.py").write_text(PROBE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
        patch.setenv("OMP_NUM_THREADS", "2")
        patch.setenv("MKL_DYNAMIC", "FALSE")
        patch.setenv("SENTINEL_PASSWORD_FILE", "/the/user's/own/password")
        with LabNetwork(folder) as network:
            yield network


def read_facts(network: LabNetwork, name: str, *, start: int = 1) -> dict[str, object]:
    """Wait for the line that the probe prints in its first or a later start."""
    log = network.get_log_file(name)
    while len(lines := re.findall(r"^\{.*\}$", log.read_text(), re.MULTILINE)) < start:
        assert network.exit_code(name) is None, network.get_log_file(name).read_text()
        time.sleep(0.1)
    facts: dict[str, object] = json.loads(lines[-1])
    return facts


def is_running(pid: object) -> bool:
    try:
        return bool(psutil.Process(int(str(pid))).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


@pytest.mark.parametrize(("num_peers", "num_threads"), [(1, 2), (3, 1)])
def test_a_child_has_torch_its_share_of_the_cores_and_only_its_own_settings(
    network: LabNetwork, num_peers: int, num_threads: int
) -> None:
    name = f"peer-of-{num_peers}"
    network.start_program(name, ["probe", "wait"], num_peers=num_peers)
    facts = read_facts(network, name)
    assert (facts["had_torch"], facts["threads"], facts["answer"]) == (True, num_threads, 3)
    assert facts["SENTINEL_HOME"] == str(network.get_settings(name).home)
    assert "SENTINEL_PASSWORD_FILE" not in facts


def test_a_killed_child_takes_its_children_along_and_can_start_again(network: LabNetwork) -> None:
    network.start_program("victim", ["probe", "wait"])
    grandchild = read_facts(network, "victim")["grandchild"]
    network.kill("victim")
    assert network.exit_code("victim") == -signal.SIGKILL
    network.require_alive()
    while is_running(grandchild):
        time.sleep(0.1)
    network.restart("victim")
    assert read_facts(network, "victim", start=2)["grandchild"] != grandchild


def test_a_child_that_fails_is_named_with_the_end_of_its_log(network: LabNetwork) -> None:
    network.start_program("unlucky", ["probe", "fail"])
    while network.exit_code("unlucky") is None:
        time.sleep(0.1)
    with pytest.raises(FatalError, match=r"(?s)unlucky has stopped with exit code 1.*no \\x1b\[2J luck"):
        network.require_alive()
    network.require_alive(except_for=["unlucky"])
    network.stop("unlucky")


def test_a_script_needs_no_main_guard_and_may_lie_beside_a_file_named_worker(tmp_path: Path) -> None:
    (tmp_path / "scripts").mkdir()
    (tmp_path / "scripts" / "train.py").write_text(SCRIPT_WITHOUT_GUARD)
    (tmp_path / "worker.py").write_text("raise SystemExit('this is not the package')")
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    subprocess.run([sys.executable, "scripts/train.py"], cwd=tmp_path, env=environment, check=True)
    assert (tmp_path / "runs.txt").read_text() == "run\n"
