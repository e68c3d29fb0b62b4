"""The stage that a worker trains, and the trials that the worker runs before claiming a slot."""

import math
from typing import Final

import torch

from sentinel_market.engine.config.training import TrainingConfig, training_config
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import run_loaded, run_passes
from sentinel_market.engine.values.batches import Batch, Microbatch, count_targets
from sentinel_market.engine.values.codecs.boundaries import get_codec
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.node.clock import Clock
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.process.job_process import RemoteStage
from sentinel_market.protocol.costs.rates import hourly_price
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.laggards import max_step_seconds
from sentinel_market.utils.errors import ConfigError, JobUnavailableError
from worker.pay_tracker import describe_low_pay

_TRIAL_TOKENS: Final = 8


class StageTrainer(RemoteStage):
    """The worker's stage in the job's process. The laboratory and the tests derive cheats from this class.

    Attributes:
        cursor: The number of batches before the current step, or None in a trial. Only cheats read the cursor.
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


def require_paying_step(model: Stage, spec: JobSpec, policy: JobPolicy, clock: Clock, *, price: int) -> None:
    """Time a step on random tokens. The worker holds no slot yet, so a refusal costs nothing, and blocks nobody.

    Args:
        price: The pay for a step, in base units.

    Raises:
        JobUnavailableError: At its present speed, this machine would be dropped, or earn less than its owner accepts.
        NonFiniteError, ProcessFailedError: A pass has failed.
    """
    allowed_seconds = min(spec.rounds.step_seconds, max_step_seconds(spec))
    paid_seconds = 3600 * price / policy.min_hourly_pay if policy.min_hourly_pay else math.inf
    seconds = _time_step(model, spec, clock, max_seconds=min(allowed_seconds, paid_seconds))
    if seconds > paid_seconds:
        raise JobUnavailableError(describe_low_pay(hourly_price(price, seconds), policy.min_hourly_pay))
    if seconds > allowed_seconds:
        raise JobUnavailableError(
            f"a step takes this machine {seconds:,.2f} s now, and the job allows {allowed_seconds:,.2f} s"
        )


def _time_step(model: Stage, spec: JobSpec, clock: Clock, *, max_seconds: float) -> float:
    """Return the seconds of a usual step, without transfers.

    A stranger's step can be of any size. So this times 1, 2, 4... microbatches and scales the time to the whole step,
    until it is clear on which side of `max_seconds` the step is.
    """
    config = training_config(spec)
    length = spec.data.mean_length or spec.model.seq_len
    rows = min(config.microbatch_size, config.batch_size)

    def time_microbatches(count: int) -> float:
        batch = _make_random_batch(model, config, length=length, rows=rows, count=count)
        start = clock.now()
        run_loaded(model, batch, config)
        model.step_locally(0.0, config)  # A streamed stage runs most of its backward pass in this call.
        return clock.now() - start

    model.load_weights(model.initial_weights(config.seed))
    time_microbatches(1)  # The first step also compiles kernels and allocates memory.
    count = 1
    while True:
        elapsed = time_microbatches(count)
        seconds = elapsed * config.batch_size / (rows * count)
        if seconds <= max_seconds or elapsed > max_seconds or count == config.num_microbatches:
            return seconds
        count = min(2 * count, config.num_microbatches)


def _make_random_batch(model: Stage, config: TrainingConfig, *, length: int, rows: int = 1, count: int = 1) -> Batch:
    """Return `count` equal microbatches of random tokens, with noise in place of the neighbours' tensors."""
    section = model.section
    generator = torch.Generator().manual_seed(0)
    length = min(length, section.seq_len)
    tokens, targets = torch.randint(section.vocab_size, (2, rows, length), generator=generator)
    # An inverted id starts a new document. So the trial also runs the attention of packed rows.
    tokens[:, length // 2] = ~tokens[:, length // 2]
    activation, output_gradient = torch.randn((2, rows, length, model.boundary_dim), generator=generator)
    microbatch = Microbatch(
        tokens=tokens,
        targets=targets,
        activation=None if model.is_first else get_codec(config, "forward").encode(activation),
        output_gradient=None if model.is_last else get_codec(config, "backward").encode(output_gradient),
    )
    return Batch((microbatch,) * count, count * count_targets(targets))
