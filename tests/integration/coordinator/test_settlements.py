"""Held pay at the coordinator: what the verifier can always send, what is kept for it, and what the page shows."""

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


class EndedJob:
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
        self.updates = [job.sign_update(self.workers[lease.slot], lease, 0) for lease in self.leases]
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
def ended(parties: Parties, server: Server) -> EndedJob:
    return EndedJob(parties, server)


def test_the_hint_follows_a_settlement(parties: Parties, server: Server, ended: EndedJob) -> None:
    watcher = server.running.app.state.coordinator.chain.watcher
    before = parties.net.reader.block_number()
    wait_until(lambda: watcher.get_changed_block(ended.job.id) <= parties.net.reader.block_number())
    ended.settle(0)
    wait_until(lambda: before < watcher.get_changed_block(ended.job.id) <= parties.net.reader.block_number())


def test_a_verifier_settles_long_after_the_end_and_a_refund(parties: Parties, server: Server, ended: EndedJob) -> None:
    job, verifier = ended.job, ended.verifier
    evidence = ended.report(1)
    parties.submitter.chain.market.refund_job(job.id)

    ended.restart_after(90)

    wait_until(lambda: not ended.has(ended.weights))
    assert ended.has(evidence)
    ended.client.put_status(job.id, Status(role="verifier", account=verifier.account, state="working"))
    server.post(verifier, make_proof(verifier.account, ended.updates[0], AUDIT_KEY))
    ended.report(2)
    server.post(parties.judge, job.ruling(ended.reports[-1]))
    ended.settle(0, Outcome.DAMAGED)
    assert len(ended.client.read_feed(job.id).messages) == 4
    assert ended.view()["summary"]["state"] == "damaged"


def test_retention_counts_from_the_last_settlement(parties: Parties, server: Server, ended: EndedJob) -> None:
    data, evidence = ended.client.put_blob(ended.job.id, DATA), ended.report(0)
    ended.restart_after(6)
    for slot in range(3):
        ended.settle(slot, Outcome.FAILED)
    assert ended.view()["summary"]["state"] == "failed"

    ended.restart_after(6)
    wait_until(lambda: not ended.has(evidence))
    assert ended.has(data)
    ended.restart_after(23)
    wait_until(lambda: not ended.has(data))
    assert ended.has(ended.weights)
    ended.restart_after(2)
    wait_until(lambda: server.list_stored() == [])


def test_a_full_quota_stops_no_report_and_no_last_round(parties: Parties, start_server: Callable[..., Server]) -> None:
    server = start_server(max_job_messages=8)  # The verifier's share is two messages.
    ended = EndedJob(parties, server)
    job, verifier = ended.job, ended.verifier
    losses = [job.validation(steps=steps) for steps in range(3)]
    assert [get_status(server.post, verifier, loss) for loss in losses] == [200, 200, 413]
    ordinary = replace(ended.record, last=False)
    assert get_status(server.post, verifier, job.round_message(ordinary)) == 413

    ended.report(0)
    server.post(verifier, job.round_message(ended.record))
    server.post(verifier, job.round_message(ordinary, failure=Reason(cause=Cause.DAMAGED)))


def test_evidence_takes_the_room_of_ruled_evidence_first(parties: Parties, start_server: Callable[..., Server]) -> None:
    server = start_server(max_job_bytes=400_000)  # The verifier's share is 100 kB.
    ended = EndedJob(parties, server)
    unruled, ruled = ended.report(0, size=40_000), ended.report(1, size=40_000)
    server.post(parties.judge, ended.job.ruling(ended.reports[1]))
    index_all_blocks(server.running.app.state.coordinator.indexer)
    assert get_status(ended.client.put_blob, ended.job.id, bytes(60_000)) == 200  # The quotas are separate.

    assert [get_status(lambda: ended.report(2, size=40_000)) for _ in range(2)] == [429, 200]
    assert ended.has(unruled)
    assert not ended.has(ruled)


def test_a_job_with_a_false_update_is_shown_as_tainted(ended: EndedJob) -> None:
    for slot, outcome in enumerate((Outcome.PASSED, Outcome.FAILED, Outcome.PASSED)):
        ended.settle(slot, outcome)

    view = ended.view()

    assert view["summary"]["state"] == view["verdict"]["state"] == "tainted"
    (doubt,) = view["doubts"]
    assert doubt.startswith(f"Job {view['summary']['number']}: 1 update failed its replay")
    assert doubt.endswith("the one that the job started from.")


