"""Commands that compute nothing run without importing torch, which takes seconds and hundreds of megabytes."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.cli_reference import list_commands
from sentinel_market.network.hosting.home import running_pid, stop_network
from sentinel_market.network.manifest import load_network
from sentinel_market.utils.settings import environment_without_settings
from testbed.jobs_on_chain import make_report, post_job, slash
from testbed.local_chain import LocalChain
from testbed.localnet import UNIT, TestNetwork, new_key
from testbed.ports import find_free_port
from tests.support.command_line import PASSWORD
from tests.support.open_runs import open_pool

pytestmark = pytest.mark.chain

COORDINATOR_ONLY = f"--verifier 0x{'1' * 40} --verifier 0x{'2' * 40}"
NEEDS_TORCH = {
    "tune",
    "generate",
    "evaluate",
    "job continue",
    "job pull",
    "job watch",
    "model add",
    "model export",
    "model merge",
    "model push",
    "model verify",
    "join",
    "doctor",
    "run worker",
    "run verifier",
    "case replay",
}
RUNNER = """
import json, sys
from sentinel_market.cli.main import cli

for line, expected_code in json.loads(sys.argv[1]).items():
    try:
        cli.main(line.split())
    except SystemExit as exit:
        assert exit.code == expected_code, f"`{line}` has exit code {exit.code}"
    assert "torch" not in sys.modules, f"`{line}` imports torch"
"""


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path / "home"
    if running_pid(tmp_path / "home"):
        stop_network(tmp_path / "home")


def run_without_torch(home: Path, exit_codes: dict[str, int]) -> None:
    """Run command lines one after another in a new process."""
    environment = environment_without_settings() | {"SENTINEL_HOME": str(home), "SENTINEL_PASSWORD": PASSWORD}
    command = [sys.executable, "-c", RUNNER, json.dumps(exit_codes)]
    result = subprocess.run(command, cwd=home.parent, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


@pytest.mark.soak
def test_every_other_command_runs_without_torch(home: Path) -> None:
    port = find_free_port()
    start = {f"network up --detach --port {port} {COORDINATOR_ONLY}": 0}
    run_without_torch(home, start)

    network = load_network(home / "network" / "coordinator.json")
    net = TestNetwork(LocalChain(network.rpc), network, new_key())
    worker, verifier = net.party(stake=4 * UNIT), net.verifier()
    job_id = post_job(net, verifier, verifier, stake=UNIT)
    claim = worker.chain.market.claim_slot(job_id, 0, worker.account)
    case_id = slash(make_report(job_id, verifier, claim), verifier, [net.verifier()])
    open_pool(net, worker, verifier)
    join_line = network.join_line(f"http://127.0.0.1:{port}")
    rest = {
        "key new alice --light": 0,
        "key import alice": 2,  # The name is taken.
        "key list": 0,
        "network faucet alice": 0,
        "network status": 0,
        "network verifiers": 0,
        "network reports": 0,
        f"network admit {worker.account}": 0,
        f"network remove {worker.account} --yes": 0,
        "network transfer-ownership alice": 0,
        "network accept-ownership": 0,
        "stake add alice 5": 0,
        "key rotate alice": 0,
        "stake unbond alice 1": 0,
        "stake withdraw alice": 0,
        f"send 1 {worker.account} --key alice --yes": 0,
        f"fleet {join_line} --workers 1 --stake 1 --key alice --yes": 0,
        "status": 0,
        "pause": 2,  # No worker runs.
        "unpause": 2,
        "job list": 0,
        "job show 1": 0,
        "job close 1 --key alice": 2,  # It is not her job.
        "job pledge 1": 0,
        "job refund 1 --key alice": 3,  # She has not pledged.
        "network resolve 1": 0,
        "network approve 1 --stake 2 --yes": 2,  # The pool is not interrupted.
        "case list alice": 0,
        f"case pull alice 1 {case_id} evidence": 2,  # She has no role in this job.
        f"run coordinator --port {port}": 2,  # It loads the whole server, and then finds the port in use.
        "network down": 0,
    }
    run_without_torch(home, rest)

    names = {name.removeprefix("sentinel ") for name, _ in list_commands()}
    tested = {name for name in names if any(f"{line} ".startswith(f"{name} ") for line in start | rest)}
    assert names - tested == NEEDS_TORCH
