"""`sentinel run coordinator --processes`."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import httpx
import psutil
import pytest

from sentinel_market.network.testnet.process import HOST, find_free_port
from sentinel_market.network.transport.health import coordinator_answers
from sentinel_market.utils.settings import environment_without_settings
from tests.integration.coordinator.support import Parties, wait_until
from tests.integration.services.servers import Postgres, run_server

pytestmark = pytest.mark.postgres
COMMAND = [sys.executable, "-m", "sentinel_market", "run", "coordinator", "--processes=2"]


@pytest.fixture
def environment(parties: Parties, tmp_path: Path) -> dict[str, str]:
    parties.net.network.save(tmp_path / "network.json")
    return {**environment_without_settings(), "SENTINEL_HOME": str(tmp_path)}


def has_ended(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize(
    ("victim", "stop_signal", "exit_code"),
    [("parent", signal.SIGTERM, 0), ("parent", signal.SIGKILL, -signal.SIGKILL), ("child", signal.SIGKILL, 1)],
)
def test_the_processes_share_the_port_and_the_metrics_and_stop_together(
    postgres: Postgres, environment: dict[str, str], tmp_path: Path, victim: str, stop_signal: int, exit_code: int
) -> None:
    postgres.drop_tables()
    port = find_free_port()
    url = f"http://{HOST}:{port}"
    command = [*COMMAND, f"--port={port}", f"--database={postgres.url()}"]
    with run_server(command, tmp_path / "log", lambda: coordinator_answers(url), env=environment) as parent:
        children = psutil.Process(parent.pid).children()
        for paused in children:  # So each of the two must serve one request.
            paused.suspend()
            httpx.get(f"{url}/manifest", trust_env=False, timeout=60).raise_for_status()
            paused.resume()
        expected = 'sentinel_requests_total{method="GET",route="/manifest",status="200"} 2.0'
        wait_until(lambda: expected in httpx.get(f"{url}/metrics", trust_env=False, timeout=60).text)

        (parent if victim == "parent" else children[0]).send_signal(stop_signal)
        assert parent.wait(60) == exit_code
        wait_until(lambda: all(map(has_ended, children)))


def test_several_processes_on_sqlite_are_one_sentence(environment: dict[str, str]) -> None:
    run = subprocess.run(COMMAND, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert (run.returncode, run.stderr.count("\n"), "--database" in run.stderr) == (2, 1, True)
