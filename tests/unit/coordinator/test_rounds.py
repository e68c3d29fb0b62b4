"""The steps that the page marks as audited."""

from __future__ import annotations

from dataclasses import replace

from sentinel_market.coordinator.page.views.rounds import list_audits, match_messages
from sentinel_market.protocol.history import Round
from sentinel_market.protocol.market import Work
from sentinel_market.protocol.messages import sign_message
from sentinel_market.protocol.rounds import make_run_id
from sentinel_market.protocol.signing import derive_key
from sentinel_market.verification.ledger import AuditLedger
from sentinel_market.verification.proofs import make_proof
from testbed.small_job import DIGEST, make_spec, make_update


def test_a_step_is_audited_only_with_a_signed_proof_in_every_stage() -> None:
    key = derive_key(b"secret", "test")
    work = tuple(Work(slot=slot, lease=1, steps=1000, newest_update=DIGEST) for slot in (0, 1))
    run = make_run_id(DIGEST, "", [entry.worker for entry in work])
    ledger = AuditLedger(DIGEST, make_spec(stages=2, steps=1000))
    for cursor, stage, audit_key in ((997, 0, key), (997, 1, key), (998, 0, key), (999, 0, key), (999, 1, None)):
        fields = {"worker": work[stage].worker, "run": run, "audit_key": key.address}
        update = sign_message(key, make_update(cursor, 1).model_copy(update=fields))
        ledger.add_proof(make_proof(key.address, update, audit_key), update)
    before = Round(number=0, time=0, steps=0, digest=DIGEST, parent=DIGEST, cursors=(0,))
    after = replace(before, number=1, steps=1000, cursors=(1000,), work=work)

    audits = list_audits(DIGEST, match_messages([before, after], []), ledger)

    assert audits[-3:] == [(998, True), (999, False), (1000, False)]
    assert len(audits) == 200


def test_replayed_steps_are_paid_and_proven_and_count_once() -> None:
    key = derive_key(b"secret", "test")
    work = Work(slot=0, lease=1, steps=4, newest_update=DIGEST)
    ledger = AuditLedger(DIGEST, make_spec(steps=8))
    ledger.add_record(Round(number=1, time=0, steps=4, digest=DIGEST, parent=DIGEST, cursors=(4,), work=(work,)))
    fields = {"worker": work.worker, "run": make_run_id(DIGEST, "", [work.worker]), "audit_key": key.address}
    # Step 0 is proven twice. Step 2 has no signature, and step 4 is not paid.
    for cursor, audit_key in ((0, key), (0, key), (1, key), (2, None), (4, key)):
        update = sign_message(key, make_update(cursor, 1).model_copy(update=fields))
        ledger.add_proof(make_proof(key.address, update, audit_key), update)

    assert ledger.count_replayed_steps() == 2
