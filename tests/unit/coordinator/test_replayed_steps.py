"""The steps that the page counts as replayed."""

from sentinel_market.protocol.history import Round
from sentinel_market.protocol.market import Work
from sentinel_market.protocol.messages import sign_message
from sentinel_market.protocol.signing import derive_key
from sentinel_market.verification.ledger import AuditLedger
from sentinel_market.verification.proofs import make_proof
from testbed.small_job import DIGEST, WORKER, make_spec, make_update


def test_replayed_steps_are_paid_and_proven_and_count_once() -> None:
    key = derive_key(b"secret", "test")
    ledger = AuditLedger(make_spec(steps=16))
    fields = {"audit_key": key.address}
    twice, unsigned, unpaid = (sign_message(key, make_update(4 * i, 1).model_copy(update=fields)) for i in range(3))
    for number, update in enumerate((twice, unsigned), start=1):
        work = Work(**vars(WORKER), steps=4, newest_update=update.digest)
        progress = {"steps": 4 * number, "cursors": (4 * number,), "work": (work,)}
        ledger.add_record(Round(number=number, time=0, digest=DIGEST, parent=DIGEST, **progress))
    for update, audit_key in ((twice, key), (twice, key), (unsigned, None), (unpaid, key)):
        ledger.add_proof(make_proof(key.address, update, audit_key), update)

    assert ledger.count_replayed_steps() == 4
