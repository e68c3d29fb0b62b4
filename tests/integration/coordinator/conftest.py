from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from testbed.coordinator import RunningCoordinator
from testbed.localnet import LocalNet
from tests.integration.coordinator.support import Parties, Server


@pytest.fixture(scope="module")
def parties(localnet: LocalNet) -> Parties:
    """Each file has its own contracts, because every new coordinator indexes all their history."""
    net = localnet.deploy(acceptance_period=3600, grace_period=3600, slashable_period=7200)
    stake = 60 * net.reader.deployment.min_stake
    return Parties(
        net=net,
        submitter=net.party(),
        verifier=net.verifier(),
        judge=net.verifier(),
        workers=(net.party(stake), net.party(stake), net.party(stake)),
        outsider=net.party(),
    )


@pytest.fixture
def start_server(parties: Parties, tmp_path: Path) -> Iterator[Callable[..., Server]]:
    servers: list[Server] = []

    def start(**settings: Any) -> Server:
        servers.append(Server(parties, RunningCoordinator(parties.net.network, tmp_path / "coordinator", **settings)))
        return servers[-1]

    yield start
    for server in servers:
        server.close()


@pytest.fixture
def server(start_server: Callable[..., Server]) -> Server:
    return start_server()
