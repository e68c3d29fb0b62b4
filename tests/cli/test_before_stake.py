"""What speaks against serving a job is told before stake is locked in it: both agents, on a real network."""

from __future__ import annotations

import json
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from sentinel_market.chain.job_ports import ChainRoster
from sentinel_market.chain.local import free_port
from sentinel_market.domain.amounts import format_amount
from sentinel_market.errors import ConfigError
from sentinel_market.wire.http_client import CoordinatorClient
from tests.cli.test_cli import Cli, job_file, up, warp

__all__ = ["up"]
pytestmark = pytest.mark.chain
STAKE = 1000
AGENTS = ("worker", "verifier")


@pytest.fixture(scope="module")
def job(up: Cli, tmp_path_factory: pytest.TempPathFactory) -> str:
    """A job that can be joined for ten minutes; ``ann`` has stake for it."""
    up("key", "new", "ann")
    up("faucet", "ann", "--tokens", "3000")
    up("stake", "deposit", "ann", STAKE)
    file = job_file(tmp_path_factory.mktemp("job"))
    return str(up.json("job", "post", "ann", file)["job_id"])


@pytest.fixture(autouse=True)
def nothing_is_locked(up: Cli, job: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Nor does anybody wait for a seat, to which the next block could hold them."""

    def asked(*_: object) -> None:
        raise AssertionError("the chain is asked for a place")

    monkeypatch.setattr(ChainRoster, "claim_slot", asked)
    monkeypatch.setattr(ChainRoster, "apply_seat", asked)
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)
    assert up.json("stake", "show", "ann")["locked"] == "0"


def test_ctrl_c_ends_a_workers_download(up: Cli, job: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def download(_: object) -> None:
        signal.raise_signal(signal.SIGINT)
        raise AssertionError("the download goes on")

    monkeypatch.setattr("worker.agent.require_base", download)
    up("worker", "start", "ann", "--job", job, code=130)


def test_a_port_that_is_in_use(up: Cli, job: str) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = other.getsockname()[1]
        told = up("verifier", "start", "ann", "--job", job, "--listen", f"127.0.0.1:{port}", code=2).output
    assert f"this verifier cannot listen on port {port} of 127.0.0.1: Address already in use" in told


@pytest.mark.parametrize("agent", AGENTS)
def test_too_little_memory(up: Cli, job: str, agent: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.readiness.free_memory", lambda: 3 << 20)
    told = up(agent, "start", "ann", "--job", job, code=2).output
    assert "no stake is locked" in told and "memory: 3 MiB left, " in told and "MiB needed" in told
    assert f"memory, as a {agent}" in up("doctor", "--job", job, code=2).output


@pytest.mark.parametrize("agent", AGENTS)
@pytest.mark.parametrize("option", ["--per-job", "--total"])
def test_a_limit_that_is_too_low(up: Cli, job: str, agent: str, option: str) -> None:
    needed = int(up.json("job", "show", job)["seat_lock" if agent == "verifier" else "slot_stake"])
    up("stake", "limit", "ann", option, format_amount(needed - 1))
    told = up(agent, "start", "ann", "--job", job, code=2).output
    up("stake", "limit", "ann", option, STAKE)
    assert f"`sentinel stake limit NAME {option} {format_amount(needed)}`" in told


@pytest.mark.parametrize("agent", AGENTS)
def test_a_committee_that_is_not_accepted(up: Cli, job: str, agent: str) -> None:
    told = up(agent, "start", "ann", "--job", job, code=2, env={"SENTINEL_COMMITTEES": "2"}).output
    assert "number 1, any 2 of 0x" in told and "SENTINEL_COMMITTEES=2,1" in told
    assert "'all' is neither" in up(agent, "start", "ann", code=2, env={"SENTINEL_COMMITTEES": "all"}).output


@pytest.mark.parametrize("agent", AGENTS)
def test_a_full_disk(up: Cli, job: str, agent: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.readiness.shutil.disk_usage", lambda _: type("Usage", (), {"free": 0}))
    told = up(agent, "start", "ann", "--job", job, code=2).output
    assert f"disk of {up.home}: 0 MiB left" in told


@pytest.mark.parametrize("agent", AGENTS)
def test_a_coordinator_that_does_not_answer(up: Cli, job: str, agent: str) -> None:
    away = f"http://127.0.0.1:{free_port()}"
    told = up(agent, "start", "ann", "--job", job, code=1, env={"SENTINEL_COORDINATOR": away}).output
    assert f"the coordinator at {away} does not answer" in told


@pytest.mark.parametrize("agent", AGENTS)
def test_a_newer_job_that_nobody_can_serve_keeps_nobody_from_this_one(
    up: Cli, job: str, agent: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Anybody can post one: here no file was handed in for it."""
    file = job_file(tmp_path, seed=AGENTS.index(agent) + 1)
    monkeypatch.setattr(CoordinatorClient, "put_spec", lambda _, spec: spec.digest().hex())
    junk = up.json("job", "post", "ann", file)["job_id"]

    def asked(_: object, job_id: int, *__: object) -> None:
        raise ConfigError(f"a place of job {job_id} is asked for")

    monkeypatch.setattr(ChainRoster, "claim_slot", asked)
    monkeypatch.setattr(ChainRoster, "apply_seat", asked)
    told = up(agent, "start", "ann", code=2).output
    assert f"job {junk} is passed over: " in told
    assert f"a place of job {job} is asked for" in told
    up("job", "cancel", "ann", junk)


@pytest.mark.parametrize("agent", AGENTS)
def test_a_clock_that_is_wrong(up: Cli, job: str, agent: str) -> None:
    """The chain's own is turned; only on a local one is that nobody's mistake."""
    warp(up, 60)
    network = json.loads((up.home / "network.json").read_text())
    public = up.home / "public.json"
    public.write_text(json.dumps({**network, "local": False}))
    told = up(agent, "start", "ann", "--job", job, code=2, env={"SENTINEL_NETWORK": str(public)}).output
    assert "s behind the chain; set this machine's clock" in told


@pytest.mark.parametrize("agent", AGENTS)
def test_a_deadline_that_is_over(up: Cli, job: str, agent: str) -> None:
    """The last test of this file: the job can not begin any more."""
    if agent == AGENTS[0]:
        warp(up, 601)
    told = up(agent, "start", "ann", "--job", job, code=2).output
    assert f"deadline of job {job}: -" in told and "anybody may end it now" in told
