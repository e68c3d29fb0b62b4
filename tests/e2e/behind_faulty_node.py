"""A whole job whose programs reach the chain only through an endpoint that misbehaves. `make soak` runs it."""

from __future__ import annotations

import itertools
import json
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.local import HOST, LocalChain, free_port
from sentinel_market.cli.local.crew import Cast, Crew
from sentinel_market.cli.local.market import LocalMarket, local_params
from sentinel_market.cli.local.processes import Nursery
from sentinel_market.client import Options
from sentinel_market.client.offer import make_offer
from sentinel_market.client.tiny_model import tiny_model
from sentinel_market.demo import results
from sentinel_market.demo.plan import Hostile
from sentinel_market.demo.run import JobRun, collect
from sentinel_market.store import open_store
from sentinel_market.waiting import until
from tests.support.faulty_node import MODES, FaultyNode, faulty_node

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(2400)]
STEPS = 300
FAULT_SECONDS, HONEST_SECONDS = 12.0, 3.0
CHEAT = Hostile(slot=2, attack="grad_sign_flip:consistent=0", onset=25, seed=1)


@contextmanager
def misbehaving(node: FaultyNode) -> Iterator[None]:
    """One mode after the other until the block ends, and each at least once."""
    over = threading.Event()

    def play() -> None:
        for number, mode in enumerate(itertools.cycle(MODES.values())):
            if over.is_set() and number >= len(MODES):
                return
            node.fault = mode(node)
            time.sleep(FAULT_SECONDS)
            node.fault = None
            time.sleep(HONEST_SECONDS)

    thread = threading.Thread(target=play, daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
    thread.join()


def test_a_job_ends_and_pays_behind_a_faulty_endpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data, port = tmp_path / "sums.jsonl", free_port()
    data.write_text("".join(json.dumps({"text": f"{n} and {n} is {2 * n}."}) + "\n" for n in range(400)))
    offer = make_offer(
        str(tiny_model()), str(data), Options(steps=STEPS, seq_len=16, epochs=0.1), local_params(), local=True
    )
    direct = f"http://{HOST}:{port}"
    with faulty_node(direct) as node, closing(LocalMarket(tmp_path, port, free_port(), Nursery())) as market:
        monkeypatch.setattr("sentinel_market.cli.localnet.LocalChain", lambda _: LocalChain([node.url]))
        market.enroll(["arbitrator"])
        market.start(panel=["arbitrator"])
        market.reader = ChainClient.connect(replace(market.network, rpc=(direct,)))
        cast = Cast.of(offer.spec.parallelism.num_slots, offer.spec.seats.num)
        crew = Crew(market, offer.spec, replace(cast, arguments={cast.workers[CHEAT.slot]: CHEAT.arguments}))
        submitter = market.submitter(cast.submitter)
        run = JobRun(cast, offer.spec, submitter.tune(offer), crew.deposits, (CHEAT,))
        arbitrator = market.start_verb("arbitrator", "arbitrator", ("arbitrate", "arbitrator", "--watch"))
        watcher = market.start_verb(cast.submitter, "watcher", ("job", "watch", str(run.job_id)))
        crew.start(run.job_id)
        progress = submitter.follow(run.job_id, interval=2.0)
        while not next(progress).step:  # on a local network the draw of seats is shorter than one fault
            crew.check(begun=False)
        begun = market.reader.block_number()
        with misbehaving(node):
            for _ in progress:
                crew.check(begun=True)
            crew.wait()
            collect(crew, run)
            assert results.claim_and_unbond(market, run) == []
            claims = results.check(market, run, results.summarize(market, run))
            assert [claim.text for claim in claims if not claim.holds] == []
            # A node that is behind rightly refuses a withdrawal that has only just become due.
            time.sleep(market.reader.params.get().unbonding + 2 * FAULT_SECONDS)
            assert results.withdraw(market, run) == []
        assert [name for name, code in run.exit_codes.items() if code != 0] == [cast.workers[CHEAT.slot]]
        assert (arbitrator.exit_code, watcher.exit_code) == (None, 0)
        assert [log.name for log in (tmp_path / "logs").iterdir() if "Traceback" in log.read_text()] == []
        _check_index(market)
        _check_pay(market, run)
        _check_transactions(market, node, begun)


def _check_index(market: LocalMarket) -> None:
    head = market.reader.block_number()
    assert until(lambda: (market.coordinator.health().indexed_block or 0) >= head, 0.5, seconds=120)
    (path,) = market.directory.glob("coordinator/*/index.sqlite3")
    with closing(open_store(path)) as store, store.read() as unit:
        indexed = [(row["block"], row["log_index"], row["tx"], row["name"]) for row in unit.events.all()]
    events = market.reader.fetch_events(market.network.deployed_block, head)
    assert indexed == [(one.block, one.log_index, one.tx_hash, one.name) for one in events]


def _check_pay(market: LocalMarket, run: JobRun) -> None:
    """Workers got the price of every microbatch. Only steps in which one cheated may be short."""
    paid = sum(market.reader.escrow.claimed(run.job_id, market.people[name].account) for name in run.cast.workers)
    ((spoiled, _),) = results.detections(run)
    assert paid >= (STEPS - spoiled - 1) * run.spec.training.microbatches * run.spec.market.price_per_microbatch
    assert market.coordinator.ledger(run.job_id).problems == []


def _check_transactions(market: LocalMarket, node: FaultyNode, first_block: int) -> None:
    """No key repeated a call that had succeeded. Calls without arguments, such as a withdrawal, can be due twice."""
    succeeded = set()
    for number in range(first_block, market.reader.block_number() + 1):
        for one in node.ask("eth_getBlockByNumber", hex(number), True)["result"]["transactions"]:
            call = one["from"], one["to"], one["input"]
            assert call not in succeeded or len(one["input"]) == len("0x12345678")
            if node.ask("eth_getTransactionReceipt", one["hash"])["result"]["status"] == "0x1":
                succeeded.add(call)
    assert succeeded
