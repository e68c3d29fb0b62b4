"""Measure what a short fine-tune keeps of its fall in validation loss: in a job's rounds, and in a merged model.

The task is to translate three words with a fixed, random dictionary. Each row trains LoRA twice with the planner's
hyperparameters and one seed: without rounds, and in the quote's default rounds. The adapter of the first run is then
merged in the default type, and in bfloat16.

`tiny` is the built-in tiny model, which is first pretrained on Python source code. `smol` is SmolLM2-135M-Instruct.
Its rounds leave out the loss check, which would take longer than the steps.
"""

import argparse
import random
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

import sentinel_market
from lab.bench.learning import train_without_rounds
from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import TrainSpec
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.models.base_model import require_base_model
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch, validation_batch
from sentinel_market.engine.steps.step import evaluate
from sentinel_market.submitter.quoting.rounds import choose_round_steps
from sentinel_market.train.output.weights import (
    choose_merged_type,
    flatten_tensors,
    full_model_tensors,
    trained_tensors,
)
from sentinel_market.train.planning.prepare import with_base_digest
from sentinel_market.train.planning.tiny_model import tiny_model
from testbed.corpus import python_sources
from testbed.rounds import train_round

_SMOL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
_WORDS: Final = (
    "red blue green black white brown cat dog fish bird horse cow tree rock river hill sun moon star rain "
    "book door road ship milk salt bread rice hand foot king child"
)


def make_rows(count: int, seed: int) -> list[dict[str, str]]:
    """Return examples of the task. The dictionary is the same for all seeds."""
    words = _WORDS.split()
    dictionary = dict(zip(words, random.Random(0).sample(words, len(words)), strict=True))
    generator = random.Random(seed)
    rows = []
    for _ in range(count):
        drawn = generator.sample(words, 3)
        rows.append({"text": f"{' '.join(drawn)} = {' '.join(dictionary[word] for word in drawn)}"})
    return rows


def pretrain_tiny(folder: Path) -> str:
    """Write a pretrained model into an empty folder, and return its name."""
    text = python_sources().train.tobytes().decode(errors="ignore")
    rows = [{"text": text[start : start + 2000]} for start in range(0, len(text), 2000)]
    sentinel_market.tune(
        tiny_model(), rows, out=folder, steps=200, batch_size=8, seq_len=64, validation=0, device="cpu"
    )
    return str(folder)


def train_in_rounds(model: StageModel, spec: TrainSpec, corpus: Corpus) -> Tensor:
    """Return the weights (fp32, shape [N]) of a job with one replica."""
    config = training_config(spec)
    common_rows = None if spec.model.name == _SMOL else corpus.train
    states = [Checkpoint.initial(model, spec.seed)]
    for position in range(0, config.steps, config.local_steps):
        batch = train_batch(spec, corpus, 0, position)
        trained = train_round([model], states, [batch], config=config, position=position, common_rows=common_rows)
        states = list(trained.checkpoints)
    return states[0].weights


def compare(name: str, steps: int, seed: int) -> list[object]:
    """Return the losses of a local run, and the share of their fall that rounds and merges keep."""
    plan = sentinel_market.tune(
        name,
        make_rows(2000, seed=1),
        validation=make_rows(48, seed=2),
        steps=steps,
        local_steps=choose_round_steps(steps, "adamw"),
        batch_size=4,
        seq_len=32 if name == _SMOL else 64,  # The tiny model reads bytes.
        seed=seed,
        device="cpu",
        dry_run=True,
    )
    spec, corpus = with_base_digest(plan.spec, plan.source), plan.read_corpus()
    require_base_model(spec.model)

    def measure(model: StageModel, weights: Tensor) -> float:
        return evaluate([model], [weights], validation_batch(spec, corpus), config=training_config(spec)).loss

    model = StageModel(spec.model)
    before = measure(model, model.initial_weights(seed))
    adapter = train_without_rounds(model, spec, corpus)
    after = measure(model, adapter)
    losses = [measure(model, train_in_rounds(model, spec, corpus))]

    trained = trained_tensors(spec.model, [adapter])
    default_type = choose_merged_type(spec.model, trained)
    whole = replace(spec.model, method="full", target_modules=())
    merged = flatten_tensors(whole, dict(full_model_tensors(spec.model, trained)))
    whole_model = StageModel(whole)
    for dtype in (default_type, "bfloat16"):
        losses.append(measure(whole_model, merged.to(getattr(torch, dtype)).float()))
    in_rounds, in_default, in_bfloat16 = (f"{(before - loss) / (before - after):.1%}" for loss in losses)
    return [f"{before:.3f}", f"{after:.3f}", in_rounds, f"{in_default} ({default_type})", in_bfloat16]


def compare_all(name: str, arguments: argparse.Namespace) -> Iterator[list[object]]:
    """Yield a row for each length and seed."""
    for steps, seed in product(arguments.steps, arguments.seeds):
        yield [steps, seed, *compare(name, steps, seed)]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", choices=["smol", "tiny"])
    parser.add_argument("--steps", nargs="+", type=int, default=[8, 32])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1])
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    header = ["steps", "seed", "loss before", "loss after", "in rounds", "default merge", "merge in bfloat16"]
    with tempfile.TemporaryDirectory() as folder:
        name = _SMOL if arguments.model == "smol" else pretrain_tiny(Path(folder))
        print_table(header, compare_all(name, arguments))


if __name__ == "__main__":
    main()
