"""The metrics of a step with extreme rewards, and their way through a signed message."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
import torch

from sentinel_market.engine.config.rewards import MAX_REWARDS, Reward
from sentinel_market.engine.config.spec import ModelSection, SamplingSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.metrics import step_metrics
from sentinel_market.engine.steps.step import Update, summarize_measurements
from sentinel_market.engine.values.completions import Completions, pad_rows
from sentinel_market.protocol.costs.storage import MESSAGE_BYTES
from sentinel_market.protocol.messages import encode_metric, encode_metrics, open_envelope, sign_message
from sentinel_market.protocol.signing import SigningKey
from testbed.models import make_job_spec
from testbed.small_job import make_update

SAMPLING = SamplingSection(
    group_size=2, max_tokens=2, stop_tokens=(0,), rewards=(Reward(kind="exact", weight=1e6),) * MAX_REWARDS
)


def measure(model: ModelSection, scores: list[float], probability: float = 0.5) -> dict[str, float]:
    completions = Completions(
        tokens=pad_rows([[0], [1, 0], [1, 1], [0]]),
        probabilities=torch.full((4, 2), probability),
        scores=torch.tensor([[score] * MAX_REWARDS for score in scores]),
    )
    return step_metrics(Update((), None, completions), replace(make_job_spec(model).training, sampling=SAMPLING))


def test_skipped_completions_give_no_reward(lora: ModelSection) -> None:
    assert measure(lora, [math.nan] * 4) == {
        "frac_reward_zero_std": 1,
        "completions/mean_length": 1.5,
        "completions/clipped_ratio": 0.25,
        "entropy": pytest.approx(math.log(2)),
    }
    config = replace(training_config(make_job_spec(lora)), sampling=SAMPLING)
    assert summarize_measurements(torch.zeros(0), config).reward is None


@pytest.mark.parametrize("probability", [-2.0, 0.0, 3e38])
def test_the_largest_rewards_and_false_probabilities_fit_a_message(lora: ModelSection, probability: float) -> None:
    loss, metrics = encode_metrics(measure(lora, [-3e38, -3e38, -3e38, 3e38], probability))
    changes = {"loss": loss, "metrics": metrics, "grad_norm": encode_metric(1e19)}
    message = make_update(2**32 - 1, 0, 2**16 - 1).model_copy(update=changes)
    envelope = sign_message(SigningKey(bytes(31) + b"\x01"), message).envelope
    assert open_envelope(envelope).message == message
    assert len(envelope.to_bytes()) < MESSAGE_BYTES
    assert message.read_metrics()["reward"] < -9e9
