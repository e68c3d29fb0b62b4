"""Compare what eight workers learn from equal tokens: as eight whole replicas, and as two pipelines of four stages.

Both train the toy of `lab.bench.learning` with four layers, with the product's rounds and Muon. All replicas together
read the same number of rows in a step. The pipelines send tensors of 4 bits. A second run of the pipelines has half
the rounds, so that their tokens for the loss of the whole replicas can be interpolated.
"""

import argparse
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import torch

from lab.bench.learning import SEQ_LEN, Trial, interpolate_tokens, make_spec
from lab.harness.tables import print_table
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.step import evaluate
from sentinel_market.engine.values.batches import make_batch
from testbed.corpus import python_sources
from testbed.rounds import train_round

_WORKERS: Final = 8
_STAGES: Final = 4
_ROWS_PER_WORKER: Final = 4
_VALIDATION_ROWS: Final = 1024


def measure(trial: Trial, corpus: Corpus) -> float:
    """Train with as many stages as eight workers allow, and return the validation loss in nats."""
    num_stages = _WORKERS // trial.replicas
    spec = make_spec(trial)
    if num_stages > 1:
        training = replace(spec.training, activation_bits=4)
        spec = replace(spec, training=training, parallelism=replace(spec.parallelism, stages=num_stages))
    config = training_config(spec)
    stages = [StageModel(spec.model, stage, num_stages) for stage in range(num_stages)]
    states = [Checkpoint.initial(model, spec.seed) for model in stages]
    for cursor in range(0, trial.rounds * trial.local_steps, trial.local_steps):
        position = cursor * trial.replicas
        batches = [train_batch(spec, corpus, replica, cursor, position=position) for replica in range(trial.replicas)]
        trained = train_round(stages, states, batches, config=config, position=position, common_rows=corpus.train)
        states = list(trained.checkpoints)

    stride = len(corpus.validation) // _VALIDATION_ROWS
    rows = [index * stride for index in range(_VALIDATION_ROWS)]
    validation = make_batch(corpus.validation, rows, microbatch_size=64)
    loss = evaluate(stages, [state.weights for state in states], validation, config=config).loss
    assert loss is not None
    return loss


def compare(seeds: list[int], *, rounds: int) -> Iterator[list[object]]:
    """Yield a row for each seed."""
    corpus = python_sources(8_000_000).corpus(SEQ_LEN)
    for seed in seeds:
        whole = Trial(
            recipe="muon",
            replicas=_WORKERS,
            batch_size=_ROWS_PER_WORKER,
            local_steps=30,
            rounds=rounds,
            rate=0.012,
            seed=seed,
            layers=_STAGES,
        )
        pipelines = replace(whole, replicas=_WORKERS // _STAGES, batch_size=_STAGES * _ROWS_PER_WORKER)
        whole_loss = measure(whole, corpus)
        losses = {
            trial.num_tokens: measure(trial, corpus) for trial in (pipelines, replace(pipelines, rounds=rounds // 2))
        }
        tokens = interpolate_tokens(losses, whole_loss)
        share = f"{tokens / whole.num_tokens:.2f}" if tokens else "not between 0.5 and 1"
        yield [seed, whole.num_tokens, *(f"{loss:.3f}" for loss in (whole_loss, *losses.values())), share]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1])
    parser.add_argument("--rounds", type=int, default=24)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    header = ["seed", "tokens", "whole replicas", "pipelines", "pipelines, half the tokens"]
    print_table([*header, "share of the tokens for equal loss"], compare(arguments.seeds, rounds=arguments.rounds))


if __name__ == "__main__":
    main()
