"""No worker can predict the draw of audits. `test_periods.py` tests its probabilities."""

import pytest

from sentinel_market.verification.draw import replaces_kept


@pytest.mark.parametrize(("secret", "replica"), [(b"another secret..", 0), (bytes(16), 1)])
def test_the_draws_of_another_verifier_or_for_another_replica_predict_nothing(secret: bytes, replica: int) -> None:
    quarter = {"new_steps": 1, "earlier_steps": 3}
    known = [record for record in map(str, range(2000)) if replaces_kept(secret, record, replica, **quarter)]
    hits = sum(replaces_kept(bytes(16), record, 0, **quarter) for record in known)
    assert hits / len(known) == pytest.approx(0.25, abs=0.06)


def test_a_short_secret_is_refused() -> None:
    with pytest.raises(ValueError, match="16 bytes"):
        replaces_kept(bytes(15), "record", 0, new_steps=1, earlier_steps=1)
