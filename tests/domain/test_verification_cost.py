"""What verification asks of others, against sums by hand."""

from __future__ import annotations

import math

import pytest

from sentinel_market.domain.job_spec import parse_job
from sentinel_market.domain.verification_cost import CORE_GFLOPS, seat_share, worker_needs
from tests.support.models import job_file


def test_at_plain_shares_seats_add_about_the_share_that_the_protocol_names() -> None:
    """About 2 % of the workers' FLOP/s, where spot checks of the two ends weigh little.

    A quarter of p + 0.5 % of flags and the cross-audits p/4, a repeat being 4/3 of the work, and p/4 whole gradients.
    The reviewer recomputes all its flags, and p/4.
    """
    text = job_file().replace("stages = 4", "stages = 64").replace("num_layers = 4", "num_layers = 64")
    by_hand = (0.25 * 0.015 + 0.0025 + 0.005 + 0.0025) * 4 / 3 + 0.0025
    assert 0.02 < by_hand < seat_share(parse_job(text)) < 1.1 * by_hand


def test_a_worker_needs_in_proportion_to_its_speed() -> None:
    spec = parse_job(job_file())
    ten, hundred = worker_needs(spec, 10), worker_needs(spec, 100)
    assert ten.audit_cores == pytest.approx(seat_share(spec) * 10_000 / CORE_GFLOPS)
    for name in ("audit_cores", "screen_cores", "mbits", "tokens_per_second"):
        assert getattr(hundred, name) == pytest.approx(10 * getattr(ten, name))


def test_without_verification_only_the_link_is_needed() -> None:
    spec = parse_job(job_file().replace('"screen+confirm+audit"', '"none"').replace("audit_ppm = ", "audit_ppm = 0 #"))
    bare = worker_needs(spec, 10)
    assert seat_share(spec) == bare.audit_cores == bare.screen_cores == 0
    assert math.isfinite(bare.mbits) and bare.mbits > 0
