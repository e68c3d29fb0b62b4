"""The coordinator and its database are lost. Every account still draws exactly what the last signed record says."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import pytest

from sentinel_market.chain.local import free_port
from sentinel_market.cli.local.market import LocalMarket
from sentinel_market.cli.local.processes import Nursery
from sentinel_market.domain.pay import SEAT_PAY_LAG
from tests.e2e.live_run import Run, kill

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]


def test_everybody_is_paid_without_the_coordinator_in_mid_run_and_after_settlement(tmp_path: Path) -> None:
    with closing(LocalMarket(tmp_path, free_port(), free_port(), Nursery())) as market:
        market.start()
        settled = Run(market, "settled-", steps=8)
        settled.wait_for(1)
        settled.lose_first_worker()
        settled.crew.wait()
        assert market.reader.escrow.money(settled.job_id).settled

        running = Run(market, "running-", steps=5000)
        running.wait_for(SEAT_PAY_LAG)
        assert market.net.coordinator is not None
        market.net.coordinator.stop()
        (database,) = tmp_path.rglob("index.sqlite3")
        for folder in (database.parent, tmp_path / "blobs"):
            shutil.rmtree(folder)
        running.wait_for(running.last_signed().record.step + 2)
        kill(*running.crew.verifiers, *running.crew.workers)  # nobody has the time to post a record
        last = running.last_signed()
        running.lose_first_worker()
        assert market.reader.escrow.records(running.job_id) == []
        assert not any("nothing is due" in told for told in running.claim(*list(running.crew.deposits)[1:]))
        market.client(running.cast.submitter).market.close_job(running.job_id)
        market.chain.warp(60)

        running.assert_all_draw(last)
        assert settled.last_signed().record.last
        settled.assert_all_draw(settled.last_signed())
