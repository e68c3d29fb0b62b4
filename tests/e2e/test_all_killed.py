"""A verifier is paused; then every program but the chain is killed. The run ends, and everybody is paid exactly."""

from __future__ import annotations

import os
import re
import signal
import time
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from sentinel_market.chain.local import free_port
from sentinel_market.cli.local.market import LocalMarket
from sentinel_market.cli.local.processes import Nursery
from sentinel_market.cli.localnet import _start_coordinator
from sentinel_market.config import Settings
from sentinel_market.domain.pay import most_stage_pay
from sentinel_market.waiting import until
from tests.e2e.live_run import Run

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]
SOAK = bool(os.environ.get("SOAK"))
STEPS, PAUSE_SECONDS = (300, 60) if SOAK else (30, 0)


def child_of(guard: int) -> int:
    """The program that a guard process runs."""
    for path in Path("/proc").glob("[0-9]*/status"):
        with suppress(OSError):
            if f"PPid:\t{guard}\n" in path.read_text():
                return int(path.parent.name)
    raise AssertionError(f"process {guard} has no child")


def test_the_run_goes_on_after_a_pause_and_after_all_were_killed(tmp_path: Path) -> None:
    with closing(LocalMarket(tmp_path, free_port(), free_port(), Nursery())) as market:
        market.start()
        run = Run(market, "", steps=STEPS)
        run.wait_for(1)
        paused = run.crew.verifiers[1]
        assert paused.process.pid and market.net.coordinator
        os.kill(paused.process.pid, signal.SIGSTOP)
        time.sleep(PAUSE_SECONDS)
        run.wait_for(reached := run.last_signed().record.step + 3)
        os.kill(paused.process.pid, signal.SIGCONT)
        until(lambda: (cheque := run.cheque(paused.name)) and cheque.record.step >= reached, 0.05)

        run.crew.kill(*run.crew.deposits)
        os.kill(child_of(market.net.coordinator.pid), signal.SIGKILL)
        market.net.coordinator.stop()
        settings = Settings(home=tmp_path, network_file=market.network_file)
        with _start_coordinator(settings, market.coordinator_port, tmp_path / "coordinator.log") as coordinator:
            market.net = replace(market.net, coordinator=coordinator)
            before = run.last_signed().record.step
            run.crew.restart(*run.crew.deposits)
            run.crew.wait()
            logs = "".join(one.log.read_text() for one in run.crew.verifiers)
            assert max(map(int, re.findall(r"going on from step (\d+)", logs))) > before
            assert [one.exit_code for one in run.crew.verifiers] == [0] * 4

        last = run.last_signed()
        earned = sum(last.amounts[market.people[name].account] for name in run.cast.workers)
        assert last.record.last and earned == most_stage_pay(run.crew.spec, 0, STEPS)
        assert not market.reader.court.cases(run.job_id)
        run.assert_all_draw(last)
