"""Audit honest DPO steps that were computed with other arithmetic, or on simulated GPUs in 16 bits."""

from __future__ import annotations

import argparse
import random
from dataclasses import replace

import torch

from lab.bench.honest_audits import summarize
from lab.harness.arithmetic import ARITHMETICS, SIMULATED_GPUS, other_arithmetic, simulated_gpu
from lab.harness.pipeline import apply_claims, build_stages, compute_claims
from lab.harness.workloads import REAL_MODEL, Workload, cosine_schedule, tiny_base
from sentinel_market.config.job import ModelSection
from sentinel_market.data.byte_tokenizer import byte_tokenizer
from sentinel_market.data.corpus import Corpus, Sequences
from sentinel_market.data.prepare import prepare
from sentinel_market.models.base_model import resolve_model, store_weights
from sentinel_market.result.generation import load_tokenizer
from sentinel_market.training.batches import load_batch
from sentinel_market.training.checkpoint import Checkpoint
from sentinel_market.training.config import TrainingConfig
from sentinel_market.verification.audit import AuditResult, audit_claim, measure_rounding

_SEQ_LEN = 256


def make_workload(name: str, steps: int) -> Workload:
    """Return pairs of a right and a wrong sum, for the real model or for a tiny one of a family."""
    generator = random.Random(0)
    rows = []
    for _ in range(400):
        first, second, error = (generator.randint(1, 99) for _ in range(3))
        chosen, rejected = (f"{first} and {second} are {first + second + offset}." for offset in (0, error))
        rows.append({"prompt": f"Add {first} and {second}.", "chosen": chosen, "rejected": rejected})
    config = TrainingConfig(optimizer=cosine_schedule(0.003, steps), batch_size=4, microbatch_size=2, objective="dpo")
    if name == REAL_MODEL:
        section, folder = resolve_model(ModelSection(name=name, seq_len=_SEQ_LEN))
        corpus = prepare(rows, load_tokenizer(folder), max_seq_len=_SEQ_LEN, pairs=True).corpus
        config = replace(config, optimizer=cosine_schedule(1e-4, steps), batch_size=1)
        return Workload(store_weights(section), corpus, config)
    corpus = prepare(rows, byte_tokenizer(), max_seq_len=_SEQ_LEN, pairs=True).corpus
    parts = (_with_bytes_only(part) for part in (corpus.train, corpus.validation))
    return Workload(replace(tiny_base(name, "lora"), seq_len=_SEQ_LEN), Corpus(*parts), config)


def _with_bytes_only(part: Sequences) -> Sequences:
    """A tiny base has 256 tokens. So all special tokens become the last byte, and keep their marks."""
    # The first token of a document is stored as ~id, so ~255 is the lowest valid value.
    return Sequences(part.tokens.clamp(~255, 255), part.targets.clamp(max=255))


def audit_honest_run(workload: Workload, label: str) -> None:
    """Train with the machines in turn, audit every step, and print one line."""
    config = workload.config
    stages = build_stages(workload.section, 1)
    checkpoints = [Checkpoint.initial(stages[0], config.seed)]
    results: list[AuditResult] = []
    roundings = []
    for step in range(config.optimizer.total_steps):
        batch = load_batch(workload.corpus.train, step, config)
        if config.precision == "fp32":
            machine = other_arithmetic(ARITHMETICS[step % len(ARITHMETICS)])
        else:
            machine = simulated_gpu(SIMULATED_GPUS[step % len(SIMULATED_GPUS)], stages, config.precision)
            roundings.append(measure_rounding(stages[0], checkpoints[0].weights, batch, config))
        with machine:
            claims = compute_claims(stages, checkpoints, batch, config=config)
        results.append(audit_claim(stages[0], claims[0], config))
        checkpoints = apply_claims(stages, checkpoints, claims, config=config)
    rounding = f"; the median block is {min(roundings):.1%} to {max(roundings):.1%} off" if roundings else ""
    print(f"{label}, {config.precision}: {summarize(results)}{rounding}", flush=True)


def main() -> None:
    """Run tiny models of three families, or SmolLM2."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--real", action="store_true", help="measure SmolLM2, and not tiny models")
    parser.add_argument("--steps", type=int, default=24)
    parser.add_argument("--precision", nargs="+", choices=("fp32", "fp16", "bf16"), default=["fp32", "fp16", "bf16"])
    arguments = parser.parse_args()
    torch.set_num_threads(1)

    for name in [REAL_MODEL] if arguments.real else ["llama", "qwen3", "gpt2"]:
        workload = make_workload(name, arguments.steps)
        for precision in arguments.precision:
            audit_honest_run(replace(workload, config=replace(workload.config, precision=precision)), name)


if __name__ == "__main__":
    main()
