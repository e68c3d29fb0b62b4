"""Measure the margin of the row check: the share of the gradient's distinct rows that honest runs and attacks keep.

Two replicas pretrain a Llama of one layer, and the rows are counted after each round. No merge is refused for its rows,
so the check cannot help the honest runs. The attacks then change the final weights. A share under 0.9 fails.
Dead columns keep all rows, and only the noise of the outer step undoes them.
"""

import argparse
import time
from typing import Any, Final

import torch
from torch import Tensor

from lab.attacks.weights import CHEAP_WEIGHTS, make_cheap
from sentinel_market.engine.config.training import TrainingConfig, training_config
from sentinel_market.engine.corpus.sequences import Sequences
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.row_check import measure_gradient_rows
from testbed.corpus import python_sources, small_llama
from testbed.models import load_test_model, make_job_spec
from testbed.rounds import train_round

REPLICAS: Final = 2
RECIPES: Final[dict[str, dict[str, Any]]] = {
    "adamw": {"local_steps": 25, "optimizer": "adamw"},
    "muon": {"local_steps": 25, "optimizer": "muon"},
    "muon-bf16": {"local_steps": 25, "optimizer": "muon", "precision": "bf16"},
}


def describe_attacks(
    model: StageModel, weights: Tensor, rows: Sequences, *, config: TrainingConfig, start_rows: int
) -> str:
    """Return the share of `start_rows` that each attack on these weights leaves."""
    shares = []
    for kind in CHEAP_WEIGHTS:
        num_rows = measure_gradient_rows([model], [make_cheap(model, weights, kind)], rows, config=config)
        shares.append(f"{kind} {num_rows / start_rows:.3f}")
    return ", ".join(shares)


def measure_run(recipe: str, *, steps: int, learning_rate: float, portable: bool) -> None:
    """Train honestly, and print the lowest share of any round, and the shares of the attacks."""
    section = small_llama(dim=32, num_layers=1, num_heads=4, num_kv_heads=4, ffn_dim=256, seq_len=32)
    settings: dict[str, Any] = {"batch_size": 2, "microbatch_size": 2, "weight_decay": 0.1} | RECIPES[recipe]
    spec = make_job_spec(section, replicas=REPLICAS, steps=steps, learning_rate=learning_rate, **settings)
    config = training_config(spec)
    corpus = python_sources().corpus(section.seq_len)
    model = StageModel(section, precision=config.precision, portable=portable)
    state = Checkpoint.initial(model, spec.seed)
    counts = [measure_gradient_rows([model], [state.weights], corpus.train, config=config)]
    common_rows = None if portable else corpus.train  # There the loss check would take most of the time.
    losses = []
    for cursor in range(0, steps // REPLICAS, config.local_steps):
        batches = [train_batch(spec, corpus, replica, cursor) for replica in range(REPLICAS)]
        position = cursor * REPLICAS
        trained = train_round([model], [state], batches, config=config, position=position, common_rows=common_rows)
        [state] = trained.checkpoints
        loss = trained.updates[0].loss
        assert loss is not None
        losses.append(loss)
        counts.append(measure_gradient_rows([model], [state.weights], corpus.train, config=config))
    attacks = describe_attacks(model, state.weights, corpus.train, config=config, start_rows=counts[0])
    honest = min(counts) / counts[0]
    print(f"{recipe}: loss {losses[0]:.2f} to {losses[-1]:.2f}, honest {honest:.3f}, {attacks}", flush=True)


def measure_pretrained(name: str) -> None:
    """Print how many of a published Llama's rows are distinct after its own pretraining, and after the attacks."""
    from transformers import AutoTokenizer

    model = StageModel(load_test_model(name, method="full", seq_len=128))
    text = python_sources().train[:4000].tobytes().decode(errors="ignore")
    tokenizer: Any = AutoTokenizer.from_pretrained(name)
    tokens = torch.tensor([tokenizer.encode(text)[:129]], dtype=torch.int32)
    rows = Sequences(tokens[:, :-1], tokens[:, 1:])
    config = training_config(make_job_spec(model.section))
    weights = model.initial_weights(0)
    start = time.process_time()
    num_rows = measure_gradient_rows([model], [weights], rows, config=config)
    seconds = time.process_time() - start
    total = sum(spec.shape[0] for spec in model.specs if spec.is_dense_matrix)
    print(f"{name}: {num_rows:,} of {total:,} rows are distinct, in {seconds:.1f} CPU seconds", flush=True)
    print(describe_attacks(model, weights, rows, config=config, start_rows=num_rows))


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--recipes", nargs="*", choices=RECIPES, default=list(RECIPES))
    parser.add_argument("--steps", type=int, default=2000, help="the steps of both replicas together")
    parser.add_argument("--learning-rate", type=float, default=0.01)
    parser.add_argument("--portable", action="store_true", help="train in the portable class")
    parser.add_argument("--model", help="also count the rows of this pretrained Llama")
    args = parser.parse_args()
    torch.set_num_threads(1)
    for recipe in args.recipes:
        measure_run(recipe, steps=args.steps, learning_rate=args.learning_rate, portable=args.portable)
    if args.model:
        measure_pretrained(args.model)


if __name__ == "__main__":
    main()
