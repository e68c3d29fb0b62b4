"""The lab's programs are forks of a server that has loaded torch."""

import json
import os
import re
import signal
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import psutil
import pytest

from sentinel_market.utils.supervisor import Supervisor, describe_log
from testbed.forking import ModuleProgram, PreloadedSupervisor

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.timeout(600)]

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
    facts = dict(had_torch=had_torch, threads=torch.get_num_threads(), answer=answer, grandchild=grandchild.pid)
    print(json.dumps(facts))
    time.sleep(600)

if __name__ == "__main__":
    main()
"""


@pytest.fixture(scope="module")
def supervisor(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Supervisor]:
    modules, folder = tmp_path_factory.mktemp("modules"), tmp_path_factory.mktemp("cwd")
    (modules / "probe.py").write_text(PROBE)
    (folder / "worker.py").write_text("raise SystemExit('a file in the current folder has hidden the package')")
    path = os.pathsep.join(filter(None, (str(modules), os.environ.get("PYTHONPATH"))))
    environment = os.environ | {"PYTHONPATH": path, "OMP_NUM_THREADS": "2", "MKL_DYNAMIC": "FALSE"}
    with closing(PreloadedSupervisor(folder / "log", environment, preload="testbed.preload", cwd=folder)) as supervisor:
        yield supervisor


def read_facts(supervisor: Supervisor, log: Path, *, start: int = 1) -> dict[str, object]:
    """Wait for the line that the probe prints in its first or a later start. The log has the program's name."""
    while len(lines := re.findall(r"^\{.*\}$", log.read_text(), re.MULTILINE)) < start:
        assert supervisor.exit_code(log.name) is None, log.read_text()
        time.sleep(0.1)
    facts: dict[str, object] = json.loads(lines[-1])
    return facts


def is_running(pid: object) -> bool:
    try:
        return bool(psutil.Process(int(str(pid))).status() != psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return False


@pytest.mark.parametrize(("num_peers", "num_threads"), [(1, 2), (3, 1)])
def test_a_child_has_torch_and_its_share_of_the_cores(
    supervisor: Supervisor, tmp_path: Path, num_peers: int, num_threads: int
) -> None:
    log = tmp_path / f"peer-of-{num_peers}"
    supervisor.start(log.name, ModuleProgram(command=["probe", "wait"], log=log, num_peers=num_peers))
    facts = read_facts(supervisor, log)
    assert facts["had_torch"]
    assert facts["threads"] == num_threads
    assert facts["answer"] == 3


def test_a_killed_child_takes_its_children_along_and_can_start_again(supervisor: Supervisor, tmp_path: Path) -> None:
    log = tmp_path / "victim"
    supervisor.start("victim", ModuleProgram(command=["probe", "wait"], log=log))
    grandchild = read_facts(supervisor, log)["grandchild"]
    supervisor.stop("victim", signal.SIGKILL)
    assert supervisor.exit_code("victim") == -signal.SIGKILL
    while is_running(grandchild):
        time.sleep(0.1)
    supervisor.restart("victim")
    assert read_facts(supervisor, log, start=2)["grandchild"] != grandchild


def test_a_child_that_fails_leaves_its_exit_code_and_a_printable_log(supervisor: Supervisor, tmp_path: Path) -> None:
    supervisor.start("unlucky", ModuleProgram(command=["probe", "fail"], log=tmp_path / "unlucky"))
    while supervisor.exit_code("unlucky") is None:
        time.sleep(0.1)
    assert supervisor.exit_code("unlucky") == 1
    assert describe_log(tmp_path / "unlucky").endswith(r"no \x1b[2J luck")
    supervisor.stop("unlucky")
