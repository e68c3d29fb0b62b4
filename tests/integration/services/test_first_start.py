"""The first start on an external chain tries the coordinator's storage before it costs anything."""

import pytest

from sentinel_market.utils.errors import ChainMismatchError
from testbed.ports import find_free_port
from tests.support.command_line import CommandLine
from tests.support.faulty_node import always, error, faulty_node


@pytest.mark.parametrize(
    "flag",
    [
        pytest.param("--database", marks=pytest.mark.postgres),
        pytest.param("--blobs", marks=pytest.mark.s3),
        pytest.param("--relay", marks=pytest.mark.valkey),
    ],
)
def test_wrong_storage_is_refused_before_any_request_to_the_chain(tmp_path, flag):
    sentinel = CommandLine(tmp_path / "home")
    with faulty_node(None) as node:
        node.fault = always(error(-32601, "no such method"))
        options = ("--rpc", node.url, "--token", "test", "--port", find_free_port())
        assert f"the value of {flag} is not" in sentinel("network", "up", *options, flag, "nonsense", code=2).output
    assert node.requests == []


@pytest.mark.postgres
@pytest.mark.s3
@pytest.mark.valkey
def test_with_usable_storage_the_start_goes_on_to_the_chain(tmp_path, postgres, seaweed, valkey):
    sentinel = CommandLine(tmp_path / "home")
    postgres.drop_tables()
    storage = ("--database", postgres.url(), "--blobs", seaweed.create_prefix(), "--relay", valkey.url)
    with faulty_node(None) as node:
        node.fault = always(error(-32601, "no such method"))
        options = ("--rpc", node.url, "--token", "test", "--port", find_free_port())
        sentinel("network", "up", *options, *storage, code=ChainMismatchError.exit_code)
    assert "eth_chainId" in node.requests
