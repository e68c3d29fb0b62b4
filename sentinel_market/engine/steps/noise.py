"""The seeded noise that each outer step adds to the weights of a model from scratch.

A cheat can zero a channel of a norm, and the columns that read this channel. The gradient of each is a multiple of the
other, so both would stay zero in all later steps. The row check misses such *dead columns*, because all rows stay
distinct. After the noise, honest steps train these weights again.

The seed is the digest of the merged update, so no update can cancel its own noise. The noise is uniform, and takes one
byte of a BLAKE3 stream and a few IEEE operations for each weight. So it has the same bits on every machine.
`lab.bench.learning --noise-control` measures its effect on the loss.
"""

import math
from dataclasses import dataclass
from typing import Final

import blake3
import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.models.layout import ALIGNMENT
from sentinel_market.engine.optim.state import compute_weight_scales
from sentinel_market.engine.values.batches import local_learning_rates
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient
from sentinel_market.engine.values.tensors import digest_tensors

_SHARE_OF_RATES: Final = 0.001
"""The standard deviation, as a share of the sum of a round's learning rates."""
_BYTE_MEAN: Final = 127.5
_BYTE_STD: Final = math.sqrt((256**2 - 1) / 12)


@dataclass(frozen=True)
class Noise:
    """The noise of one outer step.

    Attributes:
        std: The standard deviation. A block of weights gets at least one code, because local steps round to codes.
    """

    seed: str
    std: float

    def draw(self, weights: Tensor, start: int) -> NDArray[np.float32]:
        """Return the noise for whole blocks of weights (fp32, shape [n]) that begin at `start` in the flat vector."""
        hasher = blake3.blake3(f"sentinel-market/noise/v1/{self.seed}".encode())
        stream = hasher.digest(length=len(weights), seek=start)
        blocks = np.frombuffer(stream, np.uint8).astype(np.float32).reshape(-1, ALIGNMENT)
        stds = np.maximum(compute_weight_scales(weights).numpy(), self.std)
        blocks -= _BYTE_MEAN
        blocks *= stds / _BYTE_STD
        return blocks.ravel()


def plan_noise(
    section: ModelSection, merged: QuantizedGradient, *, config: TrainingConfig, position: int
) -> Noise | None:
    """Return the noise of the round after `position` steps of all replicas. A base model and adapters get none."""
    if section.is_pretrained or section.is_lora:
        return None
    # The planned steps count, so that a worker cannot shrink the noise by stopping early.
    remaining_steps = math.ceil((config.steps - position) / config.replicas)
    rates = local_learning_rates(config, position, min(config.local_steps, remaining_steps))
    return Noise(digest_tensors(merged.to_tensors()), _SHARE_OF_RATES * math.fsum(rates))
