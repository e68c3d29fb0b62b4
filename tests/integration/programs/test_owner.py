"""The owner of a machine pauses it, and limits its hours and its bandwidth. None of that costs a deposit."""

import threading
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.node.machine.hours import WorkingHours
from sentinel_market.node.participant import Participant
from sentinel_market.node.pause import PauseSwitch
from sentinel_market.node.process.job_process import JobProcess
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import UpdateMessage
from sentinel_market.utils.errors import ChainUnavailableError
from sentinel_market.utils.throttle import Throttle
from testbed.localnet import LocalNet
from testbed.market import STAKE, Market, Program, make_spec, open_policy, run_market, worker_options
from tests.integration.programs.test_prices import make_policy
from verifier import service as verifier_service
from worker import service as worker_service
from worker.trainer import StageTrainer

pytestmark = pytest.mark.chain


@pytest.mark.soak
@pytest.mark.live
@pytest.mark.parametrize("resumes", [False, True])
def test_a_pause_and_the_end_of_the_hours_keep_the_deposit(
    localnet: LocalNet, model: ModelSection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, resumes: bool
) -> None:
    clock = [datetime.fromisoformat("2026-01-05 23:00")]
    monkeypatch.setattr("sentinel_market.node.machine.availability.local_time", lambda: clock[0])
    switch, may_upload, is_uploading = PauseSwitch(tmp_path / "paused"), threading.Event(), threading.Event()
    policy = make_policy(0, name="attic", hours=WorkingHours.parse(["22:00-07:00"]), max_bandwidth=4 * 10**6)
    processes: list[JobProcess] = []

    class Trainer(StageTrainer):
        def __init__(self, process: JobProcess, *args: Any) -> None:
            super().__init__(process, *args)
            processes.append(process)

    with run_market(localnet, tmp_path, min_hold_period=10) as market:
        party = market.party()
        client = market.connect(party)
        put_blob = client.put_blob

        def hold_upload(*args: Any, **options: Any) -> str:
            is_uploading.set()
            assert may_upload.wait(100)
            return put_blob(*args, **options)

        def start_worker() -> Program:
            options = worker_options(policy=policy)
            return market.start(
                party, lambda own: worker_service.serve(replace(own, pause_switch=switch), options, Trainer), client
            )

        def is_resting() -> bool:
            return not (market.job(job_id).holders or market.client.get_listings() or processes[-1]._children)

        def assert_paid_in_full(number: int) -> None:
            steps = sum(signed.message.steps for signed in market.messages(job_id, UpdateMessage))
            market.wait_for_steps(job_id, steps)
            lease = market.chain.market.get_lease(job_id, LeaseId(0, number))
            assert lease.earned
            assert not lease.dropped
            assert market.chain.vault.get_account(party.account).stake == 5 * STAKE

        monkeypatch.setattr(client, "put_blob", hold_upload)
        spec = make_spec(model, steps=200, eval_sequences=0, rounds=RoundsSection(steps=4))
        job_id = market.post(spec, market.start_verifier().party)
        worker = start_worker()
        market.wait_until(is_uploading.is_set)
        (listing,) = market.wait_until(lambda: [entry for entry in market.client.get_listings() if entry.is_busy])
        assert listing.name == "attic"
        assert listing.machine.uplink == 4 * 10**6
        assert listing.machine.max_downlink == 4 * 10**6

        # It leaves its slot, but is not idle while its first update is on its way.
        switch.pause()
        market.net.advance_time(10)
        market.wait_until(lambda: not market.client.get_listings())
        market.wait_until(lambda: not market.job(job_id).holders)
        assert not may_upload.wait(2)
        assert not switch.is_idle
        may_upload.set()
        market.wait_until(lambda: switch.is_idle)
        assert is_resting()
        assert_paid_in_full(1)
        if not resumes:
            return

        # A restart does not end the pause, and the last seconds of the hours are too few for a claim.
        worker.stop()
        switch.report(is_idle=False)
        start_worker()
        market.wait_until(lambda: switch.is_idle)
        clock[0] = datetime.fromisoformat("2026-01-06 06:59:55")
        switch.unpause()
        market.wait_until(market.client.get_listings)
        assert not threading.Event().wait(2)
        assert len(processes) == 1

        clock[0] = datetime.fromisoformat("2026-01-06 22:00")
        market.wait_until(lambda: market.job(job_id).holders)
        market.wait_until(lambda: market.chain.market.get_lease(job_id, LeaseId(0, 2)).earned)
        clock[0] = datetime.fromisoformat("2026-01-07 07:00")
        market.net.advance_time(10)
        market.wait_until(is_resting)
        assert_paid_in_full(2)


def test_a_paused_verifier_refuses_new_jobs(market: Market, model: ModelSection, tmp_path: Path) -> None:
    party, switch = market.verifier(), PauseSwitch(tmp_path / "paused")
    switch.pause()
    market.start(party, lambda own: verifier_service.serve(replace(own, pause_switch=switch), open_policy()))
    job_id = market.post(make_spec(model), party)

    market.wait_until(lambda: any(seen.status.state == "refused" for seen in market.client.get_statuses(job_id)))
    market.wait_until(lambda: switch.is_idle)
    assert not market.job(job_id).is_accepted


@pytest.mark.parametrize("role", ["worker", "verifier"])
def test_an_idle_program_pauses_while_the_chain_is_away(
    market: Market, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    switch, has_failed = PauseSwitch(tmp_path / "paused"), threading.Event()

    def serve(own: Participant) -> None:
        own = replace(own, pause_switch=switch)
        if role == "worker":
            worker_service.serve(own, worker_service.WorkerOptions())
        else:
            verifier_service.serve(own)

    def fail(*_: object) -> None:
        has_failed.set()
        raise ChainUnavailableError("no RPC endpoint answers")

    switch.pause()
    monkeypatch.setattr(Participant, "maintenance_seconds", 0)
    market.start(market.party() if role == "worker" else market.verifier(), serve)
    market.wait_until(lambda: switch.is_idle)
    switch.unpause()
    monkeypatch.setattr(ChainClient, "confirmed_block", fail)
    assert has_failed.wait(30)
    switch.pause()
    market.wait_until(lambda: switch.is_idle, timeout=20)


def test_each_byte_of_a_blob_passes_the_limit(
    market: Market, model: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    job_id, blob = market.post(make_spec(model), market.verifier()), bytes(300_000)
    counted: dict[Throttle, list[int]] = {}
    monkeypatch.setattr(Throttle, "wait", lambda throttle, size: counted.setdefault(throttle, []).append(size))
    market.client.limit_bandwidth(10**6)

    assert market.blob(job_id, market.client.put_blob(job_id, blob)) == blob
    assert [sum(sizes) for sizes in counted.values()] == [len(blob)] * 2
