"""The EMA check: it compares each published tensor with moving averages of the earlier ones.

`verifier.steps.checker` calls `run_ema_check` on every step, and `update_baselines` once the step is accepted. A
*stream* is the tensors of one kind from one pipeline stage. Its *baseline* holds their exponential moving averages
(EMAs) and their recent metrics. A metric that is an outlier among those raises a *flag*, and the step is then audited
(recomputed).

Source: Dolatabadi et al., "SENTINEL: Stagewise Integrity Verification for Pipeline Parallel Decentralized Training",
https://arxiv.org/abs/2603.03592. The paper's detector maps to the code as follows:

| part of the paper | code |
|---|---|
| an EMA for each stage and direction | `update_baselines` |
| the distances L1, L2, SFR and SW | `ema_metrics.METRICS` |
| thresholds from the interquartile range, and the warm-up | `_compute_thresholds` |
| tainted microbatches, against cascading flags | `run_ema_check` |
| thresholds that adapt to the false positive rate | `_adapt_fences` |

The other metrics are our own. They are in `ema_metrics` and `pipeline_metrics`.

The paper bans a worker after several flags. Here a flag only sends the step to an audit, so a false positive costs the
verifier one audit and an honest worker nothing. The audit also tells the EMA check exactly which flags were false.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median

import numpy as np
from torch import Tensor

from sentinel_market.engine.steps.step import Update
from sentinel_market.engine.values.codecs.gradients import BLOCK_SIZE, QuantizedGradient
from sentinel_market.verification.ema_metrics import (
    METRICS,
    Baseline,
    Metric,
    TensorStream,
    TensorSummary,
    compute_metrics,
    sample_rows,
    summarize_tensor,
)
from sentinel_market.verification.pipeline_metrics import PipelineInputs
from sentinel_market.verification.token_table import TokenTable

WARMUP_VALUES = 8
"""A metric gets thresholds once its window has this many values. The paper's 1,000 steps are longer than most jobs."""

TARGET_FALSE_POSITIVE_RATE = 0.01
"""The share of a single replica's honest steps that the EMA check aims to flag, over all streams together."""

FALSE_ALARMS_PER_ROUND = 0.05
"""The same target for a swarm: the honest steps flagged in a round, however many replicas it has."""

MAX_FENCE = 12.0
"""The upper limit of a fence. Without a limit, a cheat could blind the EMA check by provoking flags."""

STEP_EXPONENT = 0.75
"""An update of n local steps is divided by n ** STEP_EXPONENT, because its norm grows between sqrt(n) and n."""

# The thresholds are computed from the metrics of this many recent tensors of a stream.
_WINDOW_SIZE = 32
# A swarm's window spans this many rounds, because the tensors of one round share their weights and vary too little.
_WINDOW_ROUNDS = 8
# A false positive multiplies its metric's fence by about this factor.
_FENCE_GROWTH = 1.5
_MIN_FENCE = 3.0
# A batch that the model has memorized has a far smaller gradient, so the lower threshold gets this much slack.
_GRADIENT_SHRINKAGE = math.log(1000)
# These are the paper's `beta_h` for activations and `beta_g` for gradients.
_FORWARD_DECAY = 0.9
_BACKWARD_DECAY = 0.8


@dataclass(frozen=True, kw_only=True)
class EmaFlag:
    """A metric that is outside its thresholds. `microbatch` is None for a tensor of the whole step."""

    stream: TensorStream
    microbatch: int | None
    metric: str
    value: float
    lower: float
    upper: float

    def __str__(self) -> str:
        value = self.value
        side, threshold = ("below", self.lower) if value < self.lower else ("above", self.upper)
        if METRICS[self.metric].is_logarithm:
            value, threshold = math.exp(value), math.exp(threshold)
        tensor = self.stream.kind.replace("_", " ")
        return (
            f"{get_metric_title(self.metric)} {value:.3g}, {side} the threshold {threshold:.3g}, "
            f"in the {tensor} of stage {self.stream.stage}"
        )


def get_metric_title(metric: str) -> str:
    """Return the name of a metric as a sentence shows it."""
    titles = {
        "l1": "L1 distance",
        "l2": "L2 distance",
        "sign_flips": "sign flip ratio",
        "sliced_wasserstein": "sliced Wasserstein distance",
    }
    return titles.get(metric, metric.replace("_", " "))


@dataclass(frozen=True)
class Observation:
    """The measurements of one tensor.

    Attributes:
        mean: The mean that enters the baseline. See `ema_metrics.TensorSummary`, also for `quantiles` and
            `token_table`.
        metrics: The value of each metric, by its name.
        thresholds: The lower and upper bound of each metric that is past its warm-up.
        usual: The midhinge (the mean of the two quartiles) of each of those metrics.
        steps: The number of steps in the tensor's update.
    """

    stream: TensorStream
    mean: Tensor
    quantiles: Tensor
    metrics: Mapping[str, float]
    thresholds: Mapping[str, tuple[float, float]]
    usual: Mapping[str, float]
    steps: int
    token_table: TokenTable | None


