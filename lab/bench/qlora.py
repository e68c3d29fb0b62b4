"""Compare LoRA on SmolLM2 in NF4 and in 16 bits, and use the result with `bitsandbytes` and merged."""

from __future__ import annotations

import argparse
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import snapshot_download
from peft import PeftModel
from torch import Tensor
from transformers import AutoModelForCausalLM, BitsAndBytesConfig

from lab.harness.pipeline import evaluate_loss
from lab.harness.workloads import Workload, gsm8k_workload
from sentinel_market.submitter.receipt import JobSources
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.engine.batches import load_batch
from sentinel_market.train.engine.checkpoint import Checkpoint
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.step import train_step
from sentinel_market.train.evaluation.generation import TextGenerator, load_tokenizer
from sentinel_market.train.models.base_model import resolve_model, store_weights
from sentinel_market.train.models.initialization import make_initial_weights
from sentinel_market.train.models.quantized_base import load_decoded
from sentinel_market.train.models.quantized_files import get_quantized_parameters
from sentinel_market.train.output.weights import trained_tensors, write_adapter, write_full_model

_QUESTION = "Tom has 3 boxes with 12 pencils each. How many pencils does he have?"
_ANSWER_TOKENS = 16


def measure_loss(workload: Workload, section: ModelSection, weights: Tensor) -> float:
    """Return the held-out loss in nats of an adapter on a base model."""
    return evaluate_loss([StageModel(section)], [weights], workload.held_out_batch(), config=workload.config)


def train(workload: Workload, section: ModelSection, steps: int, *, label: str) -> Tensor:
    """Train an adapter, print its held-out loss, and return its weights [N]."""
    model, config = StageModel(section), workload.config
    checkpoint = Checkpoint.initial(model, config.seed)
    started = time.process_time()
    for step in range(steps):
        batch = load_batch(workload.corpus.train, step, config)
        checkpoint, _ = train_step(model, checkpoint, batch, config=config, position=step)
    seconds = time.process_time() - started
    loss = measure_loss(workload, section, checkpoint.weights)
    print(f"{label}: held-out loss {loss:.4f} after {steps} steps, {seconds / steps:.2f} CPU s a step", flush=True)
    return checkpoint.weights


def load_in_4_bits(folder: Path, *, double: bool) -> Any:
    """Return a model that `transformers` has quantized with `bitsandbytes`."""
    config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=double)  # type: ignore[no-untyped-call]
    return AutoModelForCausalLM.from_pretrained(folder, quantization_config=config, dtype=torch.float32)


def compare_weights(section: ModelSection, network: Any, label: str) -> None:
    """Print how many decoded weights differ from those of a model of `bitsandbytes`."""
    from bitsandbytes.functional import dequantize_4bit

    num_weights = num_different = 0
    for name in get_quantized_parameters(section):
        packed = network.get_parameter(name.replace(".base_layer", ""))
        is_different = load_decoded(section, name) != dequantize_4bit(packed.data, packed.quant_state)
        num_weights += is_different.numel()
        num_different += int(is_different.sum())
    print(f"{label}: {num_different} of {num_weights:,} decoded weights differ from those of bitsandbytes", flush=True)


@torch.no_grad()
def compare_results(section: ModelSection, weights: Tensor, base: Path, *, scratch: Path) -> None:
    """Print the answers and the errors of the adapter under `bitsandbytes`, and of the merged model."""
    tokenizer = load_tokenizer(base)
    generator = TextGenerator(section, tokenizer, weights, source=JobSources(model=section.name, chat=True))
    prompt = generator.prompt(_QUESTION)
    print(f"our answer: {generator.answers([prompt], _ANSWER_TOKENS)[0]!r}", flush=True)
    model, tokens = StageModel(section), torch.tensor([prompt])
    model.load_weights(weights)
    expected = model.compute_logits(model(tokens)[0])

    trained = trained_tensors(section, [weights])
    write_adapter(scratch / "adapter", section, trained)
    write_full_model(scratch, section, trained)
    quantized = load_in_4_bits(base, double=False)
    compare_weights(section, quantized, "NF4")
    networks: dict[str, Any] = {
        "peft with bitsandbytes": PeftModel.from_pretrained(quantized, scratch / "adapter"),
        "merged": AutoModelForCausalLM.from_pretrained(scratch),
    }
    for label, network in networks.items():
        error = (network(tokens).logits[0] - expected).abs().max()
        generated = network.generate(tokens, max_new_tokens=_ANSWER_TOKENS, do_sample=False)
        answer = tokenizer.decode(generated[0, len(prompt) :], skip_special_tokens=True)
        print(f"{label}: logits within {error:.1e}, answer {answer!r}", flush=True)


def main() -> None:
    """Print one line for each run and each comparison."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("gsm8k", type=Path, help="the file train.jsonl of GSM8K")
    parser.add_argument("--steps", type=int, default=32)
    parser.add_argument("--saved-steps", type=int, default=4, help="on a checkpoint that was saved in 4 bits")
    parser.add_argument("--learning-rate", type=float, default=5e-4)
    parser.add_argument("--losses-only", action="store_true", help="stop after the two runs")
    arguments = parser.parse_args()

    workload, _ = gsm8k_workload(arguments.gsm8k, arguments.steps)
    workload = replace(workload, config=replace(workload.config, learning_rate=arguments.learning_rate))
    plain = workload.section
    nf4 = store_weights(replace(plain, quantization="nf4"))
    print(f"bytes of a layer: {nf4.frozen_layer_bytes() / plain.frozen_layer_bytes():.3f} of 16 bits", flush=True)
    weights = train(workload, nf4, arguments.steps, label="NF4")
    print(f"that adapter on the 16-bit base: held-out loss {measure_loss(workload, plain, weights):.4f}", flush=True)
    train(workload, plain, arguments.steps, label="16 bits")
    if arguments.losses_only:
        return

    base = Path(snapshot_download(plain.name, revision=plain.revision, allow_patterns=["*.json", "*.safetensors"]))
    with tempfile.TemporaryDirectory() as merged, tempfile.TemporaryDirectory() as folder:
        compare_results(nf4, weights, base, scratch=Path(merged))
        network = load_in_4_bits(base, double=True)
        network.save_pretrained(folder)
        saved = store_weights(resolve_model(ModelSection(name=folder, seq_len=plain.seq_len))[0])
    label = "saved with double quantization"
    compare_weights(saved, network, label)
    initial = make_initial_weights(saved, 0, 1, workload.config.seed)
    print(f"{label}: held-out loss {measure_loss(workload, saved, initial):.4f} before training", flush=True)
    train(workload, saved, arguments.saved_steps, label=label)


if __name__ == "__main__":
    main()
