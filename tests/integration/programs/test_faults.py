"""The verifier, the coordinator and the chain fail. The job ends with exact weights, and each step is paid once."""

import itertools
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.protocol.messages import UpdateMessage
from sentinel_market.utils.errors import FatalError
from testbed.localnet import LocalNet, run_localnet
from testbed.market import STAKE, Market, make_spec, run_market
from tests.integration.programs.checks import assert_complete, dropped_accounts
from tests.integration.programs.misbehavior import hanging_trainer
from tests.support.faulty_node import MODES, faulty_node

pytestmark = pytest.mark.chain


def assert_no_stake_is_lost(market: Market) -> None:
    stakes = {market.chain.vault.get_account(program.party.account).stake for program in market.programs}
    assert stakes == {0, 5 * STAKE}  # Verifiers have none.


@pytest.mark.soak
@pytest.mark.parametrize("stages", [1, 2])
def test_the_coordinator_loses_its_storage(market: Market, model: ModelSection, stages: int) -> None:
    verifier = market.start_verifier().party
    for slot in range(stages):
        market.start_worker(slot=slot)
    spec = make_spec(model, steps=10, stages=stages)
    job_id = market.post(spec, verifier)
    for steps in (2, 6):
        market.wait_for_steps(job_id, steps)
        market.coordinator.lose_storage()

    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)
    assert market.client.get_job_file(market.job(job_id)) == spec


@pytest.mark.soak
@pytest.mark.live
def test_a_verifier_restarts_from_its_disk_when_the_coordinator_has_lost_everything(
    market: Market, model: ModelSection
) -> None:
    wake = threading.Event()
    verifier, worker = market.start_verifier(), market.start_worker(trainer=hanging_trainer(4, wake))
    spec = make_spec(model, steps=10)
    job_id = market.post(spec, verifier.party)
    market.wait_for_steps(job_id, 4)
    verifier.stop()
    worker.participant.stopping.set()
    wake.set()
    worker.stop()
    market.coordinator.lose_storage()

    market.start_verifier(verifier.party)
    market.start_worker()

    assert_complete(market, spec, market.wait_for_end(job_id))


@pytest.mark.soak
def test_the_rpc_node_answers_wrongly(market: Market, model: ModelSection, localnet: LocalNet) -> None:
    modes = itertools.cycle(name for name in MODES if name != "hangs")
    done = threading.Event()
    with faulty_node(localnet.url) as node:
        network = replace(market.net.network, rpc=(node.url,))
        parties = [market.verifier(), market.party()]
        verifier, worker = (replace(party, chain=ChainClient.connect(network, key=party.key)) for party in parties)

        def misbehave() -> None:
            while not done.wait(0.4):
                node.fault = MODES[next(modes)](node)
                done.wait(0.6)
                node.fault = None

        market.start_verifier(verifier)
        market.start_worker(worker)
        thread = threading.Thread(target=misbehave)
        thread.start()
        spec = make_spec(model, steps=20)
        try:
            records = market.wait_for_end(market.post(spec, verifier))
            market.wait_for_settlement(records[-1].job)
        finally:
            done.set()
            thread.join()
        for program in market.programs:
            program.stop()

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)
    assert_no_stake_is_lost(market)


def grant_unreplayable_pay(market: Market, job_id: str) -> int:
    """Wait until the verifier has settled all that it can. Release the rest as the owner, and return those steps."""

    def has_given_up() -> bool:
        return any("cannot replay" in seen.status.reason for seen in market.client.get_statuses(job_id))

    market.wait_until(lambda: market.job(job_id).is_settled or has_given_up())
    held = [position for position in market.chain.market.list_job_positions(market.job(job_id)) if position.steps.held]
    market.net.advance_time(market.chain.deployment.slashable_period)
    for position in held:
        market.net.owner.cold_chain.market.resolve_pay(job_id, position.worker, frozen=False, release=True)
    return sum(position.steps.held for position in held)


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.parametrize("replicas", [1, 2])
def test_the_chain_undoes_records(
    model: ModelSection, tmp_path: Path, replicas: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reorganization is deeper than the confirmations, so the programs have believed those records."""
    # In the worst case, each pay period keeps its newest update, which may be in an undone record.
    monkeypatch.setattr("sentinel_market.verification.periods.replaces_kept", lambda *_, **__: True)
    with run_localnet(tmp_path) as localnet, run_market(localnet, tmp_path) as market:
        spec = make_spec(model, steps=30, replicas=replicas)
        job_id = market.post(spec, market.start_verifier().party)
        for slot in range(replicas):
            market.start_worker(slot=slot)
        market.wait_until(lambda: len(market.job(job_id).holders) == replicas and market.job(job_id).recorded_steps)
        snapshot, steps = localnet.chain.rpc("evm_snapshot"), market.job(job_id).recorded_steps
        market.wait_for_steps(job_id, steps + 4)

        height = market.chain.block_number()
        localnet.chain.rpc("evm_revert", snapshot)
        # `hardhat_mine` would make blocks without a state, in which a program finds no contracts.
        while int(localnet.chain.rpc("eth_blockNumber"), 16) < height + 5:
            localnet.chain.rpc("evm_mine")
        records = market.wait_for_end(job_id)

        assert_complete(market, spec, records, granted_steps=grant_unreplayable_pay(market, job_id))
        assert not dropped_accounts(market, records)
        assert_no_stake_is_lost(market)
        assert sum(signed.message.steps for signed in market.messages(job_id, UpdateMessage)) >= 30


@pytest.mark.usefixtures("frequent_maintenance")
def test_when_the_verifier_is_removed_the_job_ends_and_budget_and_deposit_return(
    market: Market, model: ModelSection
) -> None:
    submitter, verifier, worker = market.submitter, market.start_verifier(), market.start_worker()
    wallet = market.chain.token.balance_of(submitter.account)
    job_id = market.post(make_spec(model, stages=2), verifier.party)
    market.wait_until((worker.participant.directory / job_id).exists)

    market.net.remove(verifier.party)

    verifier.thread.join(200)
    assert isinstance(verifier.error, FatalError)
    market.programs.remove(verifier)
    assert market.job(job_id).has_ended
    assert market.job(job_id).lacks_verifier
    assert market.chain.vault.get_account(worker.party.account).free_stake == 5 * STAKE
    submitter.chain.market.refund_job(job_id)
    submitter.chain.vault.withdraw(submitter.account)
    assert market.chain.token.balance_of(submitter.account) == wallet
    market.wait_until(lambda: not (worker.participant.directory / job_id).exists())
