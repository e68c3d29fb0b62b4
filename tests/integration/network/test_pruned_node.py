"""A node without old blocks, with short ranges of logs, and with blocks of 12 seconds or of 200 milliseconds."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.coordinator.database.database import Database
from sentinel_market.coordinator.history.indexer import Indexer
from sentinel_market.coordinator.history.queries import History
from sentinel_market.coordinator.services.watcher import ChainWatcher
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.plan import TransactionPlan
from sentinel_market.network.chain.reader import measure_confirmation_minutes
from sentinel_market.network.chain.rpc import MIN_LAG_BLOCKS, FallbackProvider, PrunedError
from sentinel_market.network.chain.transactor import Transactor
from sentinel_market.network.hosting.bootstrap import OPERATOR, Bootstrapper
from sentinel_market.network.hosting.folder import NetworkFolder
from sentinel_market.network.hosting.launch import _deploy_once
from sentinel_market.network.hosting.options import ShareOptions
from sentinel_market.network.manifest import Network, network_in_use, parse_manifest
from sentinel_market.utils.errors import ChainUnavailableError, UserError
from sentinel_market.utils.settings import load_settings
from testbed.coordinator import RunningCoordinator, index_all_blocks
from testbed.jobs_on_chain import accept_job, close_round, make_report, post_job, slash
from testbed.localnet import UNIT, LocalNet, Party, TestNetwork, new_key
from testbed.pruned_node import PrunedNode, run_pruned_node
from tests.support.faulty_node import Request, faulty_node, result
from tests.support.open_runs import open_pool

pytestmark = pytest.mark.chain


@dataclass(frozen=True)
class Past:
    """A network with a pool, and with a job that has a record and a slash."""

    net: TestNetwork
    verifier: Party
    job_id: str

    def read(self, network: Network) -> tuple[Any, ...]:
        """Return all that a client looks up in old blocks."""
        chain = ChainClient.connect(network)
        job = chain.market.get_job(self.job_id)
        proposal = chain.pools.read_proposal(chain.pools.get_pool(1))
        return (
            chain.market.list_records(job),
            chain.market.list_record_times(job),
            chain.court.list_slashes(job),
            proposal,
        )


@pytest.fixture(scope="module")
def past(localnet: LocalNet) -> Past:
    net = localnet.deploy()
    verifier, judge, cheat = net.verifier(), net.verifier(), net.party(10 * UNIT)
    open_pool(net, judge, verifier)
    job_id = post_job(net, judge, verifier)
    lease = cheat.chain.market.claim_slot(job_id, 0, cheat.account)
    close_round(job_id, verifier, lease, 2)
    slash(make_report(job_id, verifier, lease), verifier, [judge])
    net.chain.rpc("hardhat_mine", hex(30))
    return Past(net, verifier, job_id)


@pytest.fixture
def node(localnet: LocalNet) -> Iterator[PrunedNode]:
    with run_pruned_node(localnet.url) as node:
        yield node


def test_records_slashes_and_proposals_outlive_their_logs(past: Past, node: PrunedNode, tmp_path: Path) -> None:
    expected = past.read(past.net.network)
    assert all(expected)
    network = replace(past.net.network, rpc=(node.url,))
    with RunningCoordinator(network, tmp_path) as coordinator:
        index_all_blocks(coordinator.app.state.coordinator.indexer)
        node.prune()
        coordinator.stop()
        coordinator.start()
        with pytest.raises(PrunedError):
            past.read(network)
        assert past.read(network.served_at(coordinator.url)) == expected
        with_own_node = replace(network, coordinator=coordinator.url)
        assert past.read(with_own_node) == expected
        own_client = coordinator.app.state.coordinator.chain.client
        assert own_client.market.list_records(own_client.market.get_job(past.job_id)) == expected[0]


def test_strangers_pools_cannot_stop_the_index_on_a_node_that_limits_addresses(
    localnet: LocalNet, node: PrunedNode, tmp_path: Path
) -> None:
    net = localnet.deploy()
    verifier = net.verifier()
    node.max_log_addresses = 5  # These are the network's own contracts.
    for _ in range(6):
        open_pool(net, verifier, verifier)
    job_id = post_job(net, verifier, verifier)
    chain = ChainClient.connect(replace(net.network, rpc=(node.url,)))
    with closing(Database(tmp_path / "database")) as database:
        indexer = Indexer(chain, database.engine)
        assert any(indexer.step() for _ in range(200))
        assert [job.id for job in History(database, chain.domain, chain.network.shared_name).list_jobs()] == [job_id]


def test_a_second_endpoint_serves_what_the_first_has_pruned(past: Past, node: PrunedNode) -> None:
    node.prune()
    network = past.net.network
    assert past.read(replace(network, rpc=(node.url, *network.rpc))) == past.read(network)


def test_the_archive_answers_while_one_endpoint_is_pruned_and_another_is_down(
    past: Past, node: PrunedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sentinel_market.network.chain.client.RETRY_SECONDS", 0.0)
    with RunningCoordinator(past.net.network, tmp_path) as coordinator, faulty_node() as down:
        down.fault = lambda _: {"result": "nonsense"}
        index_all_blocks(coordinator.app.state.coordinator.indexer)
        node.prune()
        network = replace(past.net.network, rpc=(node.url, down.url))
        assert past.read(replace(network, coordinator=coordinator.url)) == past.read(past.net.network)
        with pytest.raises(ChainUnavailableError) as failure:
            past.read(network)
    assert not isinstance(failure.value, PrunedError)  # The other node may come back with the logs.


def outlast_lag(net: TestNetwork) -> None:
    for _ in range(MIN_LAG_BLOCKS):  # Most blocks of `hardhat_mine` have no state, so a nonce cannot be read there.
        net.chain.rpc("evm_mine")


@pytest.mark.parametrize(("state", "age_seconds"), [("prepared", 2100), ("mined", 2100), ("mined", 0)])
def test_a_payment_whose_receipt_is_pruned_is_repeated_only_after_a_notice(
    past: Past, node: PrunedNode, tmp_path: Path, state: str, age_seconds: int
) -> None:
    network, payer = replace(past.net.network, rpc=(node.url,)), past.net.party()

    def stake() -> str:
        """Add stake, and end before the user has seen the result."""
        chain = ChainClient.connect(network, key=payer.cold_key, journal_dir=tmp_path, plan=TransactionPlan())
        chain.transactor.receipt_timeout = 1
        with closing(chain):
            return chain.vault.add_stake(UNIT).hash

    tx_hash = stake()
    with closing(sqlite3.connect(next(tmp_path.glob("*.sqlite3")), isolation_level=None)) as journal:
        journal.execute("UPDATE tx SET state = ?, created = created - ?", (state, age_seconds))
        journal.execute("UPDATE tx SET block = NULL WHERE state = 'prepared'")
    outlast_lag(past.net)
    node.prune()

    with pytest.raises(UserError, match=f"add 1.* of stake: sent at .* as {tx_hash}, .* no longer has its receipt"):
        stake()
    assert past.net.reader.vault.get_account(payer.account).stake == UNIT
    assert stake() != tx_hash
    assert past.net.reader.vault.get_account(payer.account).stake == 2 * UNIT


def test_a_recent_payment_that_lost_its_nonce_is_sent_again(past: Past, node: PrunedNode) -> None:
    payer, recipient = past.net.party(), new_key().address
    chain = ChainClient.connect(replace(past.net.network, rpc=(node.url,)), key=payer.cold_key)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(chain.transactor, "_broadcast", lambda _: None)
        patch.setattr(chain.transactor, "receipt_timeout", 0)
        with pytest.raises(ChainUnavailableError, match="not mined"):
            chain.token.transfer(recipient, UNIT)
    payer.cold_chain.token.transfer(new_key().address, 1)
    outlast_lag(past.net)

    chain.token.transfer(recipient, UNIT)

    assert chain.token.balance_of(recipient) == UNIT


@pytest.mark.parametrize("keeps_headers", [False, True])
def test_an_index_goes_on_after_blocks_that_it_never_saw(
    past: Past, node: PrunedNode, tmp_path: Path, keeps_headers: bool
) -> None:
    node.keeps_headers = keeps_headers
    past.net.chain.rpc("evm_mine")
    node.prune()
    job_id = post_job(past.net, past.verifier, past.verifier)
    chain = ChainClient.connect(replace(past.net.network, rpc=(node.url,), confirmations=3))
    with closing(Database(tmp_path / "database")) as database:
        indexer = Indexer(chain, database.engine)
        assert any(indexer.step() for _ in range(200))
        assert [job.id for job in History(database, chain.domain, chain.network.shared_name).list_jobs()] == [job_id]


@pytest.mark.parametrize("is_pruned_first", [False, True])
def test_a_network_of_0_30_keeps_its_manifest_and_its_files(
    past: Past, node: PrunedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_pruned_first: bool
) -> None:
    stored = replace(past.net.network, deployed_hash="", rpc=(node.url,))
    assert b"deployed_hash" not in stored.manifest_bytes()
    assert parse_manifest(stored.manifest_bytes()).manifest_bytes() == stored.manifest_bytes()
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path))
    settings, key = load_settings(), new_key()
    stored.save(settings.network_file)

    def read_names(*, is_pruned: bool) -> tuple[str, Path]:
        node.earliest_block = int(is_pruned)
        with closing(ChainClient.connect(network_in_use(settings), key=key, journal_dir=settings.journal_dir)) as chain:
            return chain.label, chain.transactor.journal.path

    label, journal = read_names(is_pruned=is_pruned_first)
    assert (past.net.reader.block_hash(0)[2:10] in label) != is_pruned_first
    assert read_names(is_pruned=not is_pruned_first) == (label, journal)


@pytest.mark.usefixtures("no_idle_blocks")
def test_coordinators_of_0_30_with_different_homes_share_the_index_and_the_archive(
    past: Past, node: PrunedNode, tmp_path: Path
) -> None:
    network = replace(past.net.network, deployed_hash="")
    with RunningCoordinator(network, tmp_path) as first:
        index_all_blocks(first.app.state.coordinator.indexer)
    node.prune()
    with RunningCoordinator(replace(network, rpc=(node.url,)), tmp_path) as second:
        index_all_blocks(second.app.state.coordinator.indexer)
        assert past.job_id in [job.id for job in second.app.state.coordinator.history.list_jobs()]
        assert past.read(network.served_at(second.url)) == past.read(network)


def test_the_operator_of_a_network_of_0_30_keeps_one_journal(past: Past, node: PrunedNode, tmp_path: Path) -> None:
    folder, bootstrapper = NetworkFolder(tmp_path), make_bootstrapper(node, tmp_path)
    replace(past.net.network, deployed_hash="", rpc=(node.url,)).save(folder.coordinator_file)
    for earliest_block in (0, 1):
        node.earliest_block = earliest_block
        bootstrapper._connect(_deploy_once(folder, ShareOptions(), bootstrapper, pin=None), OPERATOR).close()
    assert len(list(folder.journal_dir.glob("*.sqlite3"))) == 1


@pytest.mark.parametrize("pruned", ["nothing", "logs", "blocks"])
@pytest.mark.usefixtures("no_idle_blocks")
def test_the_index_of_0_30_is_built_again_only_if_the_node_has_its_logs(
    past: Past, node: PrunedNode, tmp_path: Path, pruned: str
) -> None:
    network = replace(past.net.network, deployed_hash="")
    with RunningCoordinator(network, tmp_path) as coordinator:
        index_all_blocks(coordinator.app.state.coordinator.indexer)
    with closing(sqlite3.connect(tmp_path / "coordinator.sqlite3", isolation_level=None)) as database:
        database.execute("DROP TABLE archived_logs")
        database.execute("UPDATE alembic_version SET version_num = '0016'")
        database.execute("UPDATE index_head SET deployment = ?", (ChainClient.connect(network).label,))
        totals = set(database.execute("SELECT * FROM index_totals"))
        node.keeps_headers, node.max_log_blocks = pruned == "logs", 10_000
        if pruned != "nothing":
            node.prune()

        with RunningCoordinator(replace(network, rpc=(node.url,)), tmp_path) as coordinator:
            index_all_blocks(coordinator.app.state.coordinator.indexer)
            assert past.job_id in [job.id for job in coordinator.app.state.coordinator.history.list_jobs()]
            account = coordinator.app.state.page.reader.read_account(past.verifier.account)

        assert account.withdrawn == ("0.00 TEST" if pruned == "nothing" else "At least 0.00 TEST")
        assert totals
        assert set(database.execute("SELECT * FROM index_totals")) == totals
        assert bool(database.execute("SELECT * FROM archived_logs").fetchall()) == (pruned == "nothing")


def test_the_watcher_wakes_only_the_changed_job_on_a_node_with_short_ranges(past: Past, node: PrunedNode) -> None:
    past.net.chain.rpc("hardhat_mine", hex(20), "0x0")
    watcher = ChainWatcher(ChainClient.connect(replace(past.net.network, rpc=(node.url,))))
    watcher._blocks |= watcher._read_changes()
    for _ in range(12):
        past.net.chain.rpc("hardhat_mine", "0x1", "0x0")
        assert watcher._read_changes() == {}
    assert 0 < len(node.refusals) <= 3
    job_id = post_job(past.net, past.verifier, past.verifier, accept=False)
    block = past.net.reader.block_number()
    past.net.chain.rpc("hardhat_mine", hex(40), "0x0")
    assert watcher._read_changes() == {job_id: block}


def make_bootstrapper(node: PrunedNode, folder: Path, **options: Any) -> Bootstrapper:
    share_options = ShareOptions(countersignatures=1, **options)
    return Bootstrapper(NetworkFolder(folder), share_options, rpc=(node.url,), password="pw", max_gas_price=10**12)


@pytest.fixture
def no_idle_blocks(localnet: LocalNet) -> Iterator[None]:
    localnet.chain.rpc("evm_setIntervalMining", 0)
    yield
    localnet.chain.rpc("evm_setIntervalMining", 1000)


@pytest.mark.usefixtures("no_idle_blocks")
def test_a_verifier_can_accept_a_job_after_the_finality_of_ethereum(
    localnet: LocalNet, node: PrunedNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def mine(blocks: int) -> None:
        for _ in range(blocks):
            localnet.chain.advance_time(12)

    bootstrapper = make_bootstrapper(node, tmp_path, confirmations=64)
    localnet.chain.give_gas(bootstrapper.identities["operator"].account)
    mine(100)
    # Blocks arrive while a transaction waits for its confirmations.
    monkeypatch.setitem(Transactor.__init__.__kwdefaults__, "sleep", lambda _: mine(64))
    network = bootstrapper.deploy(TransactionPlan())
    net = TestNetwork(localnet.chain, replace(network, rpc=(localnet.url,), confirmations=0), new_key())
    verifier, deep = net.party(), ChainClient.connect(network)
    job_id = post_job(net, verifier, verifier, accept=False, stake=UNIT)
    mine(63)
    assert deep.market.find_job(job_id, block=deep.confirmed_block()) is None
    mine(1)
    job = deep.market.get_job(job_id, block=deep.confirmed_block())
    assert deep.head_time() - job.posted_at > 600
    net.advance_time(600)
    accept_job(job_id, verifier)


@pytest.mark.usefixtures("no_idle_blocks")  # A new block during the search would lower the advised depth.
@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"confirmations": 120}, "--confirmations 120 needs the state of the last 136 blocks.*at most 111$"),
        ({"confirmations": 64, "grace_minutes": 20}, "--grace-minutes 51 and --slashable-minutes 102"),
    ],
)
def test_a_depth_that_cannot_work_is_refused_before_gas_is_requested(
    localnet: LocalNet, node: PrunedNode, tmp_path: Path, options: dict[str, int], advice: str
) -> None:
    for _ in range(140):
        localnet.chain.advance_time(12)
    with pytest.raises(UserError, match=advice):
        make_bootstrapper(node, tmp_path, **options).deploy(TransactionPlan())


@pytest.mark.parametrize(("block_seconds", "lag_blocks", "minutes"), [(12, 16, 35), (2, 16, 5), (0.2, 80, 1)])
def test_lags_and_periods_are_counted_in_seconds(block_seconds: float, lag_blocks: int, minutes: int) -> None:
    height = 10_000

    def answer(request: Request) -> Any:
        if request["method"] != "eth_getBlockByNumber":
            return result("0x2105")
        number = height if request["params"][0] == "latest" else int(request["params"][0], 16)
        return result(
            {"number": hex(number), "hash": f"0x{number:064x}", "timestamp": hex(int(number * block_seconds))}
        )

    with faulty_node() as node:
        node.fault = answer
        provider = FallbackProvider([node.url], pauses=())
        assert provider.head() == 10_000
        assert measure_confirmation_minutes(provider, 64) == minutes
        height -= lag_blocks
        assert provider.head() == 10_000
        height -= 1
        with pytest.raises(ChainUnavailableError, match="behind"):
            provider.head()