@dataclass(frozen=True)
class EmaResult:
    """The result of the EMA check for one step.

    Attributes:
        flags: With any flag, all stages of the step must be audited.
        observations: The measurements of all tensors. After a flag, they may enter the baselines only once the step has
            passed its audit.
    """

    flags: tuple[EmaFlag, ...]
    observations: tuple[Observation, ...]


def run_ema_check(
    baselines: Mapping[TensorStream, Baseline],
    updates: Sequence[Update],
    *,
    offset: int = 0,
    inputs: PipelineInputs | None = None,
) -> EmaResult:
    """Run the EMA check on the well-formed updates of one step of one replica.

    This follows the paper's rule against cascading flags. A flag taints all that was computed from the flagged tensor:
    the rest of its microbatch, and the step's gradients. Tainted tensors raise no flag.

    Args:
        baselines: Start with an empty mapping. The replicas of a job may share it.
        updates: The update of each stage, in the order of the stages.
        offset: Only every n-th row of a large tensor is read, starting at row `offset % n`. A verifier draws a large
            number in secret. The number must not change, because the baselines average the rows that it selects.
        inputs: A pipeline's batch and weights. Without them, the metrics of `pipeline_metrics` are left out, and the
            outputs must be floats. Pass None for a job of one stage.
    """
    flags = []
    observations = []
    tainted: set[int] = set()
    previous_pass: tuple[str, int | None] | None = None
    previous_directions: Tensor | None = None
    for stream, microbatch, tensor in _tensors_in_causal_order(updates, offset):
        if inputs is None or microbatch is None:
            values = tensor.float()
        else:
            values = inputs.decode(stream.kind, microbatch, tensor)
        # Within one microbatch's forward or backward pass, the previous tensor is this stage's input.
        current_pass = (stream.kind, microbatch)
        received = previous_directions if current_pass == previous_pass else None
        summary = summarize_tensor(stream.kind, values, offset=offset, received=received)
        previous_pass = current_pass
        previous_directions = summary.directions
        if inputs is not None:
            summary = inputs.extend_summary(summary, stream, microbatch, values=values, updates=updates, offset=offset)
        observation = _observe(stream, summary, baselines.get(stream), steps=updates[stream.stage].num_steps)
        observations.append(observation)
        # The gradient of the whole step has no microbatch. Any tainted microbatch taints it.
        is_tainted = bool(tainted) if microbatch is None else microbatch in tainted
        flag = _find_flag(observation, microbatch)
        if flag and not is_tainted:
            flags.append(flag)
            if microbatch is not None:
                tainted.add(microbatch)
    return EmaResult(tuple(flags), tuple(observations))


def update_baselines(
    baselines: Mapping[TensorStream, Baseline],
    observations: Sequence[Observation],
    *,
    target_rate: float = TARGET_FALSE_POSITIVE_RATE,
    num_replicas: int = 1,
) -> dict[TensorStream, Baseline]:
    """Return new baselines that include the observations of one accepted step.

    This is the paper's EMA: m <- beta * m + (1 - beta) * x, where x is the mean of the new tensor. A flagged step must
    have passed its audit, because each observation outside its thresholds counts as a false positive.

    Args:
        target_rate: The share of honest steps that the thresholds aim to flag.
        num_replicas: The replicas that share the baselines.
    """
    updated = dict(baselines)
    window_size = max(_WINDOW_SIZE, _WINDOW_ROUNDS * num_replicas)
    for observation in observations:
        baseline = updated.get(observation.stream) or Baseline(observation.mean, observation.quantiles)
        decay = _BACKWARD_DECAY if observation.stream.is_backward else _FORWARD_DECAY
        token_table = observation.token_table
        if token_table is not None and baseline.token_table is not None:
            token_table = baseline.token_table.update(token_table, decay)
        updated[observation.stream] = replace(
            baseline,
            token_table=token_table,
            mean=observation.mean.lerp(baseline.mean, decay),
            quantiles=observation.quantiles.lerp(baseline.quantiles, decay),
            window=(*baseline.window, observation.metrics)[-window_size:],
            steps=(*baseline.steps, observation.steps)[-window_size:],
        )
    return updated | _adapt_fences(updated, observations, target_rate)


