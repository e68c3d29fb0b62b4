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
    return Parties.create(localnet)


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
