"""A small version of the paper's experiment, with the real workers, verifier, judge, coordinator and contracts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lab.bench.paper import describe_run, draw_losses
from lab.bench.paper_jobs import Setup, run_live, run_scripted, run_unverified

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.live, pytest.mark.timeout(900)]


def test_exactly_the_cheats_are_slashed_and_the_model_learns_as_without_them() -> None:
    setup = Setup(stages=2, replicas=4, rounds=20, num_audits=12)
    verified = run_live(setup)
    clean, unverified = run_unverified(replace(setup, attack="none")), run_unverified(setup)

    dropped = {worker for record in verified.records for worker in record.dropped}
    assert dropped == set(verified.slashed) == set(verified.cheats)
    assert any(work.lease == 2 for record in verified.records for work in record.work)
    assert describe_run(verified)[:2] == ["2 of 2", 0]
    assert verified.losses[80] < clean.losses[80] + 0.1
    assert draw_losses(clean=clean, verified=verified, unverified=unverified).count("<circle") == 2


def test_a_job_without_a_verifier_has_the_loss_of_one_whose_checks_pass() -> None:
    setup = Setup(stages=2, replicas=3, rounds=4, attack="none")
    assert run_unverified(setup).losses[12] == pytest.approx(run_scripted(setup).losses[12], abs=1e-6)
