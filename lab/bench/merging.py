"""Measure how well a swarm learns, on a small Llama that reads Python source code from random weights.

`exact` compares synchronous replicas with one replica that has their whole batch. `learning` compares local steps with
synchronous steps and with one replica. `clamps` merges one hostile change of the weights among honest ones.
`look-ahead` ends a run of a single round with and without that of Nesterov momentum.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from dataclasses import replace
from functools import cache, partial
from itertools import product
from typing import Any, Final

import torch
from torch import Tensor

from lab.harness.corpus import small_llama, standard_library
from lab.harness.pipeline import evaluate_loss
from lab.harness.tables import print_table
from lab.harness.workloads import Workload
from sentinel_market.train.config.spec import ComputeClass, DataSection, ParallelismSection, TrainingSection, TrainSpec
from sentinel_market.train.data.corpus import Corpus
from sentinel_market.train.engine.checkpoint import Checkpoint
from sentinel_market.train.engine.codecs.gradients import QuantizedGradient, quantize_gradient
from sentinel_market.train.engine.inputs import train_batch, training_config
from sentinel_market.train.engine.merge import OUTER_MOMENTUM, Contribution, apply_merged, merge_updates
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.step import compute_update, train_pipeline_step
from sentinel_market.train.engine.swarm import train_round

REPLICAS: Final = 4
BATCH_SIZE: Final = 4
SECTION: Final = small_llama(dim=48, num_layers=1, num_heads=2, num_kv_heads=2, ffn_dim=128, seq_len=48)


@cache
def load_corpus() -> Corpus:
    """Return 8 MB of text, of which a run with the default sizes reads a small part, once."""
    return standard_library(8_000_000).corpus(SECTION.seq_len)


def make_spec(steps_each: int, *, replicas: int = REPLICAS, seed: int = 0, **settings: Any) -> TrainSpec:
    """Return a run in which each replica takes `steps_each` steps, with the planner's schedule for this model."""
    defaults: dict[str, Any] = {
        "steps": steps_each * replicas,
        "warmup_steps": min(100, steps_each // 10) * replicas,
        "learning_rate": 3e-3,
        "min_learning_rate": 3e-4,
        "batch_size": BATCH_SIZE,
        "microbatch_size": BATCH_SIZE,
    }
    return TrainSpec(
        name="merging",
        seed=seed,
        model=SECTION,
        data=DataSection(digest="0" * 64, size=1),
        training=TrainingSection(**defaults | settings),
        compute_class=ComputeClass(id="0" * 64, name="any", kind="cpu"),
        parallelism=ParallelismSection(replicas=replicas),
    )


def train(model: StageModel, spec: TrainSpec, start: Tensor | None = None) -> Iterator[Checkpoint]:
    """Yield the state after each round. By default the run starts from random weights."""
    config = training_config(spec)
    state = Checkpoint.from_weights(model.initial_weights(spec.seed) if start is None else start)
    for cursor in range(0, config.steps // config.replicas, config.local_steps):
        batches = [train_batch(spec, load_corpus(), replica, cursor) for replica in range(config.replicas)]
        if spec.is_swarm:
            position = cursor * config.replicas
            (state,) = train_round([model], [state], batches, config=config, position=position).checkpoints
        else:
            (state,), _ = train_pipeline_step([model], [state], batches[0], config=config, position=cursor)
        yield state


def final_weights(model: StageModel, spec: TrainSpec) -> Tensor:
    """Return the weights at the end of a run: fp32, shape [N]."""
    for state in train(model, spec):
        weights = state.weights
    return weights


def held_out_loss(model: StageModel, weights: Tensor, num_sequences: int = 1024) -> float:
    """Return the loss in nats on held-out files."""
    workload = Workload(SECTION, load_corpus(), training_config(make_spec(1)))
    return evaluate_loss([model], [weights], workload.held_out_batch(num_sequences), config=workload.config)


def compare_weights(model: StageModel) -> Iterator[list[str]]:
    """Yield the distance between the weights of 4 replicas and of one, as a share of the distance that they moved."""
    start = model.initial_weights(0)
    for steps, max_grad_norm in product((1, 50), (1e9, 1.0)):
        settings: dict[str, Any] = {"bits": 32, "max_grad_norm": max_grad_norm}
        swarm = final_weights(model, make_spec(steps, **settings))
        single = final_weights(model, make_spec(steps, replicas=1, batch_size=REPLICAS * BATCH_SIZE, **settings))
        difference = (swarm - single).norm() / (single - start).norm()
        losses = [f"{held_out_loss(model, weights):.4f}" for weights in (swarm, single)]
        yield [str(steps), "on" if max_grad_norm == 1 else "off", f"{difference:.1e}", *losses]


def compare_losses(model: StageModel, *, rounds: int, local_steps: int, seeds: int) -> Iterator[list[str]]:
    """Yield the held-out loss of each way to train, for each seed."""
    cases: dict[str, dict[str, Any]] = {
        "local steps, 4 bits": {"local_steps": local_steps, "bits": 4},
        "local steps, 2 bits": {"local_steps": local_steps, "bits": 2},
        "synchronous steps, 8 bits": {},
        "one replica, a quarter of the tokens": {"replicas": 1},
    }
    for name, settings in cases.items():
        specs = [make_spec(rounds * local_steps, seed=seed, **settings) for seed in range(seeds)]
        yield [name, *(f"{held_out_loss(model, final_weights(model, spec)):.3f}" for spec in specs)]


def compare_clamps(model: StageModel, *, rounds: int, local_steps: int) -> Iterator[list[str]]:
    """Yield the held-out loss after a second round in which one replica lies, with each clamp and with both."""
    spec = make_spec(rounds * local_steps, local_steps=local_steps, bits=4)
    config, state = training_config(spec), next(train(model, spec))
    honest = []
    for index in range(16):  # The batches of later rounds stand in for those of further replicas.
        batch = train_batch(spec, load_corpus(), index % REPLICAS, (1 + index // REPLICAS) * local_steps)
        assert batch.local_steps is not None
        batch = replace(batch, local_steps=replace(batch.local_steps, position=REPLICAS * local_steps))
        change = compute_update(model, state.weights, batch, config=config).gradient
        honest.append(Contribution.for_batch(batch, partial(_require_change, change), config))

    own = honest[0].read()
    spike = torch.zeros_like(own)
    model.specs[-2].view(spike).copy_(model.specs[-2].view(state.weights))
    lies = {"none": own, "flipped": -own, "flipped, times 1,000": -1000 * own, "the last norm's weights": 1000 * spike}
    for count, (name, lie) in product((4, 16), lies.items()):
        members = [replace(honest[0], load=partial(quantize_gradient, lie, config.bits)), *honest[1:count]]
        row = [str(count), name]
        for by_norm, by_element in product((False, True), repeat=2):
            parts = members if by_element else [replace(member, limit=None) for member in members]
            merged = merge_updates(parts, config if by_norm else replace(config, local_steps=1))
            weights = apply_merged(model, state, merged, config=config, steps=range(0)).weights
            row.append(f"{held_out_loss(model, weights, 256):.2f}")
        yield row


def compare_look_ahead(model: StageModel, local_steps: int) -> Iterator[list[str]]:
    """Yield the held-out loss after a single round, without the look-ahead and with it."""
    weights = None
    for seed, start in enumerate(("random weights", "the result above")):
        (state,) = train(model, make_spec(local_steps, seed=seed, local_steps=local_steps, bits=4), weights)
        weights, ahead = state.weights, state.weights - OUTER_MOMENTUM * state.first_moment
        yield [start, f"{held_out_loss(model, weights):.3f}", f"{held_out_loss(model, ahead):.3f}"]


def _require_change(change: QuantizedGradient | None) -> QuantizedGradient:
    assert change is not None
    return change


def main() -> None:
    """Print the table of each part."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="+", choices=["exact", "learning", "clamps", "look-ahead"])
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--local-steps", type=int, default=300)
    parser.add_argument("--seeds", type=int, default=2)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    model, sizes = StageModel(SECTION), {"rounds": arguments.rounds, "local_steps": arguments.local_steps}
    if "exact" in arguments.parts:
        header = ["rounds", "clipping", "relative difference", "loss of 4 replicas", "loss of one"]
        print_table(header, compare_weights(model))
    if "learning" in arguments.parts:
        header = ["held-out loss", *(f"seed {seed}" for seed in range(arguments.seeds))]
        print_table(header, compare_losses(model, **sizes, seeds=arguments.seeds))
    if "clamps" in arguments.parts:
        header = ["replicas", "the lie", "no clamp", "by element", "by norm", "both"]
        print_table(header, compare_clamps(model, **sizes))
    if "look-ahead" in arguments.parts:
        print_table(["start", "plain mean", "with look-ahead"], compare_look_ahead(model, arguments.local_steps))


if __name__ == "__main__":
    main()
