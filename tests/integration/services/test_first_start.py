"""The first start on an external chain tries the coordinator's storage before it costs anything."""

import pytest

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
