"""The detector's metrics for the tensors between stages, with margins for a replica that has no peers.

A flagged tensor never enters a baseline. So if an honest change crosses a threshold, such as new data, a merge or the
growth of the activations early in training, every later tensor is flagged too, and a round is lost. The margins of all
sizes and distances are therefore wide, and most lies are left to the cosines, which hardly depend on the data.
`lab.bench.strikes` measures both kinds of error.

With the detector's multiplier of 4, a `min_iqr` of x on a log scale admits a factor of exp(4 * x).
"""

from dataclasses import replace
from typing import Final

from torch import Tensor

from sentinel_detector import Metric, Sample, metrics

_FORWARD: Final = ("forward",)
# A cosine may change by twice this share. Its usual value is about 0.9 in a shallow stage, and 0.1 in a deep one.
_COSINE_IQR: Final = 0.18


def _compute_relative_mean(sample: Sample) -> Tensor | None:
    """Return the mean element over the root mean square. The ratio shows a constant bias, unlike centered cosines."""
    size = metrics.NORM.statistic(sample)
    return sample.mean.mean() / size if size else None


METRICS: Final = (
    replace(metrics.L1, directions=_FORWARD, min_iqr=0.4),
    replace(metrics.L2, directions=_FORWARD, min_iqr=0.15),
    replace(metrics.SIGN_FLIPS, directions=_FORWARD, min_iqr=0.08),
    replace(metrics.SLICED_WASSERSTEIN, directions=_FORWARD, min_iqr=0.4),
    replace(metrics.NORM, directions=_FORWARD, min_iqr=0.3),
    replace(metrics.PEAK, directions=_FORWARD),
    replace(metrics.MIN_ROW_STD, min_iqr=0.4),
    # In fine-tuning, honest gradients differ by a factor of 1,000, so their distances to an EMA say little.
    replace(metrics.PEAK, name="gradient_peak", directions=("backward",), min_iqr=2.0),
    replace(metrics.COHERENCE, min_iqr=0.2, margin_scale=0.5),
    replace(metrics.INPUT_COSINE, min_iqr=0.03, min_relative_iqr=_COSINE_IQR),
    replace(metrics.TOKEN_COSINE, min_relative_iqr=_COSINE_IQR, has_upper_threshold=False),
    replace(metrics.TARGET_COSINE, min_iqr=0.03, min_relative_iqr=_COSINE_IQR, has_upper_threshold=False),
    Metric(name="relative_mean", statistic=_compute_relative_mean, min_iqr=0.15, margin_scale=0.5),
)
"""A flag names the first of these that is outside its thresholds."""
