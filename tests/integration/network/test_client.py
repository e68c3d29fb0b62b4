"""Connecting, refusals, and the cost of polling."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.testnet.process import HOST
from sentinel_market.utils.errors import ChainMismatchError, ConfigError, TransactionRejectedError
from testbed.jobs_on_chain import close_round, post_job
from testbed.localnet import UNIT, LocalNet, TestNetwork, new_key
from testbed.ports import find_free_port

pytestmark = pytest.mark.chain


@pytest.fixture(scope="module")
def net(localnet: LocalNet) -> TestNetwork:
    return localnet.deploy()


def test_a_wrong_network_is_refused_before_anything_is_written(net: TestNetwork, tmp_path: Path) -> None:
    mistakes: dict[str, dict[str, Any]] = {
        "connection refused.*SENTINEL_RPC": {"rpc": (f"http://{HOST}:{find_free_port()}",)},
        "is chain 31337, but the network file says 1": {"chain_id": 1},
        "Court": {"contracts": net.network.contracts | {"Court": new_key().address}},
        "ABI": {"abi_version": "0"},
    }
    for sentence, changes in mistakes.items():
        with pytest.raises(ChainMismatchError, match=sentence):
            ChainClient.connect(replace(net.network, **changes), key=new_key(), journal_dir=tmp_path / "journal")
    assert not (tmp_path / "journal").exists()


def test_the_next_endpoint_is_used_when_one_is_dead(net: TestNetwork) -> None:
    network = replace(net.network, rpc=(f"http://{HOST}:{find_free_port()}", *net.network.rpc))
    assert ChainClient.connect(network).block_number() > 0


def test_missing_gas_is_named_with_the_way_out(net: TestNetwork) -> None:
    with pytest.raises(TransactionRejectedError, match=r"cannot pay for gas.*sentinel network faucet"):
        ChainClient.connect(net.network, key=new_key()).vault.set_recipient(None)


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"stake": UNIT // 2}, f"stake is {UNIT // 2}, but this network allows only {2 * UNIT} to {2 * UNIT}"),
        ({"stages": 129}, "stages is 129, but this network allows only 1 to 128"),
        ({"deadline": 60}, "deadline is 60, but"),
        (
            {"price": 10**6 * UNIT},
            r"cannot post the job \w+: this needs 10200000.102 TEST, and 0x\w+ has 10000 TEST",
        ),
    ],
)
def test_wrong_terms_are_refused_in_a_sentence(net: TestNetwork, changes: dict[str, int], sentence: str) -> None:
    party = net.party()
    with pytest.raises(TransactionRejectedError, match=sentence):
        post_job(net, party, party, **changes)


def test_numbers_that_do_not_fit_their_solidity_type_are_named(net: TestNetwork) -> None:
    party = net.party()
    vault = party.cold_chain.vault
    calls = {
        "steps": lambda: post_job(net, party, party, steps=2**32),
        "limit": lambda: vault.set_hot_key(None, 2**128),
        "amount": lambda: vault.unbond(party.account, 2**128),
        "value": lambda: party.cold_chain.token.transfer(party.account, 2**256),
    }
    for name, call in calls.items():
        with pytest.raises(ConfigError, match=rf"^{name} is \d+, but it must be from 0 to"):
            call()


def test_refusals_during_a_job_are_sentences(net: TestNetwork) -> None:
    worker, verifier = net.party(stake=2 * UNIT), net.party()
    job_id = post_job(net, verifier, verifier)
    with pytest.raises(
        TransactionRejectedError, match="cannot claim slot 0: this needs 2 TEST of free stake, and the account has 0"
    ):
        verifier.chain.market.claim_slot(job_id, 0, verifier.account)
    claim = worker.chain.market.claim_slot(job_id, 0, worker.account)
    with pytest.raises(TransactionRejectedError, match=f"is neither the account {verifier.account} nor its hot key"):
        close_round(job_id, worker, claim, 1)
    with pytest.raises(TransactionRejectedError, match="stage 0 has only 10 left") as caught:
        close_round(job_id, verifier, claim, 11)
    assert caught.value.name == "TooManySteps"
    assert caught.value.values["stepsLeft"] == 10
    with pytest.raises(TransactionRejectedError, match="there is no job 0000"):
        net.reader.market.get_job("00" * 32)


def test_the_largest_job_can_be_read(net: TestNetwork) -> None:
    party, bounds = net.party(), net.reader.deployment.bounds
    allowed = tuple(new_key().address for _ in range(bounds.max_allowed_workers))
    shape = {"stages": bounds.max_stages, "replicas": bounds.max_slots // bounds.max_stages}
    job_id = post_job(net, party, party, allowed_workers=allowed, **shape)
    assert len(net.reader.market.get_job(job_id).slots) == bounds.max_slots


def test_lists_have_all_their_pages(localnet: LocalNet, monkeypatch: pytest.MonkeyPatch) -> None:
    net = localnet.deploy()
    party = net.party()
    job_ids = [post_job(net, party, party) for _ in range(4)]
    monkeypatch.setattr("sentinel_market.network.chain.reader.PAGE_SIZE", 2)
    assert net.reader.market.list_jobs() == job_ids


def test_a_write_waits_for_its_confirmations(net: TestNetwork) -> None:
    chain = ChainClient.connect(replace(net.network, confirmations=2), key=net.party().cold_key)
    assert chain.vault.set_recipient(None).block <= chain.confirmed_block()


def test_threads_and_processes_share_one_key_while_others_poll(net: TestNetwork, tmp_path: Path) -> None:
    party, recipients = net.party(), [new_key().address for _ in range(6)]
    clients = [ChainClient.connect(net.network, key=party.cold_key, journal_dir=tmp_path) for _ in range(2)]
    with ThreadPoolExecutor(6) as pool:
        transfers = [pool.submit(clients[i % 2].token.transfer, to, UNIT) for i, to in enumerate(recipients)]
        balances = []
        while not all(transfer.done() for transfer in transfers):
            balances.append(clients[0].token.balance_of(party.account, block=clients[0].confirmed_block()))
    assert len({transfer.result().hash for transfer in transfers}) == 6
    assert balances == sorted(balances, reverse=True)
    assert [net.reader.token.balance_of(recipient) for recipient in recipients] == [UNIT] * 6
