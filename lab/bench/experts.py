"""Compare a swarm's mixture of experts with a dense model that has as many active parameters.

Both read Python source code from random weights, in the rounds of `lab.bench.learning`. An expert's load is the
number of validation tokens that it gets, divided by the mean of its layer. It is measured in `transformers`, on the
exported model. The coefficient 0 switches the load-balancing loss off.
"""

import argparse
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor
from transformers import AutoModelForCausalLM

from lab.bench.learning import Trial, make_spec, train
from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import Corpus, token_ids
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.step import evaluate
from sentinel_market.engine.values.batches import make_batch
from sentinel_market.train.output.weights import trained_tensors, write_full_model
from testbed.corpus import python_sources

_SEQ_LEN: Final = 32
_VALIDATION_ROWS: Final = 1024
_NUM_EXPERTS: Final = 8
_NUM_ACTIVE: Final = 2
_EXPERT_WIDTH: Final = 48
_DENSE: Final = {
    "model_type": "qwen3",
    "vocab_size": 256,
    "hidden_size": 48,
    "intermediate_size": _NUM_ACTIVE * _EXPERT_WIDTH + 3,  # Three more neurons make up for the router's weights.
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 24,
}
_MIXTURE: Final = _DENSE | {
    "model_type": "qwen3_moe",
    "num_experts": _NUM_EXPERTS,
    "num_experts_per_tok": _NUM_ACTIVE,
    "moe_intermediate_size": _EXPERT_WIDTH,
    "norm_topk_prob": True,
}


def describe_load(model: ModelSection, weights: Tensor, tokens: Tensor) -> str:
    """Return the lowest and the highest load among the experts of all layers."""
    with tempfile.TemporaryDirectory() as folder, torch.no_grad():
        write_full_model(Path(folder), model, trained_tensors(model, [weights]))
        output = AutoModelForCausalLM.from_pretrained(folder)(tokens, output_router_logits=True)
    loads = []
    for logits in output.router_logits:
        counts = logits.topk(_NUM_ACTIVE).indices.flatten().bincount(minlength=_NUM_EXPERTS).float()
        loads += (counts / counts.mean()).tolist()
    return f"{min(loads):.2f} to {max(loads):.2f}"


def measure(trial: Trial, settings: dict[str, Any], corpus: Corpus) -> list[object]:
    """Train the model with this `config.json`, and return its cells of the table."""
    model = with_architecture(ModelSection(name="experts", method="full", seq_len=_SEQ_LEN), settings)
    spec = replace(make_spec(trial), model=model)
    stage = StageModel(model)
    run = train(stage, spec, corpus, paces=[1.0] * trial.replicas)

    stride = len(corpus.validation) // _VALIDATION_ROWS
    rows = [index * stride for index in range(_VALIDATION_ROWS)]
    validation = make_batch(corpus.validation, rows, microbatch_size=len(rows))
    loss = evaluate([stage], [run.weights], validation, config=training_config(spec)).loss
    num_total = sum(parameter.size for parameter in stage.specs)
    num_idle = model.num_layers * (model.layer_weights - model.layer_active_weights)
    load = describe_load(model, run.weights, token_ids(validation.microbatches[0].tokens)) if num_idle else ""
    return [num_total, num_total - num_idle, f"{loss:.3f}", load, f"{run.num_left_out} of {run.num_updates}"]


def compare_models(arguments: argparse.Namespace) -> Iterator[list[object]]:
    """Yield a row for each seed and model."""
    corpus = python_sources(8_000_000).corpus(_SEQ_LEN)
    models = {"dense": _DENSE}
    for coefficient in arguments.coefficients:
        models[f"mixture, coefficient {coefficient:g}"] = _MIXTURE | {"router_aux_loss_coef": coefficient}
    for seed in arguments.seeds:
        trial = Trial(
            recipe="muon", replicas=2, batch_size=32, local_steps=16, rounds=arguments.rounds, rate=0.012, seed=seed
        )
        for name, settings in models.items():
            yield [name, seed, trial.num_tokens, *measure(trial, settings, corpus)]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--coefficients", nargs="+", type=float, default=[0.0, 0.001, 0.01])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1])
    parser.add_argument("--rounds", type=int, default=10)
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    header = ["model", "seed", "tokens", "parameters", "active", "validation loss", "load", "updates left out"]
    print_table(header, compare_models(arguments))


if __name__ == "__main__":
    main()
