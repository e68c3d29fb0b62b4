"""A job whose verifiers did not all come in time: nobody waits for nothing, and no money stays behind."""

from __future__ import annotations

from pathlib import Path

import pytest

from sentinel_market.chain.job_ports import ChainRoster
from sentinel_market.errors import Fatal
from tests.chain.test_case_verbs import Home
from tests.chain.test_money_path import terms
from tests.support.localnet import TOKEN, LocalNet

pytestmark = pytest.mark.chain
BUDGET = 100 * TOKEN + 7
CLAIM_SECONDS = 600


@pytest.mark.parametrize("num_came", [3, 1], ids=["a quorum", "no quorum"])
def test_who_waits_is_told_and_everybody_gets_all_back(net: LocalNet, tmp_path: Path, num_came: int) -> None:
    submitter = net.actor(7200 + 10 * num_came, tokens=BUDGET)
    came = [net.actor(7201 + 10 * num_came + index, stake=100 * TOKEN) for index in range(num_came)]
    worker = net.actor(7205 + 10 * num_came, stake=60 * TOKEN)
    client, people = submitter.cold, [*came, worker]
    _, job_id = client.market.post_job(
        terms(net, client.now(), num_seats=4, claim_deadline=client.now() + CLAIM_SECONDS)
    )
    assert job_id is not None
    net.seat(job_id, *came)
    ChainRoster(worker.hot).claim_slot(job_id, 0)
    waiting = [ChainRoster(one.hot) for one in people]
    home = Home(tmp_path, net, {"sam": submitter, "wanda": worker, "vera": came[0]})
    waiting[0].require_to_come(job_id)
    assert home.json("job", "show", job_id)["problem"] == ""

    net.chain.warp(CLAIM_SECONDS)
    problem = home.json("job", "show", job_id)["problem"]
    assert f"{num_came} of 4 verifiers" in problem
    if num_came == 3:
        for roster in waiting:
            with pytest.raises(Fatal, match=r"cannot begin: 3 of 4 .*`sentinel job close NAME"):
                roster.require_to_come(job_id)
        home("job", "close", "sam", job_id)
        net.chain.warp(client.params.get().evidence_tail)
    else:
        assert "`sentinel job settle NAME" in problem
        for roster in waiting:
            with pytest.raises(Fatal, match=r"is cancelled: .* stakes are free"):
                roster.require_to_come(job_id)
    home("pay", "claim", "sam", "--job", job_id)
    assert client.token.balance_of(submitter.account) == BUDGET
    home("seat", "release", "vera", job_id)
    home("slot", "release", "wanda", job_id)
    assert [client.vault.stake_of(one.account).locked for one in (came[0], worker)] == [0, 0]
