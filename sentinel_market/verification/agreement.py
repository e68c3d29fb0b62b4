"""The screen's metric for swarms: how well an update agrees with the other updates from the same weights.

The *agreement* of an update is the median of its cosines with the other updates, so a minority cannot lower it.
Agreement falls as the model learns, so an update is compared with the median agreement of its own round. The lower
fence lies a multiple of the recent interquartile range below that median. As in `screen`, a flag only causes an audit.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from sentinel_market.train.engine.codecs.gradients import QuantizedGradient
from sentinel_market.verification.screen import adapt_fence, sample_blocks

FALSE_ALARMS_PER_ROUND: Final = 0.05
"""This metric's target rate of false alarms. All other metrics together get the same rate, for 0.1 in total."""
_MIN_REPLICAS: Final = 3
"""The fewest updates among which an outlier can be found. With two, both have the same agreement."""
_MAX_BLOCKS: Final = 256
_WINDOW_SIZE: Final = 256
_WARMUP_VALUES: Final = 8
_WARMUP_RANGE: Final = 0.05
"""The interquartile range that is assumed until the window has `_WARMUP_VALUES` values."""
_MIN_RANGE: Final = 0.01
"""The smallest interquartile range that the threshold assumes."""


def sample_direction(update: QuantizedGradient, offset: int) -> Tensor:
    """Return up to 256 blocks of an update as a unit vector in fp32. `offset` selects them, as in `screen_step`."""
    sample = sample_blocks(update, offset, max_blocks=_MAX_BLOCKS).flatten().double()
    return functional.normalize(sample, dim=0, eps=1e-60).float()


def measure_shortfalls(directions: Mapping[int, Tensor]) -> dict[int, float]:
    """Return how far each replica's agreement is below the median. A zero update agrees with no other."""
    if len(directions) < _MIN_REPLICAS:
        return {}
    rows = torch.stack(list(directions.values()))
    cosines = (rows @ rows.T).fill_diagonal_(torch.nan)
    agreements = cosines.nanquantile(0.5, dim=1, interpolation="higher")
    return dict(zip(directions, (agreements.quantile(0.5) - agreements).tolist(), strict=True))


@dataclass(frozen=True)
class AgreementBaseline:
    """The history of one stage.

    Attributes:
        window: The shortfalls of the most recently merged updates, the oldest first.
        fence: The k of Tukey's fence, in interquartile ranges.
    """

    window: tuple[float, ...] = ()
    fence: float = 4.0

    @property
    def threshold(self) -> float:
        """The shortfall above which an update is flagged."""
        if len(self.window) < _WARMUP_VALUES:
            return self.fence * _WARMUP_RANGE
        first_quartile, third_quartile = np.quantile(self.window, [0.25, 0.75]).tolist()
        return float(third_quartile + self.fence * max(third_quartile - first_quartile, _MIN_RANGE))

    def learn(self, shortfalls: Sequence[float], *, num_stages: int) -> AgreementBaseline:
        """Return the baseline after a round's merged updates. Any that were flagged must have passed their audits."""
        is_false_alarm = max(shortfalls) > self.threshold
        fence = adapt_fence(self.fence, is_false_alarm=is_false_alarm, target_rate=FALSE_ALARMS_PER_ROUND / num_stages)
        return AgreementBaseline((*self.window, *shortfalls)[-_WINDOW_SIZE:], fence)
