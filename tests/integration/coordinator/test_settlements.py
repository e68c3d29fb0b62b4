"""Held pay at the coordinator: what the verifier can always send, what is kept for it, and what the page shows."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import asdict, replace
from typing import Any

import pytest

from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.market import Report, Work
from sentinel_market.protocol.messages import EvidenceIndex, Reason, StepEvidence
from sentinel_market.protocol.settlement import Outcome
from sentinel_market.protocol.status import Status
from sentinel_market.utils.amounts import show_amount
from sentinel_market.verification.proofs import make_proof
from testbed.coordinator import index_all_blocks
from testbed.jobs_on_chain import make_report, settle, slash
from testbed.small_job import DATA, PRICE
from tests.integration.coordinator.support import AUDIT_KEY, Parties, Server, get_status, wait_until
from tests.integration.coordinator.test_page import get_json

pytestmark = pytest.mark.chain
DAY = 86_400
STEPS = (5, 2, 1)


class EndedSwarm:
    """Three new accounts have done `STEPS` in the job's only round. All pay is held."""

    def __init__(self, parties: Parties, server: Server) -> None:
        self.server = server
        self.parties = parties
        self.verifier = parties.verifier
        self.client = server.client(self.verifier)
        self.job = job = parties.post_job(replicas=3, steps=sum(STEPS), terms={"storage_fee": 1001})
        self.number = job.read().number
        self.workers = [parties.net.party(parties.net.reader.deployment.min_stake) for _ in STEPS]
        self.leases = [job.claim(worker, slot) for slot, worker in enumerate(self.workers)]
        self.updates = [job.sign_step(self.workers[lease.slot], [lease], 0) for lease in self.leases]
        self.client.put_job_file(job.id, job.spec.to_bytes())
        manifest, self.weights = server.put_checkpoint(self.verifier, job)
        work = []
        for lease, steps, update in zip(self.leases, STEPS, self.updates, strict=True):
            work.append(Work(**vars(lease), steps=steps, newest_update=update.digest))
        self.record = replace(job.build_record(checkpoint=manifest, last=True), work=tuple(work), cursors=STEPS)
        job.send_record(self.record)
        self.reports: list[Report] = []

    def settle(self, slot: int, outcome: Outcome = Outcome.PASSED) -> None:
        settle(self.job.id, self.verifier, self.workers[slot].account, outcome, first_merged_round=2)

    def report(self, slot: int, *, size: int = 100) -> str:
        """Report the worker of a slot, and return the digest of its false step."""
        job = self.job
        tensors = self.client.put_blob(job.id, secrets.token_bytes(size), is_evidence=True)
        step = StepEvidence(message=self.updates[slot].envelope, tensors=tensors)
        index = self.client.put_blob(job.id, EvidenceIndex(qualifying_step=step, false_step=step).to_bytes())
        message = job.report(self.leases[slot], evidence=index)
        self.server.post(self.verifier, message)
        self.reports.append(message.report)
        return tensors

    def has(self, digest: str) -> bool:
        return self.client.has_blob(self.job.id, digest)

    def view(self) -> Any:
        return get_json(self.server, f"jobs/{self.number}")

    def restart_after(self, days: int) -> None:
        self.server.running.stop()
        self.parties.net.advance_time(days * DAY)
        self.server.running.start()


@pytest.fixture
def swarm(parties: Parties, server: Server) -> EndedSwarm:
    return EndedSwarm(parties, server)


def test_the_hint_follows_a_settlement(parties: Parties, server: Server, swarm: EndedSwarm) -> None:
    watcher = server.running.app.state.coordinator.chain.watcher
    before = parties.net.reader.block_number()
    wait_until(lambda: watcher.get_changed_block(swarm.job.id) <= parties.net.reader.block_number())
    swarm.settle(0)
    wait_until(lambda: before < watcher.get_changed_block(swarm.job.id) <= parties.net.reader.block_number())


