"""The metrics of the EMA check (Dolatabadi et al., https://arxiv.org/abs/2603.03592).

`ema_check` reduces each tensor that a worker publishes with `summarize_tensor`, and passes that to `compute_metrics`.

The four distances to the moving averages are the paper's. The other metrics are our own.
In the formulas, x is the mean of the new tensor, and m is the exponential moving average (EMA) of earlier means.

To add a metric, write a function like those below, and give it an entry in `METRICS`. Keep it only if
`python -m lab.bench.ema_check` shows that it finds some attack more often than a random audit would.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from sentinel_market.verification.token_table import TokenTable

# A token is an outlier if its norm is this many times the 10th percentile of its tensor.
_OUTLIER_FACTOR = 8.0
# The nats added to a loss before its logarithm, because the tiny losses of memorized examples differ by powers of ten.
_LOSS_OFFSET = 1.0
MAX_ROWS = 1024
_INITIAL_FENCE = 4.0
_COHERENCE_TOKENS = 256
_NUM_PROJECTIONS = 8
_NUM_QUANTILES = 9


class TensorStream(NamedTuple):
    """The tensors of one kind that one stage publishes.

    `kind` is activation, losses, input_gradient or gradient.
    """

    stage: int
    kind: str

    @property
    def is_backward(self) -> bool:
        """Whether the backward pass computes these tensors."""
        return self.kind.endswith("gradient")


@dataclass(frozen=True, kw_only=True)
class TensorSummary:
    """The subsampled rows and statistics of one tensor: the input of all metrics.

    Attributes:
        rows: fp64, shape [at most 1024, width]. A row is a token, or a block of the gradient. A larger tensor gives
            every n-th row. Tokens that are all zero are left out, and the norms of outlier tokens are clipped.
            For losses, `rows` holds every loss, shape [num_losses].
        mean: fp64. It is the mean token, shape [width], or all `rows` of a gradient, flattened. It is empty for losses.
        quantiles: fp64, shape [9, 8]: the deciles of `rows` along 8 random directions. It is empty for losses.
        directions: The sampled tokens as unit vectors, after each channel is centred: fp64, shape [at most 1024,
            width]. Tokens that are all zero keep their place and stay zero. Only a tensor between stages has them.
        received: The `directions` of the tensor from which a middle stage has computed this one, or None.
        token_table, target_cosine, checksum: See `pipeline_metrics`. Each is None where its metric does not apply.
    """

    rows: Tensor
    mean: Tensor
    quantiles: Tensor
    directions: Tensor | None = None
    received: Tensor | None = None
    token_table: TokenTable | None = None
    target_cosine: Tensor | None = None
    checksum: Tensor | None = None


@dataclass(frozen=True)
class Baseline:
    """The history of one tensor stream.

    Attributes:
        mean: The EMA of `TensorSummary.mean`.
        quantiles: The EMA of `TensorSummary.quantiles`.
        window: The metrics of the most recent tensors, the oldest first.
        steps: The number of steps behind each tensor of `window`. Only local steps make it more than 1.
        fences: The k of Tukey's fences, in interquartile ranges, for each `Metric.fence_group` that has adapted.
        token_table: The EMA of `TensorSummary.token_table`. Only the first stage's activations have one.
    """

    mean: Tensor
    quantiles: Tensor
    window: tuple[Mapping[str, float], ...] = ()
    steps: tuple[int, ...] = ()
    fences: Mapping[str, float] = field(default_factory=dict)
    token_table: TokenTable | None = None

    def get_fence(self, group: str) -> float:
        """Return the k of a group of metrics. `ema_check.update_baselines` adapts it."""
        return self.fences.get(group, _INITIAL_FENCE)


@dataclass(frozen=True)
class Metric:
    """A number that the EMA check computes for each tensor, and compares with its recent values.

    Attributes:
        compute: The function that computes the metric. Its result must be finite for every finite tensor, or None
            if the metric does not apply to this stage.
        kinds: The kinds of tensor to which the metric applies.
        uses_baseline: Whether `compute` reads the baseline. Such a metric skips the first tensor of a stream.
        is_logarithm: Whether the EMA check takes the natural logarithm. The thresholds are then relative, so they still
            fit when a gradient shrinks during training. A metric that can be negative must set this to False.
        measures_size: Whether the metric is proportional to the tensor. A gradient then gets a far lower threshold.
        min_range: The smallest interquartile range that the thresholds assume, after the logarithm. A short window
            can be tighter than the next honest value.
        fence_share: The share of its group's fence that the thresholds use.
        fence_group: The metrics of a group share one adaptive fence. A metric with false positives of its own needs
            its own group, or its false positives would widen the thresholds of the other metrics.
    """

    compute: Callable[[TensorSummary, Baseline], Tensor | None]
    kinds: Collection[str] = ("activation", "input_gradient", "gradient")
    uses_baseline: bool = False
    is_logarithm: bool = True
    measures_size: bool = False
    min_range: float = 0.1
    fence_share: float = 1.0
    fence_group: str = "common"


def _root_mean_square(summary: TensorSummary, _baseline: Baseline) -> Tensor:
    return summary.rows.square().mean().sqrt()


def _l1_distance(summary: TensorSummary, baseline: Baseline) -> Tensor:
    """Return the paper's mean absolute difference (L1): mean(|x - m|)."""
    return (summary.mean - baseline.mean).abs().mean()


