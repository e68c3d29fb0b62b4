"""The stage that a worker trains, and the trials that it runs before it claims a slot."""

from __future__ import annotations

from typing import Final

import torch

from sentinel_market.engine.config.training import TrainingConfig, training_config
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import run_passes
from sentinel_market.engine.values.batches import Batch, Microbatch, count_targets
from sentinel_market.engine.values.codecs.boundaries import get_codec
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.node.clock import Clock
from sentinel_market.node.job_process import RemoteStage
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.laggards import max_step_seconds
from sentinel_market.utils.errors import ConfigError, JobUnavailableError

_TRIAL_TOKENS: Final = 8


class StageTrainer(RemoteStage):
    """The worker's stage in its job's process. The laboratory and the tests derive cheats from it.

    Attributes:
        cursor: The number of batches before the current step, or None in a trial. Only cheats read it.
    """

    cursor: int | None = None


def require_trial_pass(model: Stage, config: TrainingConfig) -> None:
    """Run a few random tokens forward and backward. Many faults of a job's model show only then.

    Raises:
        ConfigError: An output is not finite.
        ProcessFailedError: The pass has failed.
    """
    batch = _make_random_batch(model, config, length=_TRIAL_TOKENS)
    try:
        run_passes(model, model.initial_weights(config.seed), batch, config=config)
    except NonFiniteError as error:
        raise ConfigError(f"its model fails a trial pass: {error}") from None


def require_timely_step(model: Stage, spec: JobSpec, clock: Clock) -> float:
    """Return the seconds of a usual step's passes on random tokens. The upload is not timed.

    Raises:
        JobUnavailableError: This machine is too slow for the job at present.
        NonFiniteError, ProcessFailedError: A pass has failed.
    """
    config = training_config(spec)
    length = spec.data.mean_length or spec.model.seq_len
    rows = min(config.microbatch_size, config.batch_size)
    count = config.num_microbatches
    batch = _make_random_batch(model, config, length=length, rows=rows, count=count)
    weights = model.initial_weights(config.seed)
    start = clock.now()
    run_passes(model, weights, batch, config=config)
    if config.has_local_steps:  # A streamed stage runs most of its backward pass in this call.
        model.step_locally(0.0, config)
    seconds = (clock.now() - start) * config.batch_size / (rows * count)  # A step's last microbatch may be smaller.
    limit = max_step_seconds(spec)
    if seconds > limit:
        raise JobUnavailableError(f"a step takes this machine {seconds:,.1f} s now, and the job allows {limit:,.1f} s")
    return seconds


def _make_random_batch(model: Stage, config: TrainingConfig, *, length: int, rows: int = 1, count: int = 1) -> Batch:
    """Return `count` equal microbatches of random tokens, with noise in place of the neighbours' tensors."""
    section = model.section
    generator = torch.Generator().manual_seed(0)
    length = min(length, section.seq_len)
    tokens, targets = torch.randint(section.vocab_size, (2, rows, length), generator=generator)
    # An inverted id starts a new document. So the trial also runs the attention of packed rows.
    tokens[:, length // 2] = ~tokens[:, length // 2]
    activation, output_gradient = torch.randn((2, rows, length, section.dim), generator=generator)
    microbatch = Microbatch(
        tokens=tokens,
        targets=targets,
        activation=None if model.is_first else get_codec(config, "forward").encode(activation),
        output_gradient=None if model.is_last else get_codec(config, "backward").encode(output_gradient),
    )
    return Batch((microbatch,) * count, count * count_targets(targets))
