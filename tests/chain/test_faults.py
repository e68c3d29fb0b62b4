"""A real chain behind an endpoint that answers wrongly, with fees that rise and blocks that are replaced."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from click.testing import CliRunner
from fastapi.testclient import TestClient

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.logs import EventCursor, EventHistory, Reorganised
from sentinel_market.chain.rpc import POOL_LAG
from sentinel_market.cli.main import cli
from sentinel_market.court.log import CourtLog
from sentinel_market.errors import ChainUnavailable, Rejected
from tests.chain.test_strangers import coordinator, post
from tests.support.faulty_node import MODES, SEND, Fault, FaultyNode, Request, always, error, faulty_node, result
from tests.support.localnet import TOKEN, Actor, LocalNet

pytestmark = pytest.mark.chain
_SEEDS = itertools.count(7100)


@dataclass
class Rig:
    """A new account that reaches the chain through ``node``. ``actor`` reaches it directly."""

    net: LocalNet
    node: FaultyNode
    actor: Actor
    folder: Path

    def client(self, *fallbacks: str) -> ChainClient:
        """As a new process would make it, but it never sleeps."""
        network = dataclasses.replace(self.net.network, rpc=(self.node.url, *fallbacks))
        client = ChainClient.connect(network, key=self.actor.cold_key, journal_dir=self.folder)
        client._sleep = client.provider._sleep = lambda _: None
        client.provider._pauses = ()
        return client

    def pay(self, client: ChainClient) -> str:
        return client.token.transfer(self.actor.hot_key.address, TOKEN).hash

    def payments(self) -> int:
        return self.net.client().token.balance_of(self.actor.hot_key.address) // TOKEN

    def mine(self, blocks: int) -> None:
        for _ in range(blocks):
            self.net.chain.rpc("evm_mine")

    def fail_for_a_while(self, fault: Fault) -> None:
        """For three wrong answers."""
        count = itertools.count()
        self.node.fault = lambda asked: None if (found := fault(asked)) is None or next(count) >= 3 else found

    @contextmanager
    def undone(self) -> Iterator[None]:
        """What happens inside is in 8 or more blocks, which a longer chain of empty blocks replaces."""
        rpc, reader = self.net.chain.rpc, self.net.client()
        fork, snapshot = reader.block_number(), rpc("evm_snapshot")
        yield
        self.mine(fork + 8 - reader.block_number())
        depth = reader.block_number() - fork
        assert rpc("evm_revert", snapshot)
        self.mine(depth + 1)


@pytest.fixture
def rig(net: LocalNet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Rig]:
    monkeypatch.setattr("sentinel_market.chain.client.RESEND_SECONDS", 0.05)
    net.chain.rpc("evm_setIntervalMining", 0)
    with faulty_node(net.network.rpc[0]) as node:
        yield Rig(net, node, net.actor(next(_SEEDS), tokens=1000 * TOKEN), tmp_path)
    net.chain.rpc("evm_setAutomine", True)
    net.chain.rpc("evm_setIntervalMining", 1000)


@pytest.mark.parametrize("mode", MODES)
def test_a_caller_notices_nothing_of_a_fault_that_ends(rig: Rig, mode: str) -> None:
    client, account = rig.client(), rig.actor.account
    if mode == "hangs":  # a slow honest answer is only one more try
        client.provider._timeout = 0.3
    cursor = EventCursor(client, client.block_number() + 1)
    client.token.approve(client.vault.address, 10 * TOKEN)
    for check in (
        lambda: client.send("StakeVault", "deposit", TOKEN, once=True).event("Deposited"),
        lambda: client.vault.stake_of(account).free == TOKEN,
        lambda: [event.name for event in cursor.poll()] == ["Deposited"],
        lambda: client.all_events("Deposited")[-1].args["account"] == account,
    ):
        rig.fail_for_a_while(MODES[mode](rig.node))
        assert check()
    assert rig.actor.cold.transaction_count() == 2


@pytest.mark.parametrize("mode", [mode for mode in MODES if mode != "hangs"])
def test_a_fault_that_stays_is_left_for_the_next_endpoint(rig: Rig, mode: str) -> None:
    client = rig.client(*rig.net.network.rpc)
    rig.node.fault = MODES[mode](rig.node)
    receipt = client.vault.deposit(TOKEN)
    assert client.fetch_events(receipt.block, receipt.block) == list(receipt.events)
    assert rig.actor.cold.transaction_count() == 2


def test_a_command_that_starts_during_a_fault_waits(rig: Rig) -> None:
    rig.net.network.save(rig.folder / "network.json")
    rig.fail_for_a_while(MODES["error with a number"](rig.node))
    done = CliRunner().invoke(
        cli, ["job", "list"], env={"SENTINEL_HOME": str(rig.folder), "SENTINEL_RPC": rig.node.url}
    )
    assert done.exit_code == 0, done.output


def test_following_a_block_takes_three_requests(rig: Rig) -> None:
    log = CourtLog(rig.client(), rig.actor.cold.block_number())
    log.poll()
    rig.mine(1)
    rig.node.asked = []
    log.poll()
    assert rig.node.asked == ["eth_blockNumber", "eth_getBlockByNumber", "eth_getLogs"]


def test_a_follower_notices_that_only_the_newest_block_was_replaced(rig: Rig) -> None:
    cursor = EventCursor(rig.client(), rig.actor.cold.block_number())
    snapshot = rig.net.chain.rpc("evm_snapshot")
    rig.pay(rig.actor.cold)
    cursor.poll()
    rig.net.chain.rpc("evm_revert", snapshot)
    rig.mine(2)
    with pytest.raises(Reorganised):
        cursor.poll()


def test_waiting_can_be_ended(rig: Rig) -> None:
    client = rig.client()
    client.provider._sleep = lambda _: client.stop_waiting()
    rig.node.fault, rig.node.asked = always(error(-32005, "limit exceeded")), []
    with pytest.raises(ChainUnavailable, match=f"127.0.0.1:{rig.node.port}: limit exceeded"):
        client.now()
    assert len(rig.node.asked) == 2


def test_the_next_process_reads_nothing_older_than_its_last_transaction(rig: Rig) -> None:
    rig.pay(rig.client())
    rig.node.fault = rig.node.behind(1, ("eth_blockNumber",))
    assert rig.client().token.balance_of(rig.actor.hot_key.address) == TOKEN


@pytest.mark.parametrize("mode", ["logs behind", "no logs"])
def test_an_event_that_is_hidden_for_long_is_not_lost(rig: Rig, mode: str) -> None:
    client = rig.client()
    client.stop_waiting()
    cursor = EventCursor(client, client.block_number())
    cursor.poll()
    rig.node.fault = MODES[mode](rig.node)
    rig.actor.cold.vault.deposit(TOKEN)
    rig.mine(2 * POOL_LAG)
    for read in (cursor.poll, client.all_events):
        with pytest.raises(ChainUnavailable):
            read()
    rig.node.fault = None
    assert [event.name for event in cursor.poll()] == ["Deposited"]


def test_a_history_is_whole_though_the_node_recovers_while_it_is_read(rig: Rig) -> None:
    """It begins where a job's does: at a block with events, long after the deployment."""
    first, client = rig.actor.cold.vault.deposit(TOKEN).block, rig.client()
    for _ in range(2):
        rig.mine(POOL_LAG + 1)
        rig.actor.cold.vault.deposit(TOKEN)
    rig.mine(POOL_LAG + 1)
    count = itertools.count()

    def fault(asked: Request) -> object:
        in_range = asked["method"] == "eth_getLogs" and "fromBlock" in asked["params"][0]
        return result([]) if in_range and next(count) < 2 else None

    rig.node.fault = fault
    assert len(EventHistory(client, first).named("Deposited")) == 3


