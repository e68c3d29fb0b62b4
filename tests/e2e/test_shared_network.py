"""`sentinel network up --share` as an operator runs it."""

import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest

from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.join import join_network
from sentinel_market.network.testnet.process import BLOCKED_PORTS
from sentinel_market.network.transport.health import find_coordinator_problem
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.settings import Settings, is_loopback
from testbed.jobs_on_chain import close_round, post_job
from testbed.localnet import UNIT, TestNetwork, new_key
from testbed.ports import find_free_port
from testbed.small_job import make_spec
from tests.support.command_line import CommandLine
from tests.support.shared_network import COORDINATOR_ONLY, SharedNetwork, run_shared_network

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 180
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.2)


def find_program(shared: SharedNetwork, name: str) -> psutil.Process:
    """Return the newest process that runs a program. Its forks have the same command line, and are left out."""
    matches = [process for process in shared.processes() if f" run {name}" in " ".join(process.cmdline())]
    return [process for process in matches if process.parent() not in matches][-1]


def assert_private(shared: SharedNetwork) -> None:
    """Only the coordinator's port is public, verifiers do not get the storage's secret, and files are private."""
    sockets = [connection for process in shared.processes() for connection in process.net_connections()]
    addresses = [connection.laddr for connection in sockets if connection.status == psutil.CONN_LISTEN]
    assert {address.port for address in addresses if not is_loopback(address.ip)} == {shared.port}
    proxy_port = urlsplit(shared.chain.provider.urls[0]).port
    assert {address.port for address in addresses} - {shared.port, proxy_port} <= set(BLOCKED_PORTS)

    coordinator = find_program(shared, "coordinator")
    assert "SENTINEL_PASSWORD_FILE" not in coordinator.environ()
    assert "AWS_SECRET_ACCESS_KEY" in coordinator.environ()
    assert "AWS_SECRET_ACCESS_KEY" not in coordinator.parent().environ(), "verifiers inherit from this fork server"
    assert not [file for file in shared.folder.glob("*.*") if file.stat().st_mode & 0o077]
    assert (shared.folder / "password").stat().st_mode & 0o777 == 0o600


def test_a_network_has_one_public_port_and_survives_a_crash_a_restart_and_a_power_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    with run_shared_network(tmp_path, *COORDINATOR_ONLY, host="market.example") as shared:
        assert_private(shared)
        digest = shared.join_line.partition("#")[2]
        status = CommandLine(shared.home).json("network", "status")
        assert status["join_line"] == shared.join_line
        assert status["coordinator_answers"]
        assert int(status["deployment"]["min_stake"]) == UNIT // 10

        find_program(shared, "coordinator").kill()
        wait_until(lambda: "coordinator has ended" in shared.log.read_text())
        wait_until(lambda: not find_coordinator_problem(shared.url, shared.network.certificate))

        net = TestNetwork(shared.chain, shared.network, new_key())
        submitter, worker, verifier = net.party(), net.party(5 * UNIT), net.party()
        spec = make_spec()
        shape = {"stages": spec.parallelism.stages, "replicas": spec.parallelism.replicas, "steps": spec.training.steps}
        terms = shape | {"storage_fee": UNIT, "stake": 2 * UNIT, "price": 2 * UNIT}
        job_id = post_job(net, submitter, verifier, job_file=digest_blob(spec.to_bytes()), **terms)
        with closing(connect_coordinator(submitter.chain, submitter.cold_key)) as coordinator:
            coordinator.put_job_file(job_id, spec.to_bytes())
            blob = coordinator.put_blob(job_id, b"data")
        lease = worker.chain.market.claim_slot(job_id, 0, worker.account)
        records = [close_round(job_id, verifier, lease, 1)]

        def require_all_kept() -> None:
            assert net.reader.market.list_records(net.reader.market.get_job(job_id))[1:] == records
            account = net.reader.vault.get_account(worker.account)
            assert account.free_stake == 3 * UNIT
            assert account.reserved_stake == 2 * UNIT
            with closing(connect_coordinator(submitter.chain, submitter.cold_key)) as coordinator:
                assert coordinator.get_blob(job_id, blob, max_bytes=4) == b"data"

        processes = shared.processes()
        shared.stop()
        assert shared.process.returncode == 0
        assert not psutil.wait_procs(processes, timeout=30)[1]
        refusal = CommandLine(shared.home)("network", "up", "--share", "a.example", "--fee-bps", 0, code=2)
        assert "--fee-bps cannot change" in refusal.output
        shared.start("2001:db8::1")
        assert shared.join_line == f"https://[2001:db8::1]:{shared.port}#{digest}"
        require_all_kept()

        records.append(close_round(job_id, verifier, lease, 1))
        shared.kill()
        shared.start()
        assert shared.join_line.endswith(digest)
        connections = find_program(shared, "coordinator").net_connections()
        assert all(is_loopback(connection.laddr.ip) for connection in connections)
        require_all_kept()
        close_round(job_id, verifier, lease, 1)


@pytest.mark.soak
def test_the_certificate_can_be_left_to_a_proxy(tmp_path: Path) -> None:
    sentinel, port = CommandLine(tmp_path / "home"), find_free_port()
    options = ("--behind-proxy", *COORDINATOR_ONLY, "--port", port)
    line = sentinel.json("network", "up", "--share", "market.example", "--detach", *options)["join_line"]
    try:
        assert not find_coordinator_problem(f"http://127.0.0.1:{port}")
        assert sentinel.json("network", "status")["join_line"] == line
    finally:
        sentinel("network", "down")
    assert line.startswith("https://market.example#")


@pytest.mark.soak
def test_slashing_in_a_gpu_class_reaches_the_members_that_join_again(tmp_path: Path) -> None:
    operator, member, class_id = CommandLine(tmp_path / "operator"), tmp_path / "member", "c" * 64
    settings, lines = Settings.from_home(member), set()
    for options, expected in (
        ((*COORDINATOR_ONLY, "--port", find_free_port()), ()),
        (("--slashing-class", class_id), (class_id,)),
        (("--slashing-class", "none"), ()),
    ):
        line = operator.json("network", "up", "--share", "127.0.0.1", "--detach", *options)["join_line"]
        try:
            assert join_network(settings, line).slashing_classes == expected
        finally:
            operator("network", "down")
        lines.add(line)
    assert len(lines) == 2
