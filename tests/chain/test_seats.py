"""The verbs for seats on a real chain."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.chain.test_case_verbs import Home
from tests.chain.test_money_path import terms
from tests.support.localnet import TOKEN, LocalNet

pytestmark = pytest.mark.chain


def test_a_seat_is_left_by_a_verb_until_all_are_taken(net: LocalNet, tmp_path: Path) -> None:
    net = LocalNet(net.chain, net.chain.deploy(params={"candidacy": 600, "drawWindow": 600}), net.node)
    submitter = net.actor(6000, tokens=200 * TOKEN)
    first, second, third, fourth = (net.actor(6001 + number, stake=100 * TOKEN) for number in range(4))
    client = submitter.cold
    _, job_id = client.market.post_job(terms(net, client.now(), claim_deadline=client.now() + 10**6))
    assert job_id is not None
    home = Home(tmp_path, net, {"v": first})
    assert "has no seat" in home("seat", "leave", "v", job_id, code=2)
    net.seat(job_id, first, second)
    third.hot.seats.apply(job_id)
    shown = home("seat", "list", job_id)
    assert "2 of 3 seats are taken; 1 candidate(s) for 1 seat(s), " in shown

    [planned] = home.json("seat", "leave", "v", job_id, "--dry-run")["transactions"]
    assert planned["function"] == "leaveSeat"
    assert client.vault.stake_of(first.account).locked == client.seats.seat_lock(job_id), "nothing was sent"
    left = home.json("seat", "leave", "v", job_id)
    assert (left["job_id"], left["seat"]) == (job_id, 0)
    assert client.vault.stake_of(first.account).locked == 0
    assert [one.index for one in client.seats.of_job(job_id)] == [1]

    net.chain.warp(1200)  # the candidate does not take its seat in time
    net.seat(job_id, fourth, first)
    assert [one.account for one in client.seats.of_job(job_id)] == [fourth.account, second.account, first.account]
    assert "nobody can take over a seat now" in home("seat", "leave", "v", job_id, code=3)
