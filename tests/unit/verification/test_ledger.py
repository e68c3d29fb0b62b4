"""Which proofs are valid, which audits a verifier owes, and when missing proofs call for a warning."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from sentinel_market.protocol.job import JobSpec, VerificationSection
from sentinel_market.protocol.market import LeaseId, RoundRecord, Work
from sentinel_market.protocol.messages import ClaimDigests, Signed, UpdateMessage, sign_message
from sentinel_market.protocol.rounds import make_run_id, max_stall_seconds
from sentinel_market.protocol.settlement import Outcome, Payroll
from sentinel_market.protocol.signing import derive_key
from sentinel_market.utils.errors import MalformedError
from sentinel_market.verification.ledger import (
    AuditLedger,
    AuditTally,
    count_due_records,
)
from sentinel_market.verification.proofs import derive_audit_key, make_proof, open_proof
from tests.unit.protocol.support import JOB, make_record, make_spec

WORKER = LeaseId(0, 1)
WORKER_KEY = derive_key(b"worker", "test")
AUDIT_KEY = derive_audit_key(b"secret", JOB, WORKER)
FIRST, SECOND, THIRD = VERIFIERS = [derive_key(name, "test").address for name in (b"a", b"b", b"c")]


def make_job(*, replicas: int = 1, **verification: Any) -> JobSpec:
    spec = make_spec(replicas=replicas)
    return replace(spec, training=replace(spec.training, steps=100), verification=VerificationSection(**verification))


def sign_update(cursor: int, **changes: Any) -> Signed[UpdateMessage]:
    update = UpdateMessage(
        job=JOB,
        worker=WORKER,
        run=make_run_id(JOB, "", [WORKER]),
        replica=0,
        cursor=cursor,
        previous=JOB,
        claim=ClaimDigests(**dict.fromkeys(ClaimDigests.__annotations__, JOB)),
        blob=JOB,
        audit_key=AUDIT_KEY.address,
        loss=None,
        compute_ms=1,
    )
    return sign_message(WORKER_KEY, update.model_copy(update=changes))


class Books:
    """A ledger of three verifiers and one worker."""

    def __init__(self, *, threshold: int = 2, **options: Any) -> None:
        self.spec = make_job(**options)
        self.ledger = AuditLedger(JOB, self.spec, VERIFIERS, threshold)
        self.steps = 0
        self.samples: list[Any] = []

    def settle(self, first: int, last: int, outcome: Outcome = Outcome.PASSED) -> None:
        self.samples.append(
            SimpleNamespace(worker=WORKER_KEY.address, first_round=first, last_round=last, outcome=outcome)
        )

    def pay(self, steps: int, **changes: Any) -> RoundRecord:
        work = Work(slot=0, lease=1, steps=steps, newest_update=sign_update(self.steps, **changes).digest)
        self.steps += steps
        record = replace(make_record((WORKER,), (self.steps,)), work=(work,), parent=work.newest_update)
        self.ledger.add_record(record)
        return record

    def prove(self, *cursors: int, verifier: str = FIRST, key: Any = AUDIT_KEY, **changes: Any) -> None:
        for cursor in cursors:
            proof = make_proof(verifier, sign_update(cursor, **changes), key)
            self.ledger.add_proof(proof, open_proof(proof))

    def tally(self, *, due_records: int = 100) -> AuditTally:
        return self.ledger.tally(self.samples, {WORKER: WORKER_KEY.address}, due_records=due_records)[0]


@pytest.mark.parametrize(
    "change",
    [
        {"verifier": SECOND},
        {"job": "cd" * 32},
        {"update": sign_update(1).envelope},
        {"update": sign_update(0, audit_key=None).envelope},
        {"update": sign_message(WORKER_KEY, make_proof(FIRST, sign_update(0), None)).envelope},
        {"signature": "00" * 65},
        {"signature": make_proof(FIRST, sign_update(0), derive_audit_key(b"secret", JOB, LeaseId(0, 2))).signature},
    ],
    ids=["copied", "other job", "other step", "no key", "no update", "no signature", "key of another lease"],
)
def test_a_changed_proof_is_malformed(change: dict[str, Any]) -> None:
    proof = make_proof(FIRST, sign_update(0), AUDIT_KEY)
    assert open_proof(proof) == sign_update(0)
    with pytest.raises(MalformedError):
        open_proof(proof.model_copy(update=change))


@pytest.mark.parametrize(("options", "owed"), [({"num_audits": 0}, 1), ({"num_audits": 90}, 1), ({"audit": "all"}, 12)])
def test_a_single_replica_calls_for_one_proof_in_a_record_unless_all_steps_are_audited(
    options: dict[str, Any], owed: int
) -> None:
    books = Books(**options)
    books.pay(12)
    assert books.tally().owed == owed


def test_a_proof_counts_once_and_only_for_its_own_record_and_run() -> None:
    books = Books()
    books.prove(9, 0, 1)
    books.pay(10)
    books.pay(10)
    books.prove(9, 20)
    books.prove(11, run="ee" * 32)
    books.prove(12, worker=LeaseId(0, 2))
    books.prove(13, verifier=SECOND)

    assert books.tally().describe().endswith("has proven 1 of 2 owed audits, with 1 overdue.")
    assert books.ledger.is_recorded(sign_update(19))
    assert not books.ledger.is_recorded(sign_update(20))


def test_a_record_that_repeats_its_cursors_cannot_reuse_a_proof() -> None:
    books = Books()
    books.prove(0)
    books.ledger.add_record(books.pay(1))
    assert books.tally().overdue == 1


def test_steps_without_a_gradient_settle_no_audit_of_a_single_replica_while_another_has_one() -> None:
    books = Books()
    books.pay(3)
    books.prove(0, 1, key=None, audit_key=None)
    assert books.tally().overdue == 1
    books.prove(2, key=None, audit_key=None)
    assert books.tally().owed == 0


def test_an_update_with_a_key_is_never_exempt() -> None:
    books = Books()
    books.pay(1)
    books.prove(0, key=None)
    assert books.tally().overdue == 1


@pytest.mark.parametrize("outcome", Outcome)
@pytest.mark.parametrize(("audit", "owed"), [("sample", 1), ("all", 3)])
def test_only_a_passed_sample_calls_for_proofs(outcome: Outcome, audit: str, owed: int) -> None:
    books = Books(replicas=2, audit=audit)
    for _ in range(4):
        books.pay(1)
    books.settle(1, 3, outcome)
    books.settle(4, 5)  # The ledger does not have its last record.
    assert books.tally().owed == (owed if outcome is Outcome.PASSED else 0)


@pytest.mark.parametrize("cursor", [1, 2])
def test_a_sample_needs_a_proof_of_one_of_its_own_updates(cursor: int) -> None:
    books = Books(replicas=2)
    for _ in range(4):
        books.pay(1)
    books.settle(2, 3)
    books.prove(0, 3)
    books.prove(cursor, compute_ms=2)  # This version is not recorded.
    assert books.tally().overdue == 1
    books.prove(cursor)
    assert books.tally().overdue == 0
    assert books.ledger.tally(books.samples, {WORKER: SECOND}, due_records=4)[0].overdue == 1


def test_a_sample_whose_update_has_no_gradient_needs_no_proof() -> None:
    books = Books(replicas=2)
    books.pay(1, audit_key=None)
    books.pay(1)
    books.settle(1, 2)
    assert books.tally().owed == 1
    books.prove(0, key=None, audit_key=None)
    assert books.tally().owed == 0


def test_a_proof_is_pending_until_its_record_is_due() -> None:
    books = Books()
    books.pay(1)
    assert books.tally(due_records=0).pending == 1
    assert books.tally(due_records=0).overdue == 0
    assert books.tally(due_records=1).overdue == 1


def test_proofs_are_due_one_round_late_and_all_are_due_after_the_last_settlement() -> None:
    solo, swarm = make_job(), make_job(replicas=2)

    def after_end(seconds: int) -> Any:
        return SimpleNamespace(rounds=10, ends_at=100, time=100 + seconds, payroll=Payroll(settled_at=150))

    assert count_due_records(solo, after_end(-1)) == 9
    assert count_due_records(solo, after_end(0)) == 10
    assert count_due_records(swarm, after_end(49 + max_stall_seconds(swarm))) == 5
    assert count_due_records(swarm, after_end(50 + max_stall_seconds(swarm))) == 10


@pytest.mark.parametrize(
    ("proven", "threshold", "overdue"),
    [((0, 2, 3), 2, 0), ((0, 1, 2), 2, 1), ((0, 3), 2, 2), ((0, 2, 3), 3, 1)],
    ids=["it is back", "it is still away", "it misses half", "its signature was needed"],
)
def test_the_warning_about_an_absence_ends(proven: tuple[int, ...], threshold: int, overdue: int) -> None:
    books = Books(threshold=threshold)
    for cursor in range(4):
        books.pay(1)
        books.prove(cursor, verifier=SECOND)
        books.prove(cursor, verifier=THIRD)
    books.prove(*proven)

    assert books.tally().overdue == overdue
    assert books.tally().owed == 4
