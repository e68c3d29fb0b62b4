"""Compare gradient compression methods, on a tiny model that trains from random weights in 2 stages x 2 replicas.

All methods read the same tokens and merge equally often. Each method takes the best learning rate of the first seed.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import mean

import torch
from torch import Tensor

from lab.harness.pipeline import evaluate_loss
from lab.harness.workloads import tiny_workload
from sentinel_market.protocol.rounds import schedule_position
from sentinel_market.train.engine.batches import Batch, batch_index, load_batch
from sentinel_market.train.engine.checkpoint import Checkpoint, apply_gradient, merge_replicas
from sentinel_market.train.engine.codecs.gradients import BLOCK_SIZE, quantize_gradient
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.step import compute_gradient

_NUM_REPLICAS = 2
_NUM_ROUNDS = 10
_BATCH_SIZE = 8
_HELD_OUT_SEQUENCES = 512


@dataclass(frozen=True, kw_only=True)
class Compression:
    """A method of gradient compression.

    Attributes:
        bits: The bits of each element that is sent.
        top_k: The number of elements that are sent of each block of 256. None sends all.
        step_factor: The batch size is multiplied by this, and the number of steps is divided by it.
    """

    bits: int
    top_k: int | None = None
    step_factor: int = 1

    def __str__(self) -> str:
        top_k = f"top {self.top_k} of {BLOCK_SIZE}, " if self.top_k else ""
        steps = f", steps x {self.step_factor}" if self.step_factor > 1 else ""
        return f"{top_k}{self.bits} bits{steps}"


# The methods in each line after the first send about the same bytes.
_COMPRESSIONS = (
    (Compression(bits=8), Compression(bits=4), Compression(bits=2)),
    (Compression(bits=8, top_k=16), Compression(bits=2, step_factor=2), Compression(bits=4, step_factor=4)),
    (Compression(bits=8, top_k=8), Compression(bits=2, step_factor=4)),
    (Compression(bits=8, top_k=4), Compression(bits=2, step_factor=8)),
)


@dataclass(frozen=True, kw_only=True)
class TrainingResult:
    """The held-out loss in nats, and the bytes of tensors that all workers of a job send or fetch.

    Headers and signatures are not counted. An activation counts once, with its gradient. Each replica fetches each
    round's checkpoint.
    """

    loss: float
    num_steps: int
    update_bytes: int
    activation_bytes: int
    checkpoint_bytes: int


def compress_gradient(gradient: Tensor, compression: Compression) -> tuple[Tensor, int]:
    """Return a gradient [N] as its receiver reads it, and the bytes that are sent.

    Top-k keeps the largest elements of each block, so that no layer starves. An index within a block takes one byte.
    There is no error feedback: what is left out is lost.
    """
    if compression.top_k is None:
        quantized = quantize_gradient(gradient, compression.bits)
        return quantized.dequantize(), sum(tensor.nbytes for tensor in quantized.to_tensors().values())
    blocks = gradient.view(-1, BLOCK_SIZE)
    indices = blocks.abs().topk(compression.top_k).indices.to(torch.uint8)
    values = blocks.gather(1, indices.long()).flatten()
    padded = torch.nn.functional.pad(values, (0, -len(values) % BLOCK_SIZE))
    received, value_bytes = compress_gradient(padded, replace(compression, top_k=None))
    sparse = torch.zeros_like(blocks).scatter_(1, indices.long(), received[: len(values)].view(indices.shape))
    return sparse.flatten(), value_bytes + indices.nbytes


def _compute_gradients(
    stages: Sequence[StageModel], states: Sequence[Checkpoint], batch: Batch, *, config: TrainingConfig
) -> tuple[list[Tensor], int]:
    """Return the gradients of both stages for a batch of one microbatch, and the bytes that pass between them."""
    (first, last), (microbatch,) = stages, batch.microbatches
    first.load_weights(states[0].weights)
    activation = first.compute_outputs([microbatch], config, None)[0].activation
    last_batch = replace(batch, microbatches=(replace(microbatch, activation=activation),))
    (output,), last_gradient = compute_gradient(last, states[1].weights, last_batch, config=config)
    first_batch = replace(batch, microbatches=(replace(microbatch, output_gradient=output.input_gradient),))
    _, first_gradient = compute_gradient(first, states[0].weights, first_batch, config=config)
    num_bytes = sum(tensor.nbytes for tensor in (activation, output.input_gradient) if tensor is not None)
    return [first_gradient, last_gradient], num_bytes


def train(compression: Compression, small_steps: int, *, learning_rate: float, seed: int) -> TrainingResult:
    """Train on the tokens of so many steps of 8 sequences. They must divide evenly among rounds and replicas."""
    num_steps = small_steps // compression.step_factor
    local_steps = num_steps // (_NUM_ROUNDS * _NUM_REPLICAS)
    batch_size = _BATCH_SIZE * compression.step_factor
    workload = tiny_workload(num_steps, seed=seed)
    config = replace(workload.config, learning_rate=learning_rate, batch_size=batch_size, microbatch_size=batch_size)
    stages = [StageModel(workload.section, stage, 2) for stage in range(2)]
    merged = [Checkpoint.initial(model, seed) for model in stages]

    update_bytes = activation_bytes = checkpoint_bytes = 0
    for recorded_steps in range(0, num_steps, _NUM_REPLICAS * local_steps):
        replicas = [list(merged) for _ in range(_NUM_REPLICAS)]
        for replica, states in enumerate(replicas):
            for local_step in range(local_steps):
                cursor = recorded_steps // _NUM_REPLICAS + local_step
                position = schedule_position(recorded_steps, local_step, _NUM_REPLICAS)
                batch = load_batch(workload.corpus.train, batch_index(cursor, replica, _NUM_REPLICAS), config)
                gradients, num_bytes = _compute_gradients(stages, states, batch, config=config)
                activation_bytes += num_bytes
                for stage, model in enumerate(stages):
                    received, num_bytes = compress_gradient(gradients[stage], compression)
                    update_bytes += num_bytes
                    update = quantize_gradient(received, 32)
                    states[stage] = apply_gradient(model, states[stage], update, config=config, position=position)
        merged = [merge_replicas(start, [states[stage] for states in replicas]) for stage, start in enumerate(merged)]
        checkpoint_bytes += _NUM_REPLICAS * sum(len(state.to_bytes()) for state in merged)

    held_out = workload.held_out_batch(_HELD_OUT_SEQUENCES)
    return TrainingResult(
        loss=evaluate_loss(stages, [state.weights for state in merged], held_out, config=config),
        num_steps=num_steps,
        update_bytes=update_bytes,
        activation_bytes=activation_bytes,
        checkpoint_bytes=checkpoint_bytes,
    )


def _report(compression: Compression, steps: int, *, learning_rates: Sequence[float], num_seeds: int) -> str:
    trials = {rate: train(compression, steps, learning_rate=rate, seed=0) for rate in learning_rates}
    best_rate = min(trials, key=lambda rate: trials[rate].loss)
    run = trials[best_rate]
    losses = [run.loss]
    losses += [train(compression, steps, learning_rate=best_rate, seed=seed).loss for seed in range(1, num_seeds)]
    total_bytes = run.update_bytes + run.activation_bytes + run.checkpoint_bytes
    return (
        f"{compression}: held-out loss {mean(losses):.3f} ({', '.join(f'{loss:.3f}' for loss in losses)})\n"
        f"  {run.num_steps} steps of {run.update_bytes // run.num_steps:,} bytes: {run.update_bytes / 1e6:.2f} MB. "
        f"Of all {total_bytes / 1e6:.1f} MB, updates are {run.update_bytes / total_bytes:.0%}, "
        f"checkpoints {run.checkpoint_bytes / total_bytes:.0%}, activations {run.activation_bytes / total_bytes:.0%}\n"
        f"  first seed by learning rate: {', '.join(f'{rate:g}: {trial.loss:.3f}' for rate, trial in trials.items())}"
    )


def main() -> None:
    """Print the held-out losses and the traffic of each method."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=480, help="small steps of all replicas; a multiple of 160")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--learning-rates", type=float, nargs="+", default=[0.02, 0.04, 0.08])
    groups = range(len(_COMPRESSIONS))
    parser.add_argument("--groups", type=int, nargs="+", choices=groups, default=groups, help="the methods to compare")
    arguments = parser.parse_args()
    if arguments.steps < 1 or arguments.steps % 160:
        parser.error(f"--steps is {arguments.steps}; choose a multiple of 160")
    for group in arguments.groups:
        for compression in _COMPRESSIONS[group]:
            report = _report(
                compression, arguments.steps, learning_rates=arguments.learning_rates, num_seeds=arguments.seeds
            )
            print(report, flush=True)


if __name__ == "__main__":
    main()