def test_a_verifier_settles_long_after_the_end_and_a_refund(
    parties: Parties, server: Server, swarm: EndedSwarm
) -> None:
    job, verifier = swarm.job, swarm.verifier
    evidence = swarm.report(1)
    parties.submitter.chain.market.refund_job(job.id)

    swarm.restart_after(90)

    wait_until(lambda: not swarm.has(swarm.weights))
    assert swarm.has(evidence)
    swarm.client.put_status(job.id, Status(role="verifier", account=verifier.account, state="working"))
    server.post(verifier, make_proof(verifier.account, swarm.updates[0], AUDIT_KEY))
    swarm.report(2)
    server.post(parties.judge, job.ruling(swarm.reports[-1]))
    swarm.settle(0, Outcome.DAMAGED)
    assert len(swarm.client.read_feed(job.id).messages) == 4
    assert swarm.view()["summary"]["state"] == "damaged"


def test_retention_counts_from_the_last_settlement(parties: Parties, server: Server, swarm: EndedSwarm) -> None:
    data, evidence = swarm.client.put_blob(swarm.job.id, DATA), swarm.report(0)
    swarm.restart_after(6)
    for slot in range(3):
        swarm.settle(slot, Outcome.FAILED)
    assert swarm.view()["summary"]["state"] == "failed"

    swarm.restart_after(6)
    wait_until(lambda: not swarm.has(evidence))
    assert swarm.has(data)
    swarm.restart_after(23)
    wait_until(lambda: not swarm.has(data))
    assert swarm.has(swarm.weights)
    swarm.restart_after(2)
    wait_until(lambda: server.list_stored() == [])


def test_a_full_quota_stops_no_report_and_no_last_round(parties: Parties, start_server: Callable[..., Server]) -> None:
    server = start_server(max_job_messages=8)  # The verifier's share is two messages.
    swarm = EndedSwarm(parties, server)
    job, verifier = swarm.job, swarm.verifier
    losses = [job.validation(steps=steps) for steps in range(3)]
    assert [get_status(server.post, verifier, loss) for loss in losses] == [200, 200, 413]
    ordinary = replace(swarm.record, last=False)
    assert get_status(server.post, verifier, job.round_message(ordinary)) == 413

    swarm.report(0)
    server.post(verifier, job.round_message(swarm.record))
    server.post(verifier, job.round_message(ordinary, failure=Reason(cause=Cause.DAMAGED)))


def test_evidence_takes_the_room_of_ruled_evidence_first(parties: Parties, start_server: Callable[..., Server]) -> None:
    server = start_server(max_job_bytes=400_000)  # The verifier's share is 100 kB.
    swarm = EndedSwarm(parties, server)
    unruled, ruled = swarm.report(0, size=40_000), swarm.report(1, size=40_000)
    server.post(parties.judge, swarm.job.ruling(swarm.reports[1]))
    index_all_blocks(server.running.app.state.coordinator.indexer)
    assert get_status(swarm.client.put_blob, swarm.job.id, bytes(60_000)) == 200  # The quotas are separate.

    assert [get_status(lambda: swarm.report(2, size=40_000)) for _ in range(2)] == [429, 200]
    assert swarm.has(unruled)
    assert not swarm.has(ruled)


def test_a_job_with_a_false_update_is_shown_as_tainted(swarm: EndedSwarm) -> None:
    for slot, outcome in enumerate((Outcome.PASSED, Outcome.FAILED, Outcome.PASSED)):
        swarm.settle(slot, outcome)

    view = swarm.view()

    assert view["summary"]["state"] == view["verdict"]["state"] == "tainted"
    (doubt,) = view["doubts"]
    assert doubt.startswith("1 recorded update failed its replay")
    assert doubt.endswith("the one that the job started from.")


def test_the_owners_decisions_are_events(parties: Parties, server: Server, swarm: EndedSwarm) -> None:
    swarm.settle(1, Outcome.FAILED)
    swarm.restart_after(1)
    market = parties.net.owner.cold_chain.market
    market.resolve_pay(swarm.job.id, swarm.workers[0].account, frozen=False, release=True)
    market.resolve_pay(swarm.job.id, swarm.workers[1].account, frozen=True, release=False)
    coordinator = server.running.app.state.coordinator
    index_all_blocks(coordinator.indexer)

    events = coordinator.history.list_events(swarm.job.id, limit=3)

    expected = [("pay_returned", 2 * PRICE), ("pay_granted", 5 * PRICE), ("pay_failed", 2 * PRICE)]
    assert [(event.kind, event.amount) for event in events] == expected


