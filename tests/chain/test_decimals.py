"""Tokens of 0, 6 and 18 decimals: amounts follow the token, from the command line to the last base unit."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from sentinel_market.chain.deployer import read_settings
from sentinel_market.chain.job_market import JobTerms
from sentinel_market.chain.network import load_network
from sentinel_market.domain.amounts import TOKEN_DECIMALS, use_decimals
from sentinel_market.domain.job_spec import parse_job
from sentinel_market.errors import JobSpecError, Rejected
from tests.support.localnet import LocalNet, signed_cheque
from tests.support.models import job_file
from tests.support.operator import Operator, operator

__all__ = ["operator"]
pytestmark = pytest.mark.chain
TIMES = {"evidenceTail": 4, "appeal": 4, "arbitration": 2, "margin": 1, "unbonding": 17}
QUICK = {**TIMES, "objectionWindow": 2, "stakeAge": 1, "candidacy": 2, "drawWindow": 2}


@pytest.fixture(autouse=True)
def _as_before() -> Iterator[None]:
    yield
    use_decimals(TOKEN_DECIMALS)


def deployed(operator: Operator, decimals: int, folder: Path) -> LocalNet:
    """A market of its own over a token with so many decimals that was there before, by ``sentinel deploy``."""
    net = operator.net
    token = net.chain.deploy(decimals=decimals).contracts["Token"]
    file, params = folder / "own.json", folder / "params.json"
    settings = {"minMargin": 1, "notice": 20, "longestPause": 20, "params": QUICK}
    params.write_text(json.dumps(settings))
    operator.deploy(file, "--token", token, "--params", params)
    operator("network", "add", file)
    return LocalNet(net.chain, load_network(file), net.node)


@pytest.mark.parametrize("decimals", [pytest.param(0, marks=pytest.mark.soak), 6])  # every other test has 18
def test_the_way_of_the_money(operator: Operator, decimals: int, tmp_path: Path) -> None:
    net, unit = deployed(operator, decimals, tmp_path), 10**decimals
    assert net.network.manifest.decimals == decimals
    assert net.client().params.get().min_slot_stake == 10 * unit

    # stake, by command
    net.chain.give(net.network, tokens={operator.account: 20 * unit})
    if decimals:
        assert "12.50 tokens free of 12.50 tokens bonded" in operator("stake", "deposit", "ops", "12.5").output
        assert "wallet     7.5" in operator("stake", "show", "ops").output
    else:
        assert "1.5 of a token with 0 decimals" in operator("stake", "deposit", "ops", "1.5", code=2).output
        assert "12.00 tokens free of 12.00 tokens bonded" in operator("stake", "deposit", "ops", "12").output
        assert "wallet     8" in operator("stake", "show", "ops").output

    # post and claim: the job file states whole tokens
    spec = parse_job(
        job_file(
            parallelism__stages=2,
            parallelism__replicas=1,
            seats__num=1,
            seats__quorum=1,
            market__budget="400",
            market__price_per_microbatch="2",
            market__relay_price="0",
            market__audit_price="0",
            market__planned_seconds=100,
        )
    )
    assert spec.market.budget == 400 * unit
    submitter = net.actor(700 + decimals, tokens=spec.market.budget)
    seats = [net.actor(720 + decimals * 10, stake=1000 * unit)]
    workers = [net.actor(910 + decimals * 10 + index, stake=150 * unit) for index in range(2)]
    _, job_id = submitter.cold.market.post_job(JobTerms.of(spec, now=submitter.cold.now(), params_version=1))
    assert job_id is not None
    net.seat(job_id, *seats)
    for slot, worker in enumerate(workers):
        worker.hot.market.claim_slot(job_id, slot)
    assert "budget 400.00 tokens, promised 0.00 tokens" in operator("job", "show", job_id).output
    with pytest.raises(Rejected, match=r"has 50 tokens of free stake and needs 100 tokens: deposit 50 tokens more"):
        workers[0].cold.vault.request_unbond(100 * unit)

    # pay to the base unit, the rest goes back
    net.chain.warp(30)
    amounts = {workers[0].account: 30 * unit + 1, workers[1].account: 7}
    submitter.hot.escrow.post(signed_cheque(net.network, job_id, 1, amounts, dict(enumerate(seats))))
    submitter.cold.market.close_job(job_id)
    net.chain.warp(5)
    for worker in workers:
        submitter.hot.escrow.claim(submitter.hot.escrow.records(job_id)[0], worker.account)
    assert [worker.cold.token.balance_of(worker.account) for worker in workers] == list(amounts.values())
    submitter.cold.market.settle_job(job_id)
    submitter.cold.escrow.withdraw_refund(job_id)
    money = net.client().escrow.money(job_id)
    assert (money.paid, money.fee) == (sum(amounts.values()), -(-sum(amounts.values()) * 2 // 100))
    assert submitter.cold.token.balance_of(submitter.account) == 400 * unit - money.paid - money.fee
    assert f"promised {money.paid / unit:.2f} tokens" in operator("job", "show", job_id).output


def test_amounts_that_a_token_does_not_have_are_named() -> None:
    changed = read_settings("public", {"params": {"minBond": "3"}}, decimals=0)["params"]
    assert (changed["minBond"], changed["minSlotStake"]) == ("3", "10")
    with pytest.raises(JobSpecError, match=r"market\.price_per_microbatch: 0\.1 of a token with 0 decimals is finer"):
        parse_job(job_file(), decimals=0)
