"""Submitters and workers attack the stake, the time and the models of others."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import httpx
import pytest

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.node.job.presence import Presence
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import NO_CHECKPOINT, Job, LeaseId
from sentinel_market.utils.errors import TransactionRejectedError
from testbed.localnet import UNIT, LocalNet, Party
from testbed.market import DEPOSIT, STAKE, VERIFIER_PRICE, Market, make_spec, run_market
from testbed.models import load_test_model
from tests.integration.programs.checks import read_wait
from tests.integration.programs.misbehavior import ROUND_SECONDS, qualify
from verifier.rounds.timeouts import WorkerClocks

pytestmark = pytest.mark.chain

GAS_PRICE = 3 * UNIT // 100
"""The worth of a million gas."""


def test_a_job_that_closes_after_the_claims_frees_the_stake_at_its_end(market: Market, model: ModelSection) -> None:
    """It takes the worker's whole stake. Its verifier is away, so no last record ends it before the grace period."""
    verifier, worker = market.start_verifier(), market.start_worker().party
    spec, stake = make_spec(model, stages=2), 5 * STAKE
    with pytest.raises(TransactionRejectedError, match="stake"):
        market.post(spec, verifier.party, stake=stake)
    job_id = market.post(spec, verifier.party, stake=stake, price=UNIT)
    market.wait_until(lambda: market.chain.vault.get_account(worker.account).free_stake == 0)
    verifier.stop()

    market.submitter.chain.market.close_job(job_id)

    market.wait_until(lambda: not market.job(job_id).holders, timeout=100)
    assert not market.job(job_id).has_ended
    assert market.chain.vault.get_account(worker.account).free_stake == 0
    market.net.advance_time(market.chain.deployment.grace_period)
    assert market.chain.vault.get_account(worker.account).free_stake == stake


def wait_for_drop(market: Market, job_id: str, lease: LeaseId) -> None:
    market.wait_until(lambda: market.chain.market.get_lease(job_id, lease).dropped)


def stay_silent(market: Market, job_id: str, attacker: Party) -> None:
    wait_for_drop(market, job_id, attacker.chain.market.claim_slot(job_id, 0, attacker.account))


def leave_and_claim(market: Market, job_id: str, attacker: Party) -> None:
    """Get on the roster, stay in contact, and begin a new lease before the timeout."""
    is_witnessed = threading.Event()
    observe = WorkerClocks.observe

    def note_witness(clocks: WorkerClocks, job: Job, *, is_watching: bool) -> None:
        observe(clocks, job, is_watching=is_watching)
        if job.rounds > 1 and clocks.witnessed:
            is_witnessed.set()

    participant = market.start(attacker, lambda _: None).participant
    with Presence(participant, job_id, "worker") as presence, mock.patch.object(WorkerClocks, "observe", note_witness):
        first = attacker.chain.market.claim_slot(job_id, 0, attacker.account)
        presence.set("working")
        qualify(market, job_id, attacker, first)
        market.wait_until(is_witnessed.is_set)  # The verifier would not wait for a worker that left earlier.
        market.net.advance_time(market.chain.deployment.min_hold_period)
        attacker.chain.market.leave_slot(job_id, first)
        second = attacker.chain.market.claim_slot(job_id, 0, attacker.account)
    wait_for_drop(market, job_id, first)
    wait_for_drop(market, job_id, second)


def gas_cost(market: Market, party: Party, *, after_block: int) -> int:
    """Return the worth of the gas that a party's hot key has spent on the market contract."""

    def rpc(method: str, parameter: object) -> Any:  # Our own provider keeps only the fields that programs need.
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": [parameter]}
        return httpx.post(market.net.network.rpc[0], json=request, timeout=60, trust_env=False).json()["result"]

    events = rpc("eth_getLogs", {"address": market.net.network.contracts["Market"], "fromBlock": hex(after_block + 1)})
    receipts = [rpc("eth_getTransactionReceipt", sent) for sent in {event["transactionHash"] for event in events}]
    gas = sum(int(receipt["gasUsed"], 16) for receipt in receipts if receipt["from"] == party.key.address.lower())
    return gas * GAS_PRICE // 10**6


@pytest.mark.soak
@pytest.mark.parametrize(("attack", "burnt_deposits"), [(stay_silent, 1), (leave_and_claim, 2)])
def test_stalling_costs_the_attacker_at_least_a_tenth_of_the_loss(
    localnet: LocalNet,
    model: ModelSection,
    tmp_path: Path,
    *,
    attack: Callable[[Market, str, Party], None],
    burnt_deposits: int,
) -> None:
    """The verifier loses the gas of the records, and a round's pay for each stall. With `-s`, it prints both sides."""
    with run_market(localnet, tmp_path, contact_seconds=10) as market:
        verifier, attacker = market.start_verifier().party, market.party()
        spec = make_spec(model, rounds=RoundsSection(steps=2, seconds=ROUND_SECONDS, step_seconds=8, timeout_seconds=1))
        job_id = market.post(spec, verifier)
        market.wait_for_acceptance(job_id)
        start = market.job(job_id).block

        attack(market, job_id, attacker)

        burnt = 5 * STAKE - market.chain.vault.get_account(attacker.account).stake
        num_stalls = sum(len(record.dropped) for record in market.records(job_id))
        cost = burnt + gas_cost(market, attacker, after_block=start)
        loss = gas_cost(market, verifier, after_block=start) + num_stalls * spec.rounds.steps * VERIFIER_PRICE
        print(f"{num_stalls} stalls cost the attacker {cost / UNIT:.4f}, the verifier {loss / UNIT:.4f}.")  # noqa: T201
        assert burnt == burnt_deposits * DEPOSIT
        assert 0 < loss <= 10 * cost


def test_a_private_model_serves_only_the_submitters_that_its_owner_names(market: Market, model: ModelSection) -> None:
    """A thief names the digest of the weights and trains all of them, so the first checkpoint would be the model."""
    thief, friend = market.submitter, market.net.party()
    policy = JobPolicy(private_submitters=(friend.account,))
    verifier = market.start_verifier(policy=policy).party
    worker = market.start_worker(policy=policy).party
    spec = make_spec(load_test_model(model.name, method="full"), stages=2)

    at_verifier = market.post(spec, verifier)
    at_worker = market.post(spec, market.start_verifier().party)

    for job_id in (at_verifier, at_worker):
        market.wait_until(lambda: f"--private-for {thief.account}" in read_wait(market, job_id))  # noqa: B023
    with pytest.raises(TransactionRejectedError, match="accept"):
        thief.chain.market.claim_slot(at_verifier, 0, thief.account)

    with market.connect(friend) as client, pytest.MonkeyPatch.context() as patch:
        patch.setattr(market, "submitter", friend)
        patch.setattr(market, "client", client)
        open_to_all = market.post(spec, verifier)  # The thief could claim its slot.
        market.wait_until(lambda: "--allow-workers" in read_wait(market, open_to_all))
        job_id = market.post(spec, verifier, allowed_workers=(worker.account,))
        market.wait_until(lambda: market.job(job_id).claimed)
    assert not market.job(at_verifier).is_accepted
    assert [record.checkpoint for record in market.records(at_worker)] == [NO_CHECKPOINT]