def test_the_pages_follow_the_pay_to_its_verdict(parties: Parties, server: Server, swarm: EndedSwarm) -> None:
    honest, cheat, neighbour = (worker.account for worker in swarm.workers)
    chain, history = parties.net.reader, server.running.app.state.coordinator.history
    status = Status(role="verifier", account=swarm.verifier.account, state="refused", reason="its disk has failed")
    swarm.client.put_status(swarm.job.id, status)
    wait_until(lambda: "its disk has failed" in swarm.view()["late_pay"])
    assert swarm.view()["summary"]["state"] == "settling"
    account = get_json(server, f"accounts/{honest}")
    assert "its disk has failed" in account["late_pay"][str(swarm.number)]
    assert account["pay"]["held"] == {"amount": show_amount(5 * PRICE), "steps": 5}
    assert account["earned"] == show_amount(0)
    assert [row["until"] for row in account["reservations"]] == [None]
    assert history.list_leaders(job_id=swarm.job.id) == []

    swarm.settle(0)
    swarm.settle(2, Outcome.SPOILED)
    slash(make_report(swarm.job.id, swarm.verifier, swarm.leases[1]), swarm.verifier, [parties.judge])

    wait_until(lambda: swarm.view()["verdict"]["state"] == "success")
    view = swarm.view()
    steps = {state: pay["steps"] for state, pay in view["pay"].items()}
    assert steps == {"held": 0, "released": 5, "frozen": 0, "burnt": 1, "returned": 2}
    assert view["late_pay"] == ""
    wait_until(lambda: swarm.view()["tally"] == {"owed": 1, "proven": 0, "pending": 0, "overdue": 1})
    server.post(swarm.verifier, make_proof(swarm.verifier.account, swarm.updates[0], AUDIT_KEY))
    wait_until(lambda: swarm.view()["tally"] == {"owed": 1, "proven": 1, "pending": 0, "overdue": 0})
    amounts = {event.kind: event.amount for event in history.list_events(swarm.job.id)}
    assert [amounts[kind] // PRICE for kind in ("round", "pay_passed", "pay_spoiled")] == [8, 5, 1]
    assert [(leader.account, leader.steps) for leader in history.list_leaders(job_id=swarm.job.id)] == [(honest, 5)]
    for worker in (honest, cheat, neighbour):
        indexed = {state: steps for state, (_, steps) in history.get_account(worker).pay.items()}
        assert indexed == asdict(chain.market.get_position(swarm.job.id, worker).steps)
    for payee in (honest, cheat, neighbour, swarm.verifier.account, chain.deployment.coordinator):
        assert history.get_account(payee).earned == chain.vault.get_account(payee).balance


def test_a_report_is_shown_until_its_ruling_or_its_slash(parties: Parties, server: Server, swarm: EndedSwarm) -> None:
    job = swarm.job
    reports = [job.report(lease, evidence=swarm.weights) for lease in swarm.leases]
    for report in reports:
        server.post(swarm.verifier, report)
    wait_until(lambda: "sentinel_unruled_reports 3.0" in server.metrics())

    own_ruling = job.ruling(reports[0].report).model_copy(update={"verifier": swarm.verifier.account})
    server.post(swarm.verifier, own_ruling)
    server.post(parties.judge, job.ruling(reports[1].report))
    slash(reports[2].report, swarm.verifier, [parties.judge])

    wait_until(lambda: swarm.view()["unruled_reports"] == 1)
    assert server.running.app.state.coordinator.history.list_unruled_reports(job.id) == [reports[0].report]


def test_decoys_push_no_job_out_of_the_reported_ones(
    parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("coordinator.api.jobs", "network.transport.client"):
        monkeypatch.setattr(f"sentinel_market.{module}.MAX_REPORTED_JOBS", 2)
    jobs, verifier = [parties.post_job() for _ in range(3)], parties.verifier
    for job in jobs:
        lease = job.claim(parties.workers[0], 0)
        server.post(verifier, job.report(lease, evidence=server.client(verifier).put_blob(job.id, b"evidence")))

    assert set(server.client(parties.judge).get_reported_jobs()) == {job.id for job in jobs}
