"""Pauses and changes after their notice, by command, on a network that its operator deployed."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path

import pytest

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.local import local_governor
from sentinel_market.chain.network import load_network
from sentinel_market.errors import Rejected
from tests.support.localnet import TOKEN, LocalNet
from tests.support.operator import Operator, operator

__all__ = ["operator"]
pytestmark = pytest.mark.chain
QUICK = {
    "minMargin": 1,
    "notice": 100,
    "longestPause": 1000,
    "params": {
        "evidenceTail": 4,
        "standstill": 6,
        "appeal": 4,
        "arbitration": 2,
        "margin": 1,
        "unbonding": 90,
        "stakeAge": 1,
    },
}


@pytest.fixture
def governed(operator: Operator, tmp_path: Path) -> ChainClient:
    """A deployment whose times a test can live with; the operator is its governor and its guardian."""
    params = tmp_path / "params.json"
    params.write_text(json.dumps(QUICK))
    operator.deploy(tmp_path / "own.json", "--params", params)
    operator("network", "add", tmp_path / "own.json")
    return ChainClient.connect(load_network(tmp_path / "own.json"))


def test_a_parameter_set_comes_after_its_notice(
    operator: Operator, governed: ChainClient, net: LocalNet, tmp_path: Path
) -> None:
    changes = tmp_path / "changes.json"
    changes.write_text('{"unbonding": 101}')
    assert "unbonding = 101 is out of bounds" in operator("govern", "propose", "ops", changes, code=3).output
    changes.write_text('{"fee": 1}')
    assert "no such parameters: fee" in operator("govern", "propose", "ops", changes, code=2).output
    changes.write_text('{"feeBps": 100}')
    made = json.loads(operator("govern", "propose", "ops", changes, "--json").stdout)
    shown = operator("govern", "show").output
    assert made["id"] in shown
    lines = {row[0]: row[1:] for row in (line.split(maxsplit=2) for line in shown.splitlines()) if len(row) == 3}
    assert lines["feeBps"] == ["200", "2 %"]
    assert lines["minSlotStake"][1].endswith(" tokens") and float(lines["minSlotStake"][1].split()[0]) < 1e6
    assert lines["unbonding"][1].count(":") == 2, "days, hours, minutes and seconds"
    assert "feeBps 200 -> 100" in shown
    assert "notice is not over" in operator("govern", "execute", "ops", made["id"], code=3).output
    net.chain.warp(made["notice"])
    operator("govern", "execute", "ops", made["id"][:10])
    assert governed.params.latest() == 2
    assert (governed.params.get(1).fee_bps, governed.params.get(2).fee_bps) == (200, 100)
    assert "nothing is scheduled" in operator("govern", "show").output

    members = ["0x" + f"{number:02x}" * 20 for number in (0xC3, 0xA1, 0xB2)]
    assert "different members" in operator("govern", "committee", "ops", *members, members[0], code=2).output
    made = json.loads(operator("govern", "committee", "ops", *members, "--json").stdout)
    net.chain.warp(made["notice"])
    operator("govern", "execute", "ops", made["id"])
    found, threshold = governed.arbitrator.members()
    assert ([one.lower() for one in found], threshold) == (sorted(members), 2)

    changes.write_text('{"feeBps": 2000}')
    made = json.loads(operator("govern", "propose", "ops", changes, "--json").stdout)
    operator("govern", "cancel", "ops", made["id"])
    assert "0 scheduled operations begin with" in operator("govern", "execute", "ops", made["id"], code=2).output


def test_a_pause_stops_the_clock_and_everybody_is_told(
    operator: Operator, governed: ChainClient, net: LocalNet
) -> None:
    net.chain.give(governed.network, gas=[], tokens={operator.account: TOKEN})
    before = governed.now()
    assert before == governed.head_time()
    operator("govern", "pause", "ops", "--area", "stake", "--seconds", 1000)
    stands = governed.now()
    net.chain.warp(500)
    assert governed.now() == stands
    assert governed.head_time() >= stands + 500
    state = governed.access.pause_state()
    assert (state.areas, state.behind) == (("stake",), governed.head_time() - stands)
    told = operator("doctor", code=2).output
    assert "the market is paused (stake)" in told
    assert "deadlines stand still" in told
    assert "the market is paused until" in operator("stake", "deposit", "ops", 1, code=3).output
    operator("govern", "unpause", "ops")
    net.chain.warp(10)
    assert stands + 10 <= governed.now() < stands + 100
    assert "pause again from" in operator("govern", "pause", "ops", "--seconds", 1, code=3).output


def test_deadlines_are_told_in_the_time_of_people(net: LocalNet) -> None:
    """After a pause the contracts' clock is behind; a refusal names the hour at which it really ends."""
    own = LocalNet(net.chain, net.chain.deploy(), net.node)
    guardian, actor = own.client(local_governor()), own.actor(940, stake=5 * TOKEN)
    guardian.access.pause(["pay"], 20)
    net.chain.warp(20)
    actor.cold.vault.request_unbond(TOKEN)
    with pytest.raises(Rejected) as caught:
        actor.cold.vault.withdraw(0)
    matures = int(str(caught.value.values["maturesAt"]))
    assert f"{datetime.fromtimestamp(matures + 20, UTC):%Y-%m-%d %H:%M:%S} UTC" in str(caught.value)
