"""Verifiers, the coordinator and the chain fail. The job ends with exact weights, and each step is paid once."""

from __future__ import annotations

import itertools
import threading
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.cli.membership.reports import read_unslashed_cases
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.transport.client import CoordinatorClient, FeedPage
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import FindingMessage, UpdateMessage, VoteMessage, sign_message
from sentinel_market.train.config.spec import ModelSection
from tests.integration.programs.checks import assert_complete, dropped_accounts
from tests.integration.programs.misbehavior import frame_worker, hanging_trainer, tampering_client
from tests.support.faulty_node import MODES, faulty_node
from tests.support.localnet import LocalNet, run_localnet
from tests.support.market import STAKE, Market, make_spec, run_market

pytestmark = pytest.mark.chain


def assert_no_stake_is_lost(market: Market) -> None:
    stakes = {market.chain.vault.get_account(program.party.account).stake for program in market.programs}
    assert stakes == {0, 5 * STAKE}  # Verifiers have none.


def test_one_verifier_of_three_sleeps(market: Market, model: ModelSection) -> None:
    verifiers = [market.start_verifier().party, market.start_verifier().party, market.party()]
    market.start_worker()
    spec = make_spec(model, steps=10)

    assert_complete(market, spec, market.wait_for_end(market.post(spec, verifiers)))


def test_one_verifier_of_three_lies(market: Market, model: ModelSection) -> None:
    """It accuses the honest worker, reports it, and votes to drop it, to pay it too much, and to end the job."""
    liar = market.verifier()

    def forge(message: Any) -> Any:
        if not isinstance(message, VoteMessage):
            return message
        work = tuple(replace(work, steps=work.steps + 1) for work in message.record.work)
        record = replace(message.record, work=work, dropped=(LeaseId(0, 1),), last=True)
        signature = liar.key.sign(bytes.fromhex(market.chain.domain.record_digest(record))).hex()
        # Its vote for the true record carries a signature that the contract would not count.
        market.connect(liar).post_message(
            message.job, sign_message(liar.key, message.model_copy(update={"signature": signature})).envelope
        )
        return message.model_copy(update={"record": record, "signature": signature})

    market.start_verifier(liar, client=tampering_client(market, liar, forge))
    spec = make_spec(model, steps=10)
    job_id = market.post(spec, [liar, market.start_verifier().party, market.start_verifier().party])
    finding = FindingMessage(
        job=job_id, accused=LeaseId(0, 1), replica=0, cursor=0, cause="rule", details="", reason="", evidence=None
    )
    market.connect(liar).post_message(job_id, sign_message(liar.key, finding).envelope)
    worker = market.start_worker().party
    market.wait_for_steps(job_id, 2)
    case_id = frame_worker(market, spec, job_id, liar)

    records = market.wait_for_end(job_id)
    market.wait_until(lambda: len(market.cases(job_id)[0].rulings) == 2)

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)
    assert_no_stake_is_lost(market)
    assert not market.chain.vault.get_account(worker.account).banned
    (shown,) = read_unslashed_cases(market.chain, market.connect(market.net.owner))
    assert (shown.case.id, shown.case.outcome, shown.case.report.reporter) == (case_id, "refused", liar.account)
    assert all(ruling.result is not None for ruling in shown.case.rulings)  # Both have replayed the step.


@pytest.mark.parametrize("stages", [pytest.param(1, marks=pytest.mark.soak), 2])
@pytest.mark.slow
def test_the_coordinator_loses_its_storage(market: Market, model: ModelSection, stages: int) -> None:
    verifiers = [market.start_verifier().party for _ in range(2)]
    for slot in range(stages):
        market.start_worker(slot=slot)
    spec = make_spec(model, steps=20, stages=stages)
    job_id = market.post(spec, verifiers)
    for steps in (2, 10):
        market.wait_for_steps(job_id, steps)
        market.coordinator.lose_storage()

    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)
    assert market.client.get_job_file(market.job(job_id)) == spec


