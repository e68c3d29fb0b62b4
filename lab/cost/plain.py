"""Speed and memory of the market against the same loop in one plain process (``sentinel-lab bench plain``).

LoRA in one stage, three workers, four verifiers, the default verification. The plain loop has ``transformers``,
``peft``, torch's AdamW and all cores. The two take turns step by step, on the same microbatches. Linux only.

Speed needs an idle machine. On a busy one the plain loop's threads wait for each other for minutes; there,
OMP_NUM_THREADS=1 still gives the figures of memory.
"""

from __future__ import annotations

import multiprocessing
import os
import re
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import torch

from lab.bench.uncut import uncut_model
from lab.cost.job import bench_corpus, bench_job
from sentinel_market.data.batches import Batches
from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.models.init import init_flat
from sentinel_market.models.jobs import mapped_bytes, optimizer_config, seat_bytes, worker_bytes

MOST_STEPS = 40
SAMPLE_SECONDS = 0.05
LEAST_SPEED, MOST_VERIFIER_GB, MOST_WORKER = 0.85, 0.6, 1.3


@dataclass(frozen=True)
class Comparison:
    """``market``, ``plain``: seconds of each step after the first. ``peaks``: by process, the most bytes of memory that
    no file backs. The libraries are in it, and a mapped base is not. ``shared``: how much of that the market's
    processes have in common, because they were forked after their imports."""

    spec: JobSpec
    market: dict[int, float]
    plain: dict[int, float]
    peaks: dict[str, int]
    shared: int

    def speed(self, seconds: list[float]) -> float:
        """Tokens a second."""
        return len(seconds) * self.spec.step_tokens / sum(seconds)

    def lines(self) -> Iterator[str]:
        """The figures with their limits."""
        warmup, base = self.spec.verification.warmup_steps, mapped_bytes(self.spec)
        for name, steps in (("in", range(warmup)), ("after", range(warmup, MOST_STEPS))):
            market, plain = ([one[step] for step in steps if step in one] for one in (self.market, self.plain))
            if not market:
                yield f"{name} warm-up: not measured; give more --seconds"
                continue
            ours, theirs = self.speed(market), self.speed(plain)
            yield (
                f"{name} warm-up ({len(market)} steps): {ours:.0f} tokens/s, plain {theirs:.0f}: "
                f"{ours / theirs:.2f} (wanted: {LEAST_SPEED} or more)"
            )
        seat, worker = (max(v for name, v in self.peaks.items() if name.startswith(one)) for one in ("seat", "worker"))
        yield f"verifier, private: {(seat - self.shared) / 1e9:.2f} GB (wanted: {MOST_VERIFIER_GB} or less)"
        yield f"verifier with its own copy of the libraries: {seat / 1e9:.2f} GB"
        times = (worker + base) / self.peaks["plain"]
        yield f"worker with base and libraries: {times:.2f} x plain (wanted: {MOST_WORKER} or less)"
        quoted = {
            "base": base,
            "quoted verifier": seat_bytes(self.spec)[0],
            "quoted worker": worker_bytes(self.spec)[0],
        }
        yield from (f"  {name}: {size / 1e9:.2f} GB" for name, size in (self.peaks | quoted).items())


def compare(
    model: ModelSection, microbatches: int, size: int, seconds: float, say: Callable[[str], None]
) -> Comparison:
    """``size``: sequences a microbatch. After two steps, none begins later than ``seconds`` from now. Raises Fatal."""
    # Not at the top: the plain process imports this module, and must not be charged for the market's libraries.
    from lab.cost.live import Mesh
    from sentinel_market.check.policy import check_policy

    until = time.monotonic() + seconds
    spec = bench_job(model, MOST_STEPS + 1, training__microbatches=microbatches, training__microbatch_size=size)
    market, plain = {}, {}
    with (
        tempfile.TemporaryDirectory(prefix="sentinel-cost-") as home,
        Mesh(spec, check_policy(spec), "default", Path(home) / "mesh") as mesh,
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as loop,
        _peaks({**mesh.pids, "plain": loop.submit(os.getpid).result()}) as peaks,
    ):
        first = loop.submit(_plain_step, spec, 0)
        mesh.turn()
        first.result()
        for step in range(1, MOST_STEPS):
            turn = mesh.turn()
            assert turn is not None, "only the first step has no figures"
            market[step] = turn.wall
            if step % 4 == 1 or step >= spec.verification.warmup_steps:  # most of the time is for the later steps
                plain[step] = loop.submit(_plain_step, spec, step).result()
            looks = ", ".join(f"{count} {name}" for name, count in turn.looks.items() if count)
            say(f"step {step}: {turn.wall:.1f} s; CPU {turn.cpu:.1f} s, {turn.compute:.1f} s of it training; {looks}")
            if time.monotonic() > until:
                break
        shared = min(_memory(pid, "smaps_rollup", "Shared_Dirty") for pid in mesh.pids.values())
    return Comparison(spec, market, plain, peaks, shared)


@cache
def _plain_loop(spec: JobSpec) -> tuple[Any, torch.optim.AdamW, Batches]:
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS") or len(os.sched_getaffinity(0))))
    whole, trained = uncut_model(spec.model, [init_flat(spec.model, 0, 1, spec.seed)])
    adam = optimizer_config(spec)
    optimizer = torch.optim.AdamW(
        trained.values(), adam.learning_rate, (adam.beta1, adam.beta2), adam.eps, adam.weight_decay
    )
    return whole, optimizer, Batches(spec, bench_corpus(spec.model))


def _plain_step(spec: JobSpec, step: int) -> float:
    whole, optimizer, batches = _plain_loop(spec)
    began = time.monotonic()
    for microbatch in range(spec.training.microbatches):
        tokens, targets = batches.batch(step, microbatch)
        loss = whole(input_ids=tokens, labels=targets, shift_labels=targets, use_cache=False).loss
        (loss / spec.training.microbatches).backward()
    optimizer.step()
    optimizer.zero_grad()
    return time.monotonic() - began


def _memory(pid: int, file: str, name: str) -> int:
    return int(re.findall(rf"{name}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text())[0]) << 10


@contextmanager
def _peaks(pids: Mapping[str, int]) -> Iterator[dict[str, int]]:
    peaks, over = dict.fromkeys(pids, 0), threading.Event()

    def watch() -> None:
        with suppress(OSError, IndexError):  # a process has ended; the step that needs it says why
            while not over.wait(SAMPLE_SECONDS):
                for name, pid in pids.items():
                    peaks[name] = max(peaks[name], _memory(pid, "status", "RssAnon"))

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield peaks
    finally:
        over.set()
        thread.join()
