"""The stage that a worker trains, and the trial pass that it runs before it claims a slot."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

import torch

from sentinel_market.node.job_process import RemoteStage
from sentinel_market.train.engine.batches import Batch, Microbatch, count_targets
from sentinel_market.train.engine.codecs.boundaries import get_codec
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.stage import Stage
from sentinel_market.train.engine.step import run_passes
from sentinel_market.train.engine.tensors import NonFiniteError
from sentinel_market.utils.errors import ConfigError

_TRIAL_TOKENS: Final = 8


class StageTrainer(RemoteStage):
    """The worker's stage in its job's process. The laboratory and the tests derive cheats from it.

    Attributes:
        cursor: The number of batches before the current step, or None in the trial pass. Only cheats read it.
    """

    cursor: int | None = None


def require_trial_pass(model: Stage, config: TrainingConfig) -> None:
    """Run a few random tokens forward and backward. Many faults of a job's model show only then.

    Raises:
        ConfigError: An output is not finite.
        ProcessFailedError: The pass has failed.
    """
    section = model.section
    generator = torch.Generator().manual_seed(0)
    length = min(_TRIAL_TOKENS, section.seq_len)
    tokens, targets = torch.randint(section.vocab_size, (2, 1, length), generator=generator)
    # An inverted id starts a new document. With two documents, the row is also a valid preference pair.
    tokens[0, length // 2] = ~tokens[0, length // 2]
    activation, output_gradient = torch.randn((2, 1, length, section.dim), generator=generator)
    microbatch = Microbatch(
        tokens=tokens,
        targets=targets,
        activation=None if model.is_first else get_codec(config, "forward").encode(activation),
        output_gradient=None if model.is_last else get_codec(config, "backward").encode(output_gradient),
        advantages=None if config.sampling is None else torch.ones(1),
    )
    batch = Batch((microbatch,), count_targets(targets, config.objective))
    try:
        run_passes(model, model.initial_weights(config.seed), batch, config=config)
        if config.sampling is not None:
            brief = replace(config.sampling, group_size=2, max_tokens=min(2, config.sampling.max_tokens))
            model.sample([[0]], replace(config, sampling=brief), 0)
    except NonFiniteError as error:
        raise ConfigError(f"its model fails a trial pass: {error}") from None