def test_a_receipt_that_is_hidden_for_long_repeats_nothing(rig: Rig) -> None:
    rig.node.fault = always(result(None), "eth_getTransactionReceipt")
    for _ in range(2):
        client = rig.client()
        client._receipt_timeout = 0.0
        with pytest.raises(ChainUnavailable, match="not sent twice"):
            rig.pay(client)
        rig.mine(POOL_LAG + 1)
    assert rig.payments() == 1


def test_an_invalid_transaction_can_be_signed_again(rig: Rig) -> None:
    client = rig.client()
    rig.node.fault = always(error(-32000, "insufficient funds for gas"), SEND)
    with pytest.raises(Rejected, match="cannot pay for gas"):
        rig.pay(client)
    rig.node.fault = None
    rig.pay(client)
    assert (rig.payments(), client.transaction_count()) == (1, 1)


@pytest.mark.parametrize("mined", ["the replacement", "the original"])
@pytest.mark.parametrize("process", ["the same", "the next"])
def test_fees_that_rise_tenfold(rig: Rig, process: str, mined: str) -> None:
    rpc, client = rig.net.chain.rpc, rig.client()
    price = client.gas_price()

    def mine(base_fee: int) -> None:
        rpc("hardhat_setNextBlockBaseFeePerGas", hex(base_fee))
        rpc("evm_mine")

    def sleep(_: float) -> None:
        if mined == "the original":  # no miner hears of the replacement, and fees fall again
            rig.node.fault = MODES["swallows transactions"](rig.node)
        replaced = len(client.journal.versions(client.journal.entries()[0].hash)) > 1
        mine(1 if replaced and mined == "the original" else 10 * price)

    rpc("evm_setAutomine", False)
    if process == "the next":
        client._receipt_timeout = 0.0
        with pytest.raises(ChainUnavailable, match="not sent twice"):
            rig.pay(client)
        sleep(0)
        assert rig.payments() == 0
        client = rig.client()
    client._sleep = sleep
    paid = rig.pay(client)
    mine(1)
    (entry,) = client.journal.entries()
    original, replacement = client.journal.versions(entry.hash)
    assert paid == (original if mined == "the original" else replacement)
    assert (rig.payments(), client.transaction_count(), entry.state) == (1, 1, "mined")


