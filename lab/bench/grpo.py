"""Does GRPO learn on a network that audits every step? How fast is its sampling, and is its gradient that of TRL?

The job is that of `examples/arithmetic`, at a constant learning rate. Every process has one thread, and all times are
CPU seconds.
"""

from __future__ import annotations

import argparse
import math
import os
import statistics
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import Final

import torch

from lab.bench.grpo_loss import compare_with_trl
from lab.bench.peft_loop import lora_config
from lab.bench.programs import cpu_seconds
from lab.harness.network import LabNetwork
from lab.harness.workloads import REAL_MODEL
from sentinel_market.submitter import Client, Options
from sentinel_market.train.config.spec import ModelSection, TrainSpec
from sentinel_market.train.data.corpus import Corpus
from sentinel_market.train.engine.completions import PADDING, pad_rows
from sentinel_market.train.engine.inputs import read_corpus, train_batch, training_config
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.models.base_model import require_base_model, resolve_model
from sentinel_market.train.planning.prepare import with_base_digest
from sentinel_market.train.tune import plan_run
from sentinel_market.utils.memory import reuse_freed_memory
from sentinel_market.utils.settings import load_settings

DATA: Final = Path(__file__).parents[2] / "examples" / "arithmetic"
OPTIONS: Final = Options(
    objective="grpo",
    rewards=("number", "length"),
    max_tokens=10,
    batch_size=16,
    learning_rate=5e-4,
    min_learning_rate=5e-4,
    warmup_steps=0,
    held_out=str(DATA / "held_out.jsonl"),
)


def run_job(model: str, folder: Path, steps: int) -> None:
    """Train with a worker and a verifier in two rounds, and print the rewards."""
    half = math.ceil(steps / 2)
    options = replace(OPTIONS, steps=steps, audit="all", round_steps=half, eval_steps=half, step_seconds=300)
    with LabNetwork(folder) as network, Client(settings=network.submitter_settings) as client:
        network.start_verifiers()
        network.start_worker("worker-1")
        network.wait_until_listed()
        quote = client.quote(model, str(DATA / "train.jsonl"), options)
        number = client.post(quote)
        shown = set()
        for progress in client.follow(number):
            rewards = [("held-out reward", point.steps, point.reward) for point in progress.held_out]
            for name, step, reward in [*rewards, ("reward", progress.step, progress.reward)]:
                if reward is not None and (name, step) not in shown:
                    shown.add((name, step))
                    print(f"step {step}: {name} {reward:.3f}", flush=True)
        audits = sum(len(vote.audited) for vote in client.history(number).votes)
        print(f"{progress.recorded} recorded steps, {audits} audits, notes: {progress.notes}")
        print("CPU seconds:", {name: round(seconds) for name, seconds in cpu_seconds(network.pids()).items()})


def compare_speed(spec: TrainSpec, corpus: Corpus, folder: Path, *, batches: int) -> None:
    """Sample the job's first batches with our sampler and with `generate` on an fp32 model with the same adapters."""
    from peft import get_peft_model
    from transformers import AutoModelForCausalLM

    config, model = training_config(spec), StageModel(spec.model)
    model.load_weights(model.initial_weights(0))
    reference = get_peft_model(AutoModelForCausalLM.from_pretrained(folder, dtype="float32"), lora_config(spec.model))
    sampling = config.sampling
    assert sampling is not None

    def sample(prompts: list[list[int]], index: int) -> int:
        return int((model.sample(prompts, config, index)[0] != PADDING).sum())

    def generate(prompts: list[list[int]], index: int) -> int:
        torch.manual_seed(index)
        tokens = pad_rows([prompt[::-1] for prompt in prompts]).flip(1).long()
        sampled = reference.eval().generate(
            tokens.clamp(min=0),
            attention_mask=(tokens != PADDING).long(),
            do_sample=True,
            top_k=0,
            temperature=sampling.temperature,
            num_return_sequences=sampling.group_size,
            max_new_tokens=sampling.max_tokens,
            eos_token_id=list(sampling.stop_tokens),
            pad_token_id=sampling.stop_tokens[0],
        )
        is_stop = torch.isin(sampled[:, tokens.shape[1] :], torch.tensor(sampling.stop_tokens)).long()
        return int((is_stop.cumsum(dim=1) == is_stop).sum())

    rates: dict[str, list[float]] = {"sample": [], "generate": []}
    for index in range(batches):
        prompts = train_batch(spec, corpus, 0, index).prompts
        assert prompts is not None
        for function in (sample, generate):
            start = time.process_time()
            num_tokens = function(prompts.rows(), index)
            rates[function.__name__].append(num_tokens / (time.process_time() - start))
    ours, theirs = map(statistics.median, rates.values())
    print(
        f"up to {sampling.max_tokens} tokens: {ours:.1f} tokens a second, and {theirs:.1f} with generate: "
        f"{ours / theirs:.2f} times",
        flush=True,
    )


def compare(name: str, home: Path) -> None:
    """Print the comparisons with `transformers` and with TRL, which need no network."""
    settings = replace(load_settings(), home=home)
    plans = [
        plan_run(name, str(DATA / "train.jsonl"), replace(OPTIONS, steps=4, max_tokens=size), settings)
        for size in (10, 48)
    ]
    _, folder = resolve_model(ModelSection(name=name))
    jobs = [(with_base_digest(plan.spec, plan.source), read_corpus(plan.spec, plan.data)) for plan in plans]
    require_base_model(jobs[0][0].model)
    print(compare_with_trl(*jobs[0], folder), flush=True)
    compare_speed(*jobs[0], folder, batches=3)
    compare_speed(*jobs[1], folder, batches=1)


def main() -> None:
    """Run one part of the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=("job", "compare"), help="the live job, or the comparisons")
    parser.add_argument("--model", default=REAL_MODEL)
    parser.add_argument("--steps", type=int, default=14)
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    torch.set_num_threads(1)
    reuse_freed_memory()
    with tempfile.TemporaryDirectory() as folder:
        if arguments.part == "job":
            run_job(arguments.model, Path(folder), arguments.steps)
        else:
            compare(arguments.model, Path(folder))


if __name__ == "__main__":
    main()
