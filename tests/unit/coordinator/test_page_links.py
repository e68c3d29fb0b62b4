"""Where the page of a run sends a backer: to a node, and to the published model."""

import json

import pytest

from sentinel_market.coordinator.page.views.run import build_chain_view
from sentinel_market.network.manifest import CONTRACTS, TEST_CHAIN_IDS, Network
from sentinel_market.protocol.pool import Proposal
from sentinel_market.submitter.options import Options
from sentinel_market.utils.errors import ConfigError, MalformedError

LOCAL = "http://127.0.0.1:40000"


@pytest.mark.parametrize(
    ("chain_id", "temporary", "rpc", "expected"),
    [
        (8453, False, "https://node.example/secret", (True, None)),
        (TEST_CHAIN_IDS[0], False, LOCAL, (False, None)),
        (TEST_CHAIN_IDS[0], True, f"{LOCAL}/secret", (False, LOCAL)),
        (TEST_CHAIN_IDS[0], True, "https://secret.example", (False, None)),
    ],
)
def test_a_wallet_needs_a_public_chain_or_a_local_hardhat_node(
    *, chain_id: int, temporary: bool, rpc: str, expected: tuple[bool, str | None]
) -> None:
    contracts = dict.fromkeys(CONTRACTS, "0x" + "11" * 20)
    network = Network(chain_id=chain_id, contracts=contracts, abi_version="", temporary=temporary, rpc=(rpc,))
    view = build_chain_view(network)
    assert (view.is_public, view.local_node) == expected


@pytest.mark.parametrize(
    "repo", ["https://evil.example", "a/..", "spaces/a/b", "a/b?next=c", "a/b\n", "/a", "a/\u0430"]
)
def test_the_models_link_is_only_the_name_of_a_repository(repo: str) -> None:
    with pytest.raises(MalformedError):
        Proposal.from_bytes(json.dumps({"title": "A", "model_repo": repo}).encode())
    with pytest.raises(ConfigError, match="--model-repo"):
        Options(crowdfund="2d", title="A", model_repo=repo)
