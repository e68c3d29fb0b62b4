"""The own-rows cosine: a metric of the EMA check for local steps. It is our own, and not the SENTINEL paper's.

An honest update was trained on its own rows of the data. So it points along the gradient of those rows more than the
other replicas' updates do. Noise, a copy, an old update and training on other data lack that property.
Templar (Lidin et al., https://arxiv.org/abs/2505.21684) tests its peers for the same property, by their losses.

`measure_cosines` does the computation, and `find_flags` decides. A flag only selects an update for an audit, so no
exact bits are needed. In shapes, R is the number of a round's updates. The first P updates are *probed*.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from statistics import median_low
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import Sequences
from sentinel_market.engine.steps.merge import Contribution
from sentinel_market.engine.values.batches import Batch, make_batch
from sentinel_market.protocol.limits import MAX_PROBED_UPDATES, MIN_PROBED_ROWS, PROBED_SHARE
from sentinel_market.verification.ema_check import OWN_ROWS_COSINE, STEP_EXPONENT, EmaFlag
from sentinel_market.verification.ema_metrics import TensorStream

_THRESHOLD: Final = 1 / 3
"""A score below this share of the round's median score is flagged."""
_MIN_SIGNAL: Final = 5 * 1.48
"""The median own cosine must exceed five standard deviations. Each is 1.48 median absolute deviations."""


def measure_cosines(
    updates: Sequence[Contribution],
    layer: slice,
    compute_gradient: Callable[[Batch], Tensor],
    *,
    config: TrainingConfig,
    generator: random.Random,
) -> NDArray[np.float32]:
    """Return the cosine between the gradient of each probed update's rows and each update: shape [P, R].

    The memory holds one layer of the P gradients, and of one update at a time. An undefined cosine counts as 0.

    Args:
        updates: The round's updates, in a secret order.
        layer: The part of the flat vector that a secret layer occupies.
        compute_gradient: Returns that part of a batch's gradient, at the weights from which the round began.
        generator: Draws the rows. Workers must be unable to predict it.
    """
    usual_rows = median_low(update.weight for update in updates) * config.batch_size
    num_rows = max(MIN_PROBED_ROWS, int(PROBED_SHARE * usual_rows))
    gradients = torch.zeros(min(len(updates), MAX_PROBED_UPDATES), layer.stop - layer.start)
    for gradient, probed in zip(gradients, updates, strict=False):
        assert probed.read_row is not None
        rows = sorted(generator.choices(range(probed.weight * config.batch_size), k=num_rows))
        # The device's memory is planned for one step's batch.
        for start in range(0, num_rows, config.batch_size):
            tokens, targets = zip(*map(probed.read_row, rows[start : start + config.batch_size]), strict=True)
            sequences = Sequences(torch.stack(tokens), torch.stack(targets))
            batch = make_batch(sequences, list(range(len(tokens))), config.microbatch_size)
            gradient.add_(compute_gradient(batch), alpha=batch.num_targets)
        gradient.div_(gradient.norm())
    cosines = [gradients @ functional.normalize(update.load().dequantize(layer), dim=0) for update in updates]
    return torch.stack(cosines, dim=1).nan_to_num().numpy()


def find_flags(cosines: NDArray[np.float32], steps: Sequence[int]) -> dict[int, EmaFlag]:
    """Return the flag of each probed update whose own cosine is too low, by the update's index.

    A flag's value is the update's *score*: its own cosine, corrected for its steps. Nothing is flagged unless the
    round's own cosines stand out from the other cosines.

    Args:
        cosines: The result of `measure_cosines`, for at least four updates.
        steps: The local steps of each update.
    """
    # Some rows resemble all updates, and some updates resemble all rows. Median polish removes both effects.
    is_own = np.eye(*cosines.shape, dtype=np.bool_)
    for axis in (1, 0):
        others = np.where(is_own, np.nan, cosines)
        cosines = cosines - np.nanmedian(others, axis=axis, keepdims=True)
    own = cosines.diagonal()
    if np.median(own) <= _MIN_SIGNAL * np.median(abs(cosines[~is_own])):
        return {}

    # The longer an update is, the less each of its rows contributes to its direction.
    scores = own * np.power(steps[: len(own)], STEP_EXPONENT)
    threshold = _THRESHOLD * float(np.median(scores))
    stream = TensorStream(0, "gradient")
    return {
        index: EmaFlag(
            stream=stream, microbatch=None, metric=OWN_ROWS_COSINE, value=score, lower=threshold, upper=math.inf
        )
        for index, score in enumerate(scores)
        if score < threshold
    }
