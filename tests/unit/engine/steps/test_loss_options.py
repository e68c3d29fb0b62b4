"""TRL's `loss_type`, `scale_rewards` and `mask_truncated_completions`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.steps.objectives.grpo import compute_advantages
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.evidence import decode_evidence, encode_evidence
from sentinel_market.verification.qualifying import can_qualify, compute_qualifying_claim
from sentinel_market.verification.rules import find_broken_rule
from testbed.prompts import DIGITS_SAMPLING
from tests.support.grpo_loss import compare_with_trl
from tests.unit.engine.steps.test_grpo import CORPUS, Job, grpo_spec

ALWAYS_TRUNCATED = replace(DIGITS_SAMPLING, stop_tokens=(255,))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss_type", "scale", "masks"), [("dr_grpo", "none", False), ("dapo", "group", True), ("grpo", "batch", True)]
)
def test_the_loss_and_its_gradient_equal_those_of_trl(
    folders: dict[str, Path], lora: ModelSection, loss_type: str, scale: str, masks: bool
) -> None:
    options = {"loss_type": loss_type, "scale_rewards": scale, "mask_truncated_completions": masks}
    sampling = replace(DIGITS_SAMPLING, stop_tokens=tuple(range(30)))
    spec = grpo_spec(lora, sampling=sampling, batch_size=32, microbatch_size=3, beta=5, **options)
    comparison = compare_with_trl(spec, CORPUS, folders["llama-3.2"])
    assert 0 < comparison.metrics["completions/clipped_ratio"][0] < 1
    assert comparison.loss == pytest.approx(comparison.trl_loss, rel=1e-3)
    assert comparison.gradient_distance < 1e-4


@pytest.mark.parametrize(
    ("scale", "divisor"), [("group", 2**0.5 + 1e-4), ("batch", (11 / 3) ** 0.5 + 1e-4), ("none", 1)]
)
def test_each_scale_leaves_out_skipped_rewards(scale: Any, divisor: float) -> None:
    rewards = [0, 2, None, None, None, None, 4, None, 4]
    assert compute_advantages(rewards, 3, scale) == pytest.approx([-1 / divisor, 1 / divisor, *[0] * 7])
    assert compute_advantages([None, 1], 2, scale) == [0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("portable", [False, True])
def test_a_step_of_masked_completions_is_valid_and_a_newcomer_still_qualifies(
    lora: ModelSection, portable: bool
) -> None:
    job = Job(lora, portable=portable, sampling=ALWAYS_TRUNCATED, mask_truncated_completions=True, loss_type="grpo")
    claim = job.claim()
    assert any(compute_advantages(claim.update.completions.rewards(ALWAYS_TRUNCATED), ALWAYS_TRUNCATED.group_size))
    assert claim.update.gradient.is_zero()
    assert find_broken_rule(job.model, claim, job.config) is None

    evidence = encode_evidence(compute_qualifying_claim(job.model, job.spec, CORPUS))
    qualifying = decode_evidence(evidence, job.model, job.config)
    assert can_qualify(qualifying)
    assert find_broken_rule(job.model, qualifying, job.config) is None
    assert audit_claim(job.model, qualifying, job.config).passed