def _adapt_fences(
    baselines: Mapping[TensorStream, Baseline], observations: Sequence[Observation], target_rate: float
) -> dict[TensorStream, Baseline]:
    """Widen each fence that has caused a false positive, and narrow the others a little.

    Each stream gets an equal share of the target rate. A fence is stable if its false positive rate equals that share.
    """
    has_false_positive: dict[tuple[TensorStream, str], bool] = defaultdict(bool)
    for observation in observations:
        for name, (lower, upper) in observation.thresholds.items():
            is_outside = not lower <= observation.metrics[name] <= upper
            has_false_positive[observation.stream, METRICS[name].fence_group] |= is_outside

    adapted = {stream: baselines[stream] for stream, _ in has_false_positive}
    for (stream, group), must_widen in has_false_positive.items():
        baseline = adapted[stream]
        share = target_rate / len(adapted)
        exponent = 1 - share if must_widen else -share
        fence = baseline.get_fence(group) * math.pow(_FENCE_GROWTH, exponent)
        fence = min(max(fence, _MIN_FENCE), MAX_FENCE)
        adapted[stream] = replace(baseline, fences={**baseline.fences, group: fence})
    return adapted


def _tensors_in_causal_order(
    updates: Sequence[Update], offset: int
) -> Iterator[tuple[TensorStream, int | None, Tensor]]:
    """Yield each tensor with its stream and its microbatch, after all tensors from which it was computed.

    One microbatch goes forward and backward through all stages before the next one begins.
    """
    stages = range(len(updates))
    outputs_by_microbatch = zip(*(update.outputs for update in updates), strict=True)
    for microbatch, outputs in enumerate(outputs_by_microbatch):
        for kind, order in (("activation", stages), ("losses", stages), ("input_gradient", stages[::-1])):
            for stage in order:
                tensor = getattr(outputs[stage], kind)
                if tensor is not None:
                    yield TensorStream(stage, kind), microbatch, tensor
    for stage, update in enumerate(updates):
        if update.step_losses is not None:
            yield TensorStream(stage, "losses"), None, update.step_losses
        if update.gradient is not None:
            blocks = _sample_blocks(update.gradient, offset)
            yield TensorStream(stage, "gradient"), None, blocks / update.num_steps**STEP_EXPONENT


def _sample_blocks(gradient: QuantizedGradient, offset: int) -> Tensor:
    """Decode only the blocks that the metrics read: fp32, shape [at most 1024, 256]."""
    scales = None if gradient.scales is None else sample_rows(gradient.scales, offset)
    sample = QuantizedGradient(gradient.bits, sample_rows(gradient.codes, offset), scales)
    return sample.dequantize().view(-1, BLOCK_SIZE)


def _observe(stream: TensorStream, summary: TensorSummary, baseline: Baseline | None, *, steps: int) -> Observation:
    metrics = compute_metrics(stream.kind, summary, baseline)
    thresholds = {}
    usual = {}
    if baseline is not None:
        # With k times the usual steps, the scaling by `STEP_EXPONENT` can be off by a factor of k ** 0.25.
        # So the thresholds, most of which are logarithms, move apart by log(k) / 4.
        slack = abs(math.log(steps / median(baseline.steps))) / 4
        for name, quartiles in _compute_quartiles(baseline, metrics).items():
            metric = METRICS[name]
            lower, upper = _compute_thresholds(stream, metric, quartiles, fence=baseline.get_fence(metric.fence_group))
            thresholds[name] = (lower - slack, upper + slack)
            usual[name] = sum(quartiles) / 2
    return Observation(
        stream,
        summary.mean,
        summary.quantiles,
        metrics=metrics,
        thresholds=thresholds,
        usual=usual,
        steps=steps,
        token_table=summary.token_table,
    )


def _compute_quartiles(baseline: Baseline, names: Iterable[str]) -> dict[str, list[float]]:
    """Return the first and third quartile of each of these metrics that is past its warm-up."""
    quartiles = {}
    for name in names:
        history = [metrics[name] for metrics in baseline.window if name in metrics]
        if len(history) >= WARMUP_VALUES:
            quartiles[name] = np.quantile(history, [0.25, 0.75]).tolist()
    return quartiles


def _compute_thresholds(
    stream: TensorStream, metric: Metric, quartiles: Sequence[float], *, fence: float
) -> tuple[float, float]:
    """Return the paper's Tukey fences: Q1 - k * IQR and Q3 + k * IQR."""
    first_quartile, third_quartile = quartiles
    margin = metric.fence_share * fence * max(third_quartile - first_quartile, metric.min_range)
    shrinkage = _GRADIENT_SHRINKAGE if stream.is_backward and metric.measures_size else 0.0
    return first_quartile - margin - shrinkage, third_quartile + margin


def _find_flag(observation: Observation, microbatch: int | None) -> EmaFlag | None:
    for metric, (lower, upper) in observation.thresholds.items():
        value = observation.metrics[metric]
        if not lower <= value <= upper:
            stream = observation.stream
            return EmaFlag(stream=stream, microbatch=microbatch, metric=metric, value=value, lower=lower, upper=upper)
    return None