@pytest.mark.parametrize("then", ["the same call", "another call", "a new process"])
def test_a_transaction_that_was_undone_is_mined_again_once(rig: Rig, then: str) -> None:
    client = rig.client()
    with rig.undone():
        rig.pay(client)
    assert rig.payments() == 0
    if then == "another call":
        client.token.approve(client.vault.address, 1)
    else:
        rig.pay(client if then == "the same call" else rig.client())
    assert rig.payments() == 1


def test_a_receipt_of_a_replaced_block_does_not_count(rig: Rig) -> None:
    client = rig.client()
    with rig.undone():
        receipt = rig.node.ask("eth_getTransactionReceipt", rig.pay(client))
    rig.node.fault = always(receipt, "eth_getTransactionReceipt")
    client.reconcile()
    assert rig.payments() == 1


@pytest.mark.parametrize("restart", [False, True])
def test_after_a_reorganisation_the_index_is_that_of_the_new_chain(rig: Rig, restart: bool) -> None:
    net, other = rig.net, rig.net.actor(next(_SEEDS), tokens=1000 * TOKEN, stake=500 * TOKEN)
    kept = post(rig.actor.cold)
    app = coordinator(rig.folder, net, net.client())

    def shown(http: TestClient) -> list[object]:
        service = http.app.state.service  # type: ignore[attr-defined]
        service.indexer.tick()
        assert service.indexer.problem is None
        with service.store.read() as unit:
            rows = [unit.events.all(), unit.jobs.page(None, 100)]
        return [*rows, *(http.get(f"/jobs/{kept}/{page}").json() for page in ("ledger", "workers"))]

    shown(TestClient(app))
    with rig.undone():
        post(rig.actor.cold)
        other.hot.market.claim_slot(kept, 0)
        rig.mine(4)
        old = shown(TestClient(app))
    assert post(other.cold) == kept + 1
    if restart:
        app = coordinator(rig.folder, net, net.client())
    assert shown(TestClient(app)) == shown(TestClient(coordinator(rig.folder / "new", net, net.client()))) != old


def test_after_a_reorganisation_the_court_log_is_that_of_the_new_chain(rig: Rig) -> None:
    job_id, worker = post(rig.actor.cold), rig.net.actor(next(_SEEDS), stake=500 * TOKEN)
    client = rig.client()
    log = CourtLog(client)
    with rig.undone():
        worker.hot.market.claim_slot(job_id, 0)
        rig.pay(client)
        log.poll()
        assert log.workers[job_id] == {(worker.account, 0)}
        assert client.all_events("SlotClaimed")[-1].args["jobId"] == job_id
    log.poll()
    assert not log.workers[job_id]
    assert job_id not in [event.args["jobId"] for event in client.all_events("SlotClaimed")]
    assert rig.payments() == 1
