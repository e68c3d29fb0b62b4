"""Compare our initial weights with those of `transformers`, by the validation loss before and after a short run."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path
from statistics import fmean
from typing import Any, Final

import click
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.base_model import resolve_model
from sentinel_market.engine.models.initialization import make_initial_weights
from sentinel_market.train.output.weights import trained_tensors
from testbed.corpus import standard_library

_SIZES: Final = {
    "vocab_size": 256,
    "hidden_size": 64,
    "intermediate_size": 192,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 32,
}


def build(config: dict[str, Any], seed: int, *, ours: bool) -> Any:
    """Return a model of `transformers`, with its own initial weights or with ours."""
    torch.manual_seed(seed)
    network = AutoModelForCausalLM.from_config(AutoConfig.for_model(**config))  # type: ignore[no-untyped-call]
    if ours:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "config.json").write_text(json.dumps(config))
            model, _ = resolve_model(ModelSection(name=folder, method="full"))
        for name, weight in trained_tensors(model, [make_initial_weights(model, 0, 1, seed)]).items():
            network.get_parameter(name).data.copy_(weight)
    return network


def train(network: Any, steps: int, seed: int) -> tuple[float, float]:
    """Train on bytes with AdamW, and return the validation loss before and after, in nats."""
    corpus = standard_library().corpus(64)
    validation = corpus.validation.tokens[:64].long()
    before = network(validation, labels=validation).loss.item()
    optimizer = torch.optim.AdamW(network.parameters(), 0.003, betas=(0.9, 0.95), weight_decay=0.1, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, (step + 1) / 20, 5 - 5 * step / steps))
    for rows in torch.randint(len(corpus.train), (steps, 8), generator=torch.Generator().manual_seed(seed)):
        tokens = corpus.train.tokens[rows].long()
        network(tokens, labels=tokens).loss.backward()
        torch.nn.utils.clip_grad_norm_(network.parameters(), 1)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    return before, network(validation, labels=validation).loss.item()


@click.command()
@click.option("--steps", default=200)
@click.option("--seeds", default=2)
def main(steps: int, seeds: int) -> None:
    """Print the mean losses of a tied Gemma and an untied Llama."""
    torch.set_num_threads(1)
    for family, is_tied in (("gemma", True), ("llama", False)):
        config = {**_SIZES, "model_type": family, "tie_word_embeddings": is_tied}
        for name in ("transformers", "ours"):
            losses = [train(build(config, seed, ours=name == "ours"), steps, seed) for seed in range(seeds)]
            before, after = map(fmean, zip(*losses, strict=True))
            click.echo(f"{family:6} {name:13} {before:.2f} before, {after:.2f} after")


if __name__ == "__main__":
    main()
