"""Prompts are batched with little padding, and within the free memory."""

from __future__ import annotations

import pytest

from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.estimates.memory import PROGRAM_BYTES
from sentinel_market.train.evaluation import generation
from sentinel_market.train.evaluation.generation import GenerationPlan, plan_batches, plan_generation
from sentinel_market.utils.errors import InsufficientMemoryError


def test_a_long_prompt_does_not_pad_the_short_ones() -> None:
    assert plan_batches([50, 300, 40, 310, 45], 10, 1024) == [[2, 4, 0], [1, 3]]


def test_a_batch_is_bounded_by_its_memory_and_by_the_context() -> None:
    assert list(map(len, plan_batches([990] * 10, 10, 1024))) == [8, 2]
    assert plan_batches([990, 990], 100, 1024) == [[0], [1]]


def test_batches_shrink_to_the_free_memory_and_a_model_that_does_not_fit_is_refused(
    lora: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    def plan(total_bytes: int) -> GenerationPlan:
        monkeypatch.setattr(generation, "free_memory", lambda: total_bytes - PROGRAM_BYTES)
        return plan_generation(lora, [20] * 8, 10, device="cpu", precision="fp32")

    roomy = plan(10**10)
    tight = plan(roomy.device_bytes - 1)
    assert [len(roomy.batches), len(tight.batches)] == [1, 2]
    assert tight.device_bytes < roomy.device_bytes
    with pytest.raises(InsufficientMemoryError, match="--quantization nf4"):
        plan(PROGRAM_BYTES)
