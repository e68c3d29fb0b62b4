"""What a change of the protocol or the numerics would stop."""

import pytest

from sentinel_market.network.hosting.folder import NetworkFolder
from sentinel_market.network.hosting.launch import _require_compatible_jobs
from sentinel_market.utils.errors import ConfigError
from tests.support.open_runs import open_pool

pytestmark = pytest.mark.chain


def test_an_upgrade_waits_for_a_pool_that_is_being_funded(localnet, tmp_path):
    net = localnet.deploy()
    folder = NetworkFolder(tmp_path / "network")
    _require_compatible_jobs(folder, net.network)
    number = open_pool(net, net.verifier(), net.verifier())
    with pytest.raises(ConfigError, match=rf"would stop the pools \[{number}\]"):
        _require_compatible_jobs(folder, net.network)
