"""The draw of audits has the job's rate, and no worker can predict it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.protocol.job import RoundsSection, VerificationSection
from sentinel_market.protocol.rounds import audit_rate, audited_share
from sentinel_market.verification.draw import is_drawn
from testbed.models import make_job_spec

MODEL = ModelSection(name="any")


@pytest.mark.parametrize(("steps", "replicas", "audits"), [(2000, 1, 20), (40, 1, 10)])
def test_each_slot_gets_twenty_audits_but_a_single_replica_at_most_a_quarter_of_its_steps(
    steps: int, replicas: int, audits: int
) -> None:
    rate = audit_rate(make_job_spec(MODEL, steps=steps, replicas=replicas))
    draws = [
        is_drawn(bytes(16), f"worker {worker}", str(step), rate=rate)
        for worker in range(50)
        for step in range(steps // replicas)
    ]
    assert sum(draws) / 50 == pytest.approx(audits, rel=0.15)


@pytest.mark.parametrize(("secret", "worker"), [(b"another secret..", "worker"), (bytes(16), "neighbour")])
def test_the_draws_of_another_verifier_or_for_another_worker_predict_nothing(secret: bytes, worker: str) -> None:
    steps = [str(step) for step in range(2000)]
    known = [step for step in steps if is_drawn(secret, worker, step, rate=0.25)]
    hits = sum(is_drawn(bytes(16), "worker", step, rate=0.25) for step in known)
    assert hits / len(known) == pytest.approx(0.25, abs=0.06)


def test_a_short_secret_is_refused() -> None:
    with pytest.raises(ValueError, match="16 bytes"):
        is_drawn(bytes(15), "worker", "0", rate=0.25)


def test_the_share_counts_the_last_audit_of_each_round() -> None:
    spec = replace(make_job_spec(MODEL), rounds=RoundsSection(steps=10))
    assert audited_share(replace(spec, verification=VerificationSection(num_audits=0))) == pytest.approx(0.1)
    assert audited_share(spec) == pytest.approx(audit_rate(spec) + 0.1, abs=1e-3)
    assert audited_share(replace(spec, verification=VerificationSection(audit="all"))) == 1
