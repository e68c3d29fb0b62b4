"""How far is the portable gradient of SmolLM2-135M from that of fp32, and does its adapter learn as well?"""

from __future__ import annotations

import argparse
import json
import tempfile
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn import functional

from lab.harness.arithmetic import coarse_rounding, rounded_products
from lab.harness.pipeline import load_batch, train_step
from lab.harness.workloads import Workload, gsm8k_workload
from sentinel_market.train.compute.classes import apply_settings
from sentinel_market.train.data.corpus import IGNORED, position_ids, token_ids
from sentinel_market.train.engine.batches import Batch, Microbatch, count_targets
from sentinel_market.train.engine.checkpoint import Checkpoint
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.step import compute_gradient
from sentinel_market.train.models.architecture import get_layers
from sentinel_market.train.output.weights import trained_tensors, write_adapter
from sentinel_market.utils.memory import reuse_freed_memory

_ADAPTER_STD: Final = 0.003
_KEY_BIAS_NORM: Final = 900


def add_key_bias(stage: StageModel) -> None:
    """Add a bias to each key head as Qwen2 has it: in the channel that rotates most slowly."""
    for layer in get_layers(stage.transformer):
        attention: Any = layer.self_attn
        bias = torch.zeros(attention.k_proj.out_features)
        bias[attention.head_dim - 1 :: attention.head_dim] = _KEY_BIAS_NORM
        attention.k_proj.register_forward_hook(lambda _module, _inputs, keys, bias=bias: keys + bias)


def make_pair(prompt: list[int], chosen: list[int], rejected: list[int]) -> Microbatch:
    """Return one row with a preference pair."""
    tokens = torch.tensor([prompt + chosen[:-1] + prompt + rejected[:-1]])
    tokens[0, len(prompt) + len(chosen) - 1].bitwise_not_()
    unlearned = [IGNORED] * (len(prompt) - 1)
    return Microbatch(tokens, torch.tensor([unlearned + chosen + unlearned + rejected]))


def compare_gradients(workload: Workload, folder: Path, gsm8k: Path) -> None:
    """Print the error of the portable gradient, and that of bf16 products, for each case."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(folder)
    rows = [json.loads(line) for line in gsm8k.read_text(encoding="utf-8").splitlines()[:30]]
    text = torch.tensor([tokenizer("\n\n".join(f"{row['question']}\n{row['answer']}" for row in rows)).input_ids])
    pair = make_pair(
        *(tokenizer(part).input_ids for part in (rows[0]["question"], rows[0]["answer"], rows[1]["answer"]))
    )
    cases: dict[str, tuple[Microbatch, Any]] = {
        "512 tokens": (Microbatch(text[:, :512], text[:, 1:513]), "sft"),
        "2,048 tokens": (Microbatch(text[:, :2048], text[:, 1:2049]), "sft"),
        "DPO": (pair, "dpo"),
        "key bias": (Microbatch(text[:, :512], text[:, 1:513]), "sft"),
    }
    for name, (microbatch, objective) in cases.items():
        native, portable = StageModel(workload.section), StageModel(workload.section, portable=True)
        if name == "key bias":
            add_key_bias(native)
            add_key_bias(portable)
        torch.manual_seed(0)
        weights = native.initial_weights(0) + _ADAPTER_STD * torch.randn(native.size)
        batch = Batch((microbatch,), count_targets(microbatch.targets, objective))
        config = replace(
            workload.config, objective=objective, objective_args={"beta": 0.1} if objective == "dpo" else {}
        )
        expected = compute_gradient(native, weights, batch, config=config)[1].double()
        gradients = {"portable": compute_gradient(portable, weights, batch, config=config)[1].double()}
        if microbatch.tokens.numel() <= 512:  # The reference keeps all scores.
            with rounded_products(torch.bfloat16):
                gradients["bf16 products"] = compute_gradient(native, weights, batch, config=config)[1].double()
        for label, gradient in gradients.items():
            cosine = functional.cosine_similarity(gradient, expected, dim=0)
            error = (gradient - expected).norm() / expected.norm()
            print(f"{name}, {label}: cosine {cosine:.4f}, error {error:.3f}", flush=True)


@torch.no_grad()
def evaluate_with_peft(workload: Workload, folder: Path, weights: Tensor) -> float:
    """Return the held-out loss in nats of an adapter that plain `peft` has loaded in fp32."""
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    with tempfile.TemporaryDirectory() as scratch:
        write_adapter(Path(scratch, "adapter"), workload.section, trained_tensors(workload.section, [weights]))
        base = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        model = PeftModel.from_pretrained(base, Path(scratch, "adapter")).eval()
    losses = []
    for microbatch in workload.held_out_batch().microbatches:
        tokens, has_loss = microbatch.tokens, microbatch.targets != IGNORED
        logits = model(token_ids(tokens), position_ids=position_ids(tokens < 0), use_cache=False).logits
        losses.append(functional.cross_entropy(logits[has_loss], microbatch.targets[has_loss], reduction="none"))
    return float(torch.cat(losses).mean())


def compare_training(workload: Workload, folder: Path, arithmetics: list[str]) -> None:
    """Train an adapter in each arithmetic, and print its held-out loss."""
    config = workload.config
    for name in arithmetics:
        stage = StageModel(workload.section, portable=name in ("portable", "coarse"))
        checkpoint = Checkpoint.initial(stage, config.seed)
        with coarse_rounding(workload.section.dim) if name == "coarse" else nullcontext():
            for step in range(0 if name == "untrained" else config.steps):
                batch = load_batch(workload.corpus.train, step, config)
                checkpoint, _ = train_step(stage, checkpoint, batch, config=config, position=step)
        print(f"{name}: held-out loss {evaluate_with_peft(workload, folder, checkpoint.weights):.4f}", flush=True)


def main() -> None:
    """Print one line for each comparison."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("gsm8k", type=Path, help="the file train.jsonl of GSM8K")
    parser.add_argument(
        "--train",
        nargs="+",
        choices=("untrained", "fp32", "portable", "coarse"),
        help="train in these arithmetics, in place of comparing gradients; coarse rounds as at a width of 4,096",
    )
    parser.add_argument("--steps", type=int, default=32)
    arguments = parser.parse_args()
    apply_settings(threads=1)
    reuse_freed_memory()
    workload, folder = gsm8k_workload(arguments.gsm8k, arguments.steps)
    if arguments.train:
        compare_training(replace(workload, config=replace(workload.config, batch_size=1)), folder, arguments.train)
    else:
        compare_gradients(workload, folder, arguments.gsm8k)


if __name__ == "__main__":
    main()
