"""Measure the CPU time of sampling with SmolLM2-135M, against the forced pass of an audit and an earlier decoder."""

from __future__ import annotations

import argparse
import os
import pickle
import subprocess
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from multiprocessing import Pipe
from typing import Any, Final

import torch
from torch import Tensor

from lab.harness.tables import print_table
from sentinel_market.engine.compute.classes import apply_settings
from sentinel_market.engine.compute.fusion import Implementation, use_implementation
from sentinel_market.engine.config.spec import ModelSection, SamplingSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.layers.sampling import sample_tokens
from sentinel_market.engine.models.base_model import resolve_model
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.values.completions import Completions
from sentinel_market.train.data.tokenization.encoder import prompt_tokens
from sentinel_market.train.data.tokenizer import load_tokenizer
from sentinel_market.utils.memory import reuse_freed_memory
from testbed.workloads import store_weights

_MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
_PROMPTS: Final = ("Tell a long story about a lighthouse.", "What is 7 + 5?", "Why is the sky blue?", "Name a fruit.")


def load_earlier_sampler(commit: str) -> Any:
    """Return `sample_tokens` of a commit in which one file held the whole decoder."""
    source = subprocess.check_output(["git", "show", f"{commit}:sentinel_market/engine/layers/sampling.py"])
    namespace: dict[str, Any] = {}
    exec(source, namespace)
    return namespace["sample_tokens"]


def _time(task: Callable[[], tuple[Tensor, Tensor]]) -> tuple[float, Completions]:
    start = time.process_time()
    completions = Completions(*task(), scores=torch.zeros(0))
    return time.process_time() - start, completions


def _time_together(tasks: list[Callable[[], tuple[Tensor, Tensor]]]) -> list[tuple[float, Completions]]:
    """Run tasks at the same time on one core, so that a change in the machine's speed affects all alike."""
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    pipes = []
    for task in tasks:
        reader, writer = Pipe(duplex=False)
        if os.fork() == 0:
            writer.send_bytes(pickle.dumps(_time(task)))
            os._exit(0)
        writer.close()
        pipes.append(reader)
    return [reader.recv() for reader in pipes]


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--portable", action="store_true", help="use the portable class, and time its forced pass")
    parser.add_argument("--compiled", action="store_true", help="compile the portable kernels, which takes minutes")
    parser.add_argument("--before", metavar="COMMIT", help="also time the decoder of this commit")
    parser.add_argument("--prompts", type=int, choices=range(1, 5), default=1, help="each has 8 completions")
    parser.add_argument("--max-tokens", type=int, default=128)
    parser.add_argument("--repeats", type=int, default=1)
    arguments = parser.parse_args()
    apply_settings(threads=1)
    reuse_freed_memory()
    use_implementation(Implementation(compiled=arguments.compiled))
    section, folder = resolve_model(ModelSection(name=_MODEL))
    model = StageModel(store_weights(replace(section, seq_len=256)), portable=arguments.portable)
    model.load_weights(model.initial_weights(0))
    prompts = [prompt_tokens(load_tokenizer(folder), text, True) for text in _PROMPTS[: arguments.prompts]]
    sampling = SamplingSection(max_tokens=arguments.max_tokens, stop_tokens=(2,), rewards=())
    config = TrainingConfig(steps=1, learning_rate=1e-4, microbatch_size=2, sampling=sampling)
    model.sample(prompts, replace(config, sampling=replace(sampling, max_tokens=2)), 0)  # This warms up.

    rows = []
    for index in range(arguments.repeats):
        samplers = [sample_tokens, load_earlier_sampler(arguments.before)] if arguments.before else [sample_tokens]
        results = _time_together([partial(sampler, model, prompts, config, index) for sampler in samplers])
        seconds, sampled = results[0]
        others = {}
        if arguments.before:
            others["earlier decoder"] = results[1]
        if arguments.portable:
            others["forced pass"] = _time(partial(model.sample, prompts, config, index, sampled))
        for name, (other_seconds, other) in others.items():
            is_equal = other.tokens.equal(sampled.tokens) and other.probabilities.equal(sampled.probabilities)
            rows.append((name, f"{int(other.lengths().sum()):,}", f"{other_seconds / seconds:.2f}", str(is_equal)))
    print_table(("against sampling", "tokens", "CPU time", "same bits"), rows)


if __name__ == "__main__":
    main()
