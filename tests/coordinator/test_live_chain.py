"""The coordinator over a real chain: its ledger is the vault's and the escrow's."""

from __future__ import annotations

from pathlib import Path

import pytest
from fastapi.testclient import TestClient

from sentinel_market.chain.duties import end_case
from sentinel_market.coordinator import CoordinatorSettings, create_app
from tests.support.localnet import TOKEN, local_net
from tests.support.trial import SPEC, Trial

pytestmark = pytest.mark.chain


def test_the_ledger_is_that_of_the_chain(tmp_path: Path) -> None:
    with local_net(tmp_path) as net:
        trial = Trial(net, 300)
        client, job_id, workers, seats = trial.reader, trial.job_id, trial.workers, trial.seats
        app = create_app(
            CoordinatorSettings(
                database=tmp_path / "coordinator.db",
                blob_dir=tmp_path / "blobs",
                chain_id=net.network.chain_id,
                contracts=net.network.contracts,
                events=net.client(),
                first_block=net.network.deployed_block,
            )
        )
        with TestClient(app) as http:
            indexer = app.state.service.indexer
            assert http.post("/specs", content=SPEC.canonical_json()).status_code == 201
            amounts = {worker.account: (3 + index) * TOKEN + 7 for index, worker in enumerate(workers)}
            amounts |= {seat.account: TOKEN for seat in seats}
            record = trial.post(trial.cheque(0, amounts))
            net.wait("objectionWindow")
            client.escrow.claim(record, workers[0].account)

            # a conviction
            case_id = trial.report(bytes([2]) * 32, bytes([1]) * 32, keep=TOKEN)
            net.wait("appeal")
            assert end_case(client, client.court.case(case_id))[1]
            seats[0].cold.vault.withdraw_credits()
            workers[1].cold.vault.request_unbond(5 * TOKEN)

            indexer.tick()
            ledger = http.get(f"/jobs/{job_id}/ledger").json()
            assert ledger["problems"] == []
            rows = {row["account"]: row for row in ledger["rows"]}
            for actor in (*workers, *seats):
                stake = client.vault.stake_of(actor.account)
                row = rows[actor.account]
                assert int(row["bonded"]) + int(row["unbonding"]) == stake.total
                assert int(row["credits"]) == stake.credits
                assert row["banned"] == stake.banned
                assert int(row["claimed"]) == client.escrow.claimed(job_id, actor.account)
                assert int(row["earned"]) == (TOKEN if actor is trial.accused else amounts[actor.account])
            assert rows[workers[1].account]["banned"] and int(rows[workers[1].account]["slashed"]) == 20 * TOKEN
            with app.state.service.read_with_ledger() as (_, book):
                accounts = list(book.accounts.values())
            bonded, unbonding, credits_ = client.call("StakeVault", "totals")
            assert sum(one.bonded for one in accounts) == bonded
            assert sum(one.unbonding for one in accounts) == unbonding
            assert sum(one.credits for one in accounts) == credits_
            lines = http.get(f"/jobs/{job_id}/workers").json()
            assert sorted(line["state"] for line in lines) == ["claimed", "claimed", "terminated"]
            (case,) = http.get(f"/jobs/{job_id}/cases").json()
            assert (case["state"], case["slashed"], case["reporters"]) == ("Executed", str(20 * TOKEN), 3)
            assert (case["outcome"], case["slot"], case["kind"]) == ("Upheld", 1, "bad-compute")

            # the chain goes away: what is known is still served, and health says so
            net.node.stop()
            indexer.tick()
            assert http.get("/healthz").status_code == 503
            assert http.get(f"/jobs/{job_id}").json()["state"] == "Active"