def _normalized_l2_distance(summary: TensorSummary, baseline: Baseline) -> Tensor:
    """Return the paper's normalized Euclidean distance (L2), here as norm(x / norm(x) - m / norm(m))."""
    directions = functional.normalize(torch.stack([summary.mean, baseline.mean]), dim=1, eps=1e-30)
    distance: Tensor = (directions[0] - directions[1]).norm()
    return distance


def _sign_flip_ratio(summary: TensorSummary, baseline: Baseline) -> Tensor:
    """Return the paper's sign flip ratio (SFR): mean(x * m < 0)."""
    return (summary.mean * baseline.mean < 0).double().mean()


def _sliced_wasserstein_distance(summary: TensorSummary, baseline: Baseline) -> Tensor:
    """Return the paper's sliced Wasserstein distance (SW), here estimated from the deciles of random projections."""
    return (summary.quantiles - baseline.quantiles).abs().mean()


def _mean_loss(summary: TensorSummary, _baseline: Baseline) -> Tensor:
    return summary.rows.mean() + _LOSS_OFFSET


def _cosine_with_received(summary: TensorSummary, _baseline: Baseline) -> Tensor | None:
    """Return the mean cosine between the tokens that a middle stage gets and those that it sends.

    A stage only adds to the residual stream, so the two resemble each other, in both passes. The cosine is about 0 for
    noise or the tensor of another batch, negative for a flipped tensor, and 1 if the stage has skipped its layers.
    """
    if summary.directions is None or summary.received is None:
        return None
    num_tokens = summary.received.any(dim=1).sum().clamp(min=1)  # The gradient of padding is zero, and does not count.
    return (summary.directions * summary.received).sum() / num_tokens


def _coherence(summary: TensorSummary, _baseline: Baseline) -> Tensor | None:
    """Return the root mean square of the cosines between different tokens, or None for a single token.

    The tokens of a true gradient share a few directions. Noise or random signs lower the coherence toward
    1 / sqrt(width), and a common offset raises it toward 1.
    """
    tokens = sample_rows(summary.rows, 0, limit=_COHERENCE_TOKENS)
    num_pairs = len(tokens) * (len(tokens) - 1)
    if num_pairs == 0:
        return None
    directions = functional.normalize(tokens, dim=1, eps=1e-60)
    cosines = (directions @ directions.T).fill_diagonal_(0)
    return (cosines.square().sum() / num_pairs).sqrt()


def _token_cosine(summary: TensorSummary, baseline: Baseline) -> Tensor | None:
    if summary.token_table is None or baseline.token_table is None:
        return None
    return baseline.token_table.compare(summary.token_table)


def _target_cosine(summary: TensorSummary, _baseline: Baseline) -> Tensor | None:
    return summary.target_cosine


def _checksum(summary: TensorSummary, _baseline: Baseline) -> Tensor | None:
    return summary.checksum