def test_a_verifier_restarts_from_its_disk_when_the_coordinator_has_lost_everything(
    market: Market, model: ModelSection
) -> None:
    wake = threading.Event()
    verifier, worker = market.start_verifier(), market.start_worker(trainer=hanging_trainer(4, wake))
    spec = make_spec(model, steps=10)
    job_id = market.post(spec, [verifier.party])
    market.wait_for_steps(job_id, 4)
    verifier.stop()
    worker.participant.stopping.set()
    wake.set()
    worker.stop()
    market.coordinator.lose_storage()

    market.start_verifier(verifier.party)
    market.start_worker()

    assert_complete(market, spec, market.wait_for_end(job_id))


def test_an_outage_of_the_coordinator_does_not_count_against_the_worker(
    quick_market: Market, model: ModelSection
) -> None:
    market = quick_market
    spec = make_spec(model, steps=10, rounds=RoundsSection(steps=2, seconds=1, step_seconds=3, timeout_seconds=8))
    job_id = market.post(spec, [market.start_verifier().party])
    wake = threading.Event()
    market.start_worker(trainer=hanging_trainer(2, wake))
    market.wait_for_steps(job_id, 2)
    market.coordinator.stop()
    wake.set()
    time.sleep(12)  # This is longer than the timeout of a step.
    market.coordinator.start()

    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)


@pytest.mark.slow
def test_the_coordinator_hides_an_update_from_one_verifier(market: Market, model: ModelSection) -> None:
    class Hiding(CoordinatorClient):
        def read_feed(self, job_id: str, **options: Any) -> FeedPage:
            page = super().read_feed(job_id, **options)
            shown = [signed for signed in page.messages if getattr(signed.message, "cursor", None) != 3]
            return replace(page, messages=shown)

    blind = market.verifier()
    market.start_verifier(
        blind, client=Hiding(market.coordinator.url, market.chain.domain, blind.key, account=blind.account)
    )
    market.start_worker()
    spec = make_spec(model, steps=20)
    second, third = market.start_verifier(), market.start_verifier()
    job_id = market.post(spec, [blind, second.party, third.party])

    # It goes on from the checkpoint of the others, and the job then depends on its signature.
    market.wait_for_steps(job_id, 4)
    third.stop()
    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)


def test_the_coordinator_hides_an_update_from_all_and_the_worker_loses_only_its_deposit(
    quick_market: Market, model: ModelSection
) -> None:
    market = quick_market
    spec = make_spec(model, steps=10, rounds=RoundsSection(steps=2, seconds=2, step_seconds=3, timeout_seconds=8))
    job_id = market.post(spec, [market.start_verifier().party])
    victim = market.net.party(stake=STAKE)  # Without its deposit it cannot claim again.
    market.start_worker(
        victim, client=tampering_client(market, victim, lambda update: None if update.cursor == 3 else update)
    )
    market.wait_until(lambda: market.job(job_id).claimed)
    market.start_worker()

    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)
    assert dropped_accounts(market, records) == {victim.account}
    assert market.chain.vault.get_account(victim.account).stake == STAKE - market.job(job_id).terms.deposit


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
            records = market.wait_for_end(market.post(spec, [verifier]))
        finally:
            done.set()
            thread.join()
        for program in market.programs:
            program.stop()

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)
    assert_no_stake_is_lost(market)


@pytest.mark.parametrize("replicas", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_the_chain_undoes_records(model: ModelSection, tmp_path: Path, replicas: int) -> None:
    """The reorganization is deeper than the confirmations, so the programs have believed those records."""
    with run_localnet(tmp_path) as localnet, run_market(localnet, tmp_path) as market:
        spec = make_spec(model, steps=30, replicas=replicas)
        job_id = market.post(spec, [market.start_verifier().party])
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

        assert_complete(market, spec, records)
        assert not dropped_accounts(market, records)
        assert_no_stake_is_lost(market)
        assert len(market.messages(job_id, UpdateMessage)) >= 30
