"""The steps that the page marks as audited."""

from __future__ import annotations

from dataclasses import replace

from sentinel_market.coordinator.page.views.rounds import list_audits, match_votes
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
    ledger = AuditLedger(DIGEST, make_spec(stages=2, steps=1000), [key.address], 1)
    for cursor, stage, audit_key in ((997, 0, key), (997, 1, key), (998, 0, key), (999, 0, key), (999, 1, None)):
        fields = {"worker": work[stage].worker, "run": run, "audit_key": key.address}
        update = sign_message(key, make_update(cursor, 1).model_copy(update=fields))
        ledger.add_proof(make_proof(key.address, update, audit_key), update)
    before = Round(number=0, time=0, steps=0, digest=DIGEST, parent=DIGEST, cursors=(0,))
    after = replace(before, number=1, steps=1000, cursors=(1000,), work=work)

    audits = list_audits(DIGEST, match_votes([before, after], []), ledger)

    assert audits[-3:] == [(998, True), (999, False), (1000, False)]
    assert len(audits) == 200


def test_replayed_steps_are_paid_and_proven_and_count_once() -> None:
    first, second = (derive_key(b"secret", name) for name in ("first", "second"))
    work = Work(slot=0, lease=1, steps=4, newest_update=DIGEST)
    ledger = AuditLedger(DIGEST, make_spec(steps=8), [first.address, second.address], 1)
    ledger.add_record(Round(number=1, time=0, steps=4, digest=DIGEST, parent=DIGEST, cursors=(4,), work=(work,)))
    fields = {"worker": work.worker, "run": make_run_id(DIGEST, "", [work.worker]), "audit_key": first.address}
    # Both verifiers prove step 0. Step 2 has no signature, and step 4 is not paid.
    proofs = ((first, 0, first), (second, 0, first), (second, 1, first), (first, 2, None), (first, 4, first))
    for verifier, cursor, audit_key in proofs:
        update = sign_message(first, make_update(cursor, 1).model_copy(update=fields))
        ledger.add_proof(make_proof(verifier.address, update, audit_key), update)

    assert ledger.count_replayed_steps() == 2
