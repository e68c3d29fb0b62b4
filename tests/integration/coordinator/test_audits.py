"""The proofs that the coordinator takes, and its count of audits on the page and in the metrics."""

from collections.abc import Iterator
from dataclasses import replace

import pytest
from sqlalchemy import update

from sentinel_market.coordinator.database import messages
from sentinel_market.coordinator.database.tables import MESSAGES
from sentinel_market.coordinator.services.audits import RECENT_SECONDS, AuditService
from sentinel_market.protocol.market import NO_CHECKPOINT, LeaseId
from sentinel_market.verification.ledger import AuditTally
from sentinel_market.verification.proofs import make_proof
from testbed.coordinator import RunningCoordinator, index_all_blocks
from tests.integration.coordinator.support import AUDIT_KEY, Parties, Server, get_status, wait_until
from tests.integration.coordinator.test_page import get_json

pytestmark = pytest.mark.chain


@pytest.fixture(scope="module")
def server(parties: Parties, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    server = Server(parties, RunningCoordinator(parties.net.network, tmp_path_factory.mktemp("audits")))
    yield server
    server.close()


class AuditedJob:
    """A job of one slot that audits every update. `count` has its own service."""

    def __init__(self, parties: Parties, server: Server) -> None:
        self.server = server
        self.verifier = parties.verifier
        self.worker = parties.workers[0]
        self.posted = parties.post_job(audit="all")
        self.number = self.posted.read().number
        server.client(parties.submitter).put_job_file(self.posted.id, self.posted.spec.to_bytes())
        self.roster = [self.posted.claim(self.worker, 0)]
        self.coordinator = server.running.app.state.coordinator
        self.service = AuditService(self.coordinator.database, self.coordinator.history, parties.net.reader)

    def pay(self, *cursors: int, proves: bool = False) -> None:
        """Record each of these steps in a round of its own."""
        for cursor in cursors:
            update = self.posted.sign_update(self.worker, self.roster[0], cursor)
            if proves:
                self.server.post(self.verifier, make_proof(self.verifier.account, update, AUDIT_KEY))
            self.posted.close_round(cursor=cursor + 1, roster=self.roster, updates=[update.digest])

    def count(self, *, seconds_later: int = 0) -> AuditTally | None:
        """Give the job one turn, and return its tally."""
        index_all_blocks(self.coordinator.indexer)
        state = self.posted.read()
        self.service.count(replace(state, time=state.time + seconds_later))
        return next((audits.tally for audits in self.service.jobs.values()), None)


@pytest.fixture
def job(parties: Parties, server: Server) -> AuditedJob:
    return AuditedJob(parties, server)


def test_only_the_verifiers_own_proof_of_a_workers_update_is_taken(
    parties: Parties, job: AuditedJob, server: Server
) -> None:
    step, verifier, judge = job.posted.sign_update(job.worker, job.roster[0], 0), job.verifier, parties.judge
    foreign = make_proof(judge.account, step, AUDIT_KEY)
    made_up = job.posted.sign_update(verifier, job.roster[0], 0)
    unknown_lease = job.posted.sign_update(job.worker, LeaseId(7, 1), 0)

    assert get_status(server.post, verifier, make_proof(verifier.account, step, AUDIT_KEY)) == 200
    assert get_status(server.post, verifier, foreign) == 403
    assert get_status(server.post, verifier, foreign.model_copy(update={"verifier": verifier.account})) == 422
    assert get_status(server.post, verifier, make_proof(verifier.account, made_up, AUDIT_KEY)) == 422
    assert get_status(server.post, verifier, make_proof(verifier.account, unknown_lease, AUDIT_KEY)) == 422


def test_a_lazy_verifier_is_shown_until_its_removal(parties: Parties, server: Server) -> None:
    honest_job, lazy_job = (AuditedJob(replace(parties, verifier=parties.net.verifier()), server) for _ in range(2))
    honest, lazy = honest_job.verifier.account, lazy_job.verifier.account
    honest_job.pay(0, proves=True)
    lazy_job.pay(0, 1, 2)
    wait_until(lambda: f'sentinel_audits{{state="overdue",verifier="{lazy}"}} 2.0' in server.metrics())
    wait_until(lambda: f'sentinel_audits{{state="proven",verifier="{honest}"}} 1.0' in server.metrics())

    assert get_json(server, f"jobs/{lazy_job.number}")["tally"] == {"owed": 3, "proven": 0, "pending": 1, "overdue": 2}
    totals = server.client(parties.outsider).get_audit_totals()
    assert dict(totals[honest]) == {"owed": 1, "proven": 1, "overdue": 0}
    assert dict(totals[lazy]) == {"owed": 3, "proven": 0, "overdue": 2}

    parties.net.remove(lazy_job.verifier)
    wait_until(lambda: lazy not in server.metrics())
    assert honest in server.metrics()


def test_a_job_has_no_tally_while_the_index_lacks_a_record(job: AuditedJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job.pay(0)
    index_all_blocks(job.coordinator.indexer)
    list_rounds = job.coordinator.history.list_rounds
    with monkeypatch.context() as patch:
        patch.setattr(job.coordinator.history, "list_rounds", lambda *args, **kwargs: list_rounds(*args, **kwargs)[1:])
        assert job.count() is None
    assert job.count().owed == 1


def test_each_record_counts_once_until_a_week_after_the_end(job: AuditedJob) -> None:
    job.pay(0)
    assert job.count().overdue == 0
    job.pay(1)
    assert job.count().owed == 2
    assert job.count(seconds_later=RECENT_SECONDS).overdue == 2
    assert job.count(seconds_later=2 * RECENT_SECONDS) is None

    job.service.jobs.clear()  # After a restart, the page still says what was replayed.
    assert job.count(seconds_later=2 * RECENT_SECONDS) is None
    assert job.service.jobs[job.number].ledger.count_replays(99).updates == 2


def test_a_job_has_no_tally_while_its_stored_proofs_are_read(job: AuditedJob, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "MAX_PAGE_MESSAGES", 1)
    job.pay(0, 1, proves=True)
    assert job.count() is None
    assert job.count().owed == 2
    assert job.service.sum_audits(job.verifier.account).proven == 2


def test_a_job_of_an_older_version_owes_nothing_and_keeps_its_page(
    job: AuditedJob, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    envelope = server.post(job.verifier, job.posted.round_message(job.posted.build_record(checkpoint=NO_CHECKPOINT)))
    older = update(MESSAGES).filter_by(text=envelope.text).values(text=envelope.text.replace("{", '{"retired":[],', 1))
    with job.coordinator.database.engine.begin() as connection:
        connection.execute(older)
    job.pay(0)
    monkeypatch.setattr("sentinel_market.coordinator.services.audits.PROTOCOL_VERSION", job.posted.spec.version + 1)
    assert job.count() is None
    assert get_json(server, f"jobs/{job.number}")["summary"]["recorded_steps"] == 1


def test_a_record_with_unfit_cursors_is_owed_too(job: AuditedJob) -> None:
    for cursor, unfit in enumerate([(), (2**32 - 1,)], start=1):
        record = job.posted.build_record(cursor=cursor, roster=job.roster)
        job.posted.send_record(replace(record, cursors=unfit))
    assert job.count().owed == 2


def test_a_reorganization_takes_back_owed_audits(parties: Parties, job: AuditedJob) -> None:
    chain, reader = parties.net.chain, parties.net.reader
    job.pay(0)
    fork, snapshot = reader.block_number(), chain.rpc("evm_snapshot")
    job.pay(1)
    assert job.count().owed == 2

    depth = reader.block_number() - fork
    chain.rpc("evm_revert", snapshot)
    for _ in range(depth + 3):
        chain.rpc("evm_mine")
    assert job.count() is None
    assert job.count().owed == 1
