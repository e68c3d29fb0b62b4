"""What a hostile job could make its child process do. The child imports this module, so it must stay light.

The functions replace those of `node.process.rank` in the program. They misbehave for the seeds in `FAULTS` and for
`RANDOM_SEED`, and otherwise call the child's own, unpatched function.
"""

import ctypes
import random
import sys
import time
from collections.abc import Callable, Sequence
from typing import Final

import torch

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.node.process import rank


def raise_overflow() -> None:
    raise OverflowError("int too big to convert")


def exit_interpreter() -> None:
    sys.exit(0)


def crash() -> None:
    ctypes.string_at(0)


def hang() -> None:
    time.sleep(3600)


def exhaust_memory() -> None:
    """The pages are never touched, so only the process's limit can stop this, and the machine is safe."""
    held = [torch.empty(1 << 30, dtype=torch.uint8) for _ in range(4096)]
    raise AssertionError(f"{len(held)} GiB were granted")


FAULTS: Final[dict[int, Callable[[], None]]] = {
    101: raise_overflow,
    102: exit_interpreter,
    103: crash,
    104: hang,
    105: exhaust_memory,
}
RANDOM_SEED: Final = 106
"""With this seed, a step is not deterministic once the adapters have been trained."""


def run_microbatches(
    stage: int, microbatches: Sequence[Microbatch], config: TrainingConfig, num_targets: int | None, kept_layers: int
) -> list[MicrobatchOutput]:
    """Misbehave as soon as the adapters have been trained, so that the trial pass and the first step are normal."""
    model = rank._stages[stage]
    is_trained = num_targets is not None and model.trained_parameters[-1].any()
    if is_trained and config.seed in FAULTS:
        FAULTS[config.seed]()
    outputs = rank.run_microbatches(stage, microbatches, config, num_targets, kept_layers)
    if is_trained and config.seed == RANDOM_SEED:
        model.trained_parameters[-1].grad *= random.SystemRandom().uniform(1, 1.1)
    return outputs
