"""Measure the portable class's time and memory against the native class, with SmolLM2-135M on one CPU thread."""

from __future__ import annotations

import argparse
import multiprocessing
import resource
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Final

import torch

from lab.harness.workloads import REAL_MODEL, store_weights
from sentinel_market.train.compute.classes import apply_settings
from sentinel_market.train.compute.fusion import Implementation, use_implementation
from sentinel_market.train.config.rewards import Reward
from sentinel_market.train.config.spec import ModelSection, SamplingSection
from sentinel_market.train.engine.batches import Batch, Microbatch
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.step import compute_gradient
from sentinel_market.train.models.base_model import resolve_model
from sentinel_market.utils.memory import reuse_freed_memory

_TOKENS: Final = 512
_VARIANTS: Final = ("native", "compiled", "eager")
_SAMPLING: Final = SamplingSection(group_size=4, max_tokens=12, stop_tokens=(2,), rewards=(Reward(kind="length"),))
_CONFIG: Final = TrainingConfig(steps=1, learning_rate=1e-4)


def _cpu_seconds() -> float:
    """Return the CPU time of this process and of the compilers that it has run."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def _measure(task: Callable[[], object]) -> float:
    start = _cpu_seconds()
    task()
    return _cpu_seconds() - start


def _prepare(variant: str) -> dict[str, Callable[[], object]]:
    """Return a training step and a round of sampling."""
    from transformers import AutoTokenizer

    apply_settings(threads=1)
    reuse_freed_memory()
    use_implementation(Implementation(compiled=variant == "compiled"))
    section, folder = resolve_model(ModelSection(name=REAL_MODEL))
    stage = StageModel(store_weights(replace(section, seq_len=_TOKENS)), portable=variant != "native")
    text = (Path(__file__).parents[2] / "LICENSE").read_text(encoding="utf-8")
    ids = torch.tensor([AutoTokenizer.from_pretrained(folder)(text).input_ids[: _TOKENS + 1]])
    torch.manual_seed(0)
    weights = stage.initial_weights(0) + 0.003 * torch.randn(stage.size)
    batch = Batch((Microbatch(ids[:, :-1], ids[:, 1:]),), _TOKENS)
    return {
        "step": lambda: compute_gradient(stage, weights, batch, config=_CONFIG),
        "sampling": partial(stage.sample, ids[0, :64].view(2, -1).tolist(), replace(_CONFIG, sampling=_SAMPLING), 0),
    }


def _serve(variant: str, connection: Connection) -> None:
    """Run each named task, and answer with its CPU seconds and the peak memory so far in bytes. "" ends it."""
    tasks = _prepare(variant)
    while name := connection.recv():
        connection.send((_measure(tasks[name]), 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss))


def main() -> None:
    """Run each variant in a process of its own. They take turns, because the speed of a shared machine drifts."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    repeats = parser.parse_args().repeats
    context, connections = multiprocessing.get_context("spawn"), {}
    for variant in _VARIANTS:
        connections[variant], theirs = context.Pipe()
        context.Process(target=_serve, args=(variant, theirs), daemon=True).start()

    def run(variant: str, task: str) -> tuple[float, int]:
        connections[variant].send(task)
        seconds, peak = connections[variant].recv()
        return seconds, peak

    for task in ("step", "sampling"):
        first = {variant: run(variant, task) for variant in _VARIANTS}
        turns = [{variant: run(variant, task) for variant in _VARIANTS} for _ in range(repeats)]
        for variant in _VARIANTS:
            seconds = median(turn[variant][0] for turn in turns)
            ratio = median(turn[variant][0] / turn["native"][0] for turn in turns)
            peak, native_peak = turns[-1][variant][1], turns[-1]["native"][1]
            print(
                f"{task}, {variant}: {seconds:.1f} CPU s, {ratio:.2f} of native; {peak / 1e9:.2f} GB, "
                f"{peak / native_peak:.2f} of native; the first run took {first[variant][0] - seconds:.0f} CPU s more",
                flush=True,
            )
    for connection in connections.values():
        connection.send("")


if __name__ == "__main__":
    main()