def test_the_owners_decisions_are_events(parties: Parties, server: Server, ended: EndedJob) -> None:
    ended.settle(1, Outcome.FAILED)
    ended.restart_after(1)
    market = parties.net.owner.cold_chain.market
    market.resolve_pay(ended.job.id, ended.workers[0].account, frozen=False, release=True)
    market.resolve_pay(ended.job.id, ended.workers[1].account, frozen=True, release=False)
    coordinator = server.running.app.state.coordinator
    index_all_blocks(coordinator.indexer)

    events = coordinator.history.list_events(ended.job.id, limit=3)

    expected = [("pay_returned", 2 * PRICE), ("pay_granted", 5 * PRICE), ("pay_failed", 2 * PRICE)]
    assert [(event.kind, event.amount) for event in events] == expected


def test_the_pages_follow_the_pay_to_its_verdict(parties: Parties, server: Server, ended: EndedJob) -> None:
    honest, cheat, neighbour = (worker.account for worker in ended.workers)
    chain, history = parties.net.reader, server.running.app.state.coordinator.history
    status = Status(role="verifier", account=ended.verifier.account, state="refused", reason="its disk has failed")
    ended.client.put_status(ended.job.id, status)
    wait_until(lambda: "its disk has failed" in ended.view()["late_pay"])
    assert ended.view()["summary"]["state"] == "settling"
    account = get_json(server, f"accounts/{honest}")
    assert "its disk has failed" in account["late_pay"][str(ended.number)]
    assert account["pay"]["held"] == {"amount": show_amount(5 * PRICE), "steps": 5}
    assert account["earned"] == show_amount(0)
    assert [row["until"] for row in account["reservations"]] == [None]
    assert history.list_leaders(job_id=ended.job.id) == []

    ended.settle(0)
    ended.settle(2, Outcome.SPOILED)
    slash(make_report(ended.job.id, ended.verifier, ended.leases[1]), ended.verifier, [parties.judge])

    wait_until(lambda: ended.view()["verdict"]["state"] == "success")
    view = ended.view()
    steps = {state: pay["steps"] for state, pay in view["pay"].items()}
    assert steps == {"held": 0, "released": 5, "frozen": 0, "burnt": 1, "returned": 2}
    assert view["late_pay"] == ""
    wait_until(lambda: ended.view()["tally"] == {"owed": 1, "proven": 0, "pending": 0, "overdue": 1})
    server.post(ended.verifier, make_proof(ended.verifier.account, ended.updates[0], AUDIT_KEY))
    wait_until(lambda: ended.view()["tally"] == {"owed": 1, "proven": 1, "pending": 0, "overdue": 0})
    amounts = {event.kind: event.amount for event in history.list_events(ended.job.id)}
    assert [amounts[kind] // PRICE for kind in ("round", "pay_passed", "pay_spoiled")] == [8, 5, 1]
    assert [(leader.account, leader.steps) for leader in history.list_leaders(job_id=ended.job.id)] == [(honest, 5)]
    for worker in (honest, cheat, neighbour):
        indexed = {state: steps for state, (_, steps) in history.get_account(worker).pay.items()}
        assert indexed == asdict(chain.market.get_position(ended.job.id, worker).steps)
    for payee in (honest, cheat, neighbour, ended.verifier.account, chain.deployment.coordinator):
        assert history.get_account(payee).earned == chain.vault.get_account(payee).balance


def test_a_report_is_shown_until_its_ruling_or_its_slash(parties: Parties, server: Server, ended: EndedJob) -> None:
    job = ended.job
    reports = [job.report(lease, evidence=ended.weights) for lease in ended.leases]
    for report in reports:
        server.post(ended.verifier, report)
    wait_until(lambda: "sentinel_unruled_reports 3.0" in server.metrics())

    own_ruling = job.ruling(reports[0].report).model_copy(update={"verifier": ended.verifier.account})
    server.post(ended.verifier, own_ruling)
    server.post(parties.judge, job.ruling(reports[1].report))
    slash(reports[2].report, ended.verifier, [parties.judge])

    wait_until(lambda: ended.view()["unruled_reports"] == 1)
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