METRICS: Final[Mapping[str, Metric]] = {
    "l1": Metric(_l1_distance, uses_baseline=True, measures_size=True),
    "l2": Metric(
        _normalized_l2_distance, kinds=("activation",), uses_baseline=True, is_logarithm=False, min_range=0.04
    ),
    "sign_flips": Metric(
        _sign_flip_ratio, kinds=("activation", "gradient"), uses_baseline=True, is_logarithm=False, min_range=0.03
    ),
    "sliced_wasserstein": Metric(_sliced_wasserstein_distance, uses_baseline=True, measures_size=True),
    "norm": Metric(_root_mean_square, measures_size=True),
    "mean": Metric(_mean_loss, kinds=("losses",)),
    # A pretrained model's gradients have a cosine of only about 0.2. A full-width fence would accept a cosine of 0.
    "cosine": Metric(
        _cosine_with_received,
        kinds=("activation", "input_gradient"),
        is_logarithm=False,
        min_range=0.04,
        fence_share=0.5,
    ),
    "token_cosine": Metric(
        _token_cosine,
        kinds=("activation",),
        uses_baseline=True,
        is_logarithm=False,
        min_range=0.08,
        fence_share=0.5,
        fence_group="token_cosine",
    ),
    "target_cosine": Metric(
        _target_cosine,
        kinds=("input_gradient",),
        is_logarithm=False,
        min_range=0.04,
        fence_share=0.5,
        fence_group="target_cosine",
    ),
    "coherence": Metric(_coherence, kinds=("input_gradient",), fence_share=0.75, fence_group="coherence"),
    "checksum": Metric(_checksum, kinds=("gradient",), is_logarithm=False, min_range=0.04, fence_group="checksum"),
}
"""All metrics, by name. A name has at most 24 characters of a-z, 0-9 and _.

The order matters: a flag names the first metric that is outside its thresholds.
"""


def compute_metrics(kind: str, summary: TensorSummary, baseline: Baseline | None) -> dict[str, float]:
    """Return the value of each metric that applies to a tensor. `baseline` is None for the first tensor of a stream."""
    is_first = baseline is None
    if baseline is None:
        baseline = Baseline(summary.mean, summary.quantiles)

    values = {}
    for name, metric in METRICS.items():
        if kind not in metric.kinds or (is_first and metric.uses_baseline):
            continue
        result = metric.compute(summary, baseline)
        if result is not None:
            value = float(result)
            values[name] = math.log(max(value, 1e-30)) if metric.is_logarithm else value
    return values


def summarize_tensor(kind: str, tensor: Tensor, *, offset: int, received: Tensor | None) -> TensorSummary:
    """Subsample a tensor, and compute its mean and its projected deciles.

    Args:
        kind: One of "activation", "input_gradient", "gradient" and "losses".
        tensor: fp32, shape [..., width], or [num_losses].
        offset: A number that selects the rows of a large tensor. See `ema_check.run_ema_check`.
        received: See `TensorSummary`.
    """
    if kind == "losses":
        return TensorSummary(rows=tensor.double(), mean=torch.zeros(0), quantiles=torch.zeros(0))

    rows = sample_rows(tensor.flatten(end_dim=-2), offset).double()
    if kind == "gradient":
        return TensorSummary(rows=rows, mean=rows.flatten(), quantiles=_project_deciles(rows))

    is_token = rows.any(dim=1)  # The gradient of padding is zero.
    if not is_token.any():
        is_token = torch.ones_like(is_token)  # A tensor of zeros needs finite metrics too.
    tokens = _clip_outlier_tokens(rows[is_token])
    mean = tokens.mean(dim=0)
    # All batches share a large mean token. Without centring, the tensor of any other batch would resemble this one.
    directions = torch.zeros_like(rows)
    directions[is_token] = functional.normalize(tokens - mean, dim=1, eps=1e-60)
    return TensorSummary(
        rows=tokens, mean=mean, quantiles=_project_deciles(tokens), directions=directions, received=received
    )


def sample_rows(rows: Tensor, offset: int, *, limit: int = MAX_ROWS) -> Tensor:
    """Return every n-th row from row `offset % n` on, with the smallest n that leaves at most `limit`."""
    stride = math.ceil(len(rows) / limit)
    return rows[offset % stride :: stride].contiguous()


def _clip_outlier_tokens(rows: Tensor) -> Tensor:
    """Clip the norms of outlier tokens.

    In a trained model, the first token of a document has a hundred times the norm of the others, and would hide them.
    """
    norms: Tensor = rows.norm(dim=1, keepdim=True)
    limit = _OUTLIER_FACTOR * norms.quantile(0.1)
    return rows * torch.where(norms > limit, limit / norms, 1.0)


def _project_deciles(rows: Tensor) -> Tensor:
    levels = torch.linspace(0.1, 0.9, _NUM_QUANTILES, dtype=torch.float64)
    return (rows @ _random_directions(rows.shape[1])).quantile(levels, dim=0)


@lru_cache(maxsize=8)
def _random_directions(width: int) -> Tensor:
    """Return fixed random directions, shape [width, 8]. Verifiers need not agree on them."""
    return torch.randn(width, _NUM_PROJECTIONS, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
