"""The history of the EMA check that a finding or a round's message carries."""

from __future__ import annotations

import math
from collections.abc import Sequence

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.steps.step import Update
from sentinel_market.engine.values.codecs.gradients import quantize_gradient
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.protocol.messages import MAX_EMA_POINTS, encode_ema_value
from sentinel_market.verification.ema_check import WARMUP_VALUES, EmaFlag, EmaResult, run_ema_check, update_baselines
from sentinel_market.verification.ema_log import EmaLog, MetricValue, build_history, log_step, summarize_round
from sentinel_market.verification.ema_metrics import METRICS, Baseline, TensorStream

ACTIVATION = torch.linspace(-1, 1, 2 * 8 * 16).reshape(2, 8, 16)


def make_update(*scales: float) -> Update:
    """Return the update of a stage with a microbatch for each scale."""
    return Update(tuple(MicrobatchOutput(activation=scale * ACTIVATION) for scale in scales), None)


def log_steps(steps: Sequence[Sequence[Update]]) -> tuple[EmaLog, EmaResult]:
    """Return the log of these steps, and the ema_result of the last."""
    baselines: dict[TensorStream, Baseline] = {}
    log: EmaLog = {}
    for cursor, updates in enumerate(steps):
        ema_result = run_ema_check(baselines, updates)
        log = log_step(log, cursor, ema_result)
        baselines = update_baselines(baselines, ema_result.observations)
    return log, ema_result


@pytest.mark.parametrize("scale", [0.0, 30.0, 3e38])
def test_the_history_ends_with_the_flagged_value_and_has_no_thresholds_in_the_warm_up(scale: float) -> None:
    log, ema_result = log_steps([[make_update(1)]] * 12 + [[make_update(1, scale, 1)]])
    (flag,) = ema_result.flags
    history = build_history(log, 0, flag)
    assert history.stage == 0
    assert history.tensor == "activation"
    assert history.metric == flag.metric
    assert history.points[-1] == (12, *map(encode_ema_value, (flag.value, flag.lower, flag.upper)))
    # A distance to the EMA has no value in the first step.
    assert [cursor for cursor, _, lower, _ in history.points if lower is None] == list(range(1, WARMUP_VALUES + 1))
    for _, value, lower, upper in history.points[WARMUP_VALUES:-1]:
        assert lower is not None
        assert upper is not None
        assert lower < value < upper


def test_without_a_flag_it_shows_the_metric_of_the_stage_that_lies_furthest_out() -> None:
    losses = torch.tensor([1.0, 2.0, 3.0])
    honest = [make_update(1), Update((MicrobatchOutput(losses=losses, input_gradient=ACTIVATION),), None)]
    wider = [make_update(30), Update((MicrobatchOutput(losses=1.6 * losses, input_gradient=ACTIVATION),), None)]
    log, _ = log_steps([honest] * 12 + [wider])
    history = build_history(log, 1, None)
    assert history.stage == 1
    assert history.tensor == "losses"
    assert history.metric == "mean"


def test_the_first_step_has_a_history_of_one_point() -> None:
    log, _ = log_steps([[make_update(1)]])
    assert [(cursor, lower, upper) for cursor, _, lower, upper in build_history(log, 0, None).points] == [
        (0, None, None)
    ]


def test_the_log_keeps_the_last_steps_and_forgets_those_that_are_done_again() -> None:
    log, ema_result = log_steps([[make_update(1)]] * (MAX_EMA_POINTS + 5))
    assert [point[0] for point in build_history(log, 0, None).points] == list(range(5, MAX_EMA_POINTS + 5))
    assert list(log_step(log, 8, ema_result)) == [5, 6, 7, 8]


@pytest.mark.parametrize(("num_stages", "num_replicas"), [(1, 1), (1, 16), (11, 16), (128, 2)])
def test_a_round_has_a_bounded_summary_that_keeps_the_outlier(num_stages: int, num_replicas: int) -> None:
    usual = MetricValue(0.0, (-1.0, 1.0), 0.0)
    step = {(TensorStream(stage, "gradient"), name): usual for stage in range(num_stages) for name in ("l1", "norm")}
    logs = [dict.fromkeys(range(100, 140), step) for _ in range(num_replicas)]
    logs[0][117] = step | {(TensorStream(0, "gradient"), "l1"): usual._replace(value=0.9)}

    summary = summarize_round(logs)
    assert [history.stage for history in summary] == list(range(min(num_stages, MAX_EMA_POINTS)))
    assert 40 <= sum(len(history.points) for history in summary) <= MAX_EMA_POINTS
    assert (117, 900_000, -1_000_000, 1_000_000) in summary[0].points
    assert summarize_round([]) == ()


def test_a_rounds_message_publishes_the_cosine_of_a_middle_stage() -> None:
    log, _ = log_steps([[make_update(1), make_update(-1)]])
    (history,) = summarize_round([log])
    assert history.stage == 1
    assert history.metric == "cosine"
    assert history.points == ((0, -1_000_000, None, None),)


# test_pipeline_metrics.py covers the three metrics that need a pipeline's tokens or weights.
@pytest.mark.parametrize("name", sorted(METRICS.keys() - {"token_cosine", "target_cosine", "checksum"}))
@pytest.mark.parametrize("scale", [0.0, 1.0, 3e38])
@pytest.mark.parametrize("activation", [ACTIVATION, ACTIVATION[:1, :1]], ids=["many tokens", "one token"])
def test_each_metric_is_finite_and_fits_into_a_finding(name: str, scale: float, activation: Tensor) -> None:
    metric = METRICS[name]
    tensor = scale * activation
    output = MicrobatchOutput(activation=tensor, losses=tensor.abs().flatten(), input_gradient=tensor)
    gradient = quantize_gradient(scale * ACTIVATION.flatten(), 32)
    neighbour = Update((output,), None)
    log, _ = log_steps([[neighbour, Update((output,), gradient), neighbour]] * 2)

    for kind in metric.kinds:
        stream = TensorStream(1, kind)
        if name == "coherence" and activation is not ACTIVATION:  # It needs two tokens.
            assert (stream, name) not in log[1]
            continue
        assert math.isfinite(log[1][stream, name].value)
        flag = EmaFlag(stream=stream, microbatch=0, metric=name, value=0, lower=0, upper=0)
        assert build_history(log, 0, flag).is_logarithm == metric.is_logarithm
