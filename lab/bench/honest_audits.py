"""Audit about 400 honest rounds in other processes, while the load and the free memory change. All must be equal.

The worker and the verifier are separate interpreters, each with its own job processes. The verifier audits the rounds
of a run in a random order, and restarts its job process halfway.
"""

import argparse
import multiprocessing
import os
import pickle
import random
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, replace
from itertools import product
from typing import Final

import torch

from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import DataSection, ModelSection, ParallelismSection, Precision, TrainingSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.values.precision import DTYPES
from sentinel_market.node.process.job_process import JobProcess, native_class
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.utils.memory import free_memory
from sentinel_market.verification.replay import ReplicaClaim, replay_replica
from testbed.corpus import python_sources
from testbed.rounds import claim_round
from testbed.workloads import commands_workload, tiny_base

FAMILIES: Final = ("llama", "gemma3_text", "gpt2")
# These are the precision, the threads and the steps of each run of SmolLM2. Many CPUs are very slow in bf16.
_REAL_RUNS: Final[tuple[tuple[Precision, int, int], ...]] = (
    ("fp32", 1, 30),
    ("fp32", 2, 14),
    ("bf16", 1, 4),
    ("bf16", 2, 2),
)
_LOCAL_STEPS: Final = 2
_SEQ_LEN: Final = 64  # With 8 such sequences, the tensors of a tiny model are large enough for two threads.
_MAX_TAKEN_BYTES: Final = 4 << 30


@dataclass(frozen=True)
class Run:
    """A job to train and to audit."""

    label: str
    spec: JobSpec
    corpus: Corpus


def _make_run(
    label: str, model: ModelSection, corpus: Corpus, training: TrainingSection, *, threads: int, stages: int = 1
) -> Run:
    spec = JobSpec(
        name="honest audits",
        model=model,
        data=DataSection(digest=corpus.digest, size=len(corpus.to_bytes())),
        training=replace(training, local_steps=_LOCAL_STEPS),
        rounds=RoundsSection(steps=_LOCAL_STEPS),
        compute_class=native_class(Devices(), threads),
        parallelism=ParallelismSection(stages=stages),
    )
    spec.train_spec.checked()  # A network would refuse 32 bits, but these jobs are never posted.
    return Run(f"{label}, {training.precision}, threads={threads}", spec, corpus)


def tiny_runs(steps: int) -> Iterator[Run]:
    """Yield LoRA, and full training in a pipeline, for each family, precision and number of threads."""
    text = python_sources().corpus(_SEQ_LEN)
    for family in FAMILIES:
        lora = replace(tiny_base(family, "lora"), seq_len=_SEQ_LEN)
        full = replace(tiny_base(family, "full"), seq_len=_SEQ_LEN)
        for precision, threads in product(DTYPES, (1, 2)):
            # Without quantization, the digest covers every bit of the update.
            training = TrainingSection(steps=steps, batch_size=9, bits=32, precision=precision, learning_rate=3e-3)
            yield _make_run(f"{family}, LoRA", lora, text, training, threads=threads)
            yield _make_run(f"{family}, full in 3 stages", full, text, training, threads=threads, stages=3)


def real_runs() -> Iterator[Run]:
    """Yield LoRA on SmolLM2-135M, with one sequence of the demo's data in each step."""
    workload = commands_workload(steps=1)
    for precision, threads, steps in _REAL_RUNS:
        training = TrainingSection(steps=steps, batch_size=1, bits=32, precision=precision, learning_rate=1e-3)
        yield _make_run("SmolLM2-135M, LoRA", workload.section, workload.corpus, training, threads=threads)


def train(run: Run) -> list[ReplicaClaim]:
    """Train in a job process, and return what the workers sign in each round."""
    spec, config = run.spec, training_config(run.spec)
    claims = []
    with JobProcess(spec, range(spec.parallelism.stages), Devices()) as process:
        weights = [stage.initial_weights(spec.seed) for stage in process.stages]
        for cursor in range(0, config.steps, config.local_steps):
            claim, updates = claim_round(
                process.stages, weights, train_batch(spec, run.corpus, 0, cursor), config=config
            )
            changes = [update.gradient.dequantize() for update in updates if update.gradient is not None]
            weights = [own - change for own, change in zip(weights, changes, strict=True)]
            claims.append(claim)
    return claims


def audit(spec: JobSpec, pickled_claims: bytes) -> list[tuple[str | None, int]]:
    """Return each audit's failure reason or None, and the machine's free bytes after it."""
    torch.set_num_threads(1)
    claims = pickle.loads(pickled_claims)
    random.shuffle(claims)
    results = []
    for half in (claims[::2], claims[1::2]):
        with JobProcess(spec, range(spec.parallelism.stages), Devices()) as process:
            for claim in half:
                false_outputs = replay_replica(process.stages, claim, training_config(spec)).false_outputs
                reasons = [f"stage {output.stage}: {output.reason}" for output in false_outputs]
                results.append(("; ".join(reasons) or None, free_memory()))
    return results


def occupy_core() -> None:
    """Compute and rest in turn, for seconds at a time."""
    while True:
        deadline = time.monotonic() + random.uniform(0.5, 3)
        while time.monotonic() < deadline:
            pass
        time.sleep(random.uniform(2, 10))


def occupy_memory() -> None:
    """Take up to 4 GiB and free them in turn, but never more than half of the free memory."""
    while True:
        taken = b"x" * int(random.uniform(0.25, 1) * min(_MAX_TAKEN_BYTES, free_memory() // 2))
        time.sleep(random.uniform(10, 20))
        del taken
        time.sleep(random.uniform(10, 20))


def main() -> None:
    """Print one line for each run. The exit code is 1 if any audit has failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=32, help="the steps of each run of a tiny model")
    parser.add_argument("--only", choices=("tiny", "real"), help="only tiny models, or only SmolLM2")
    arguments = parser.parse_args()
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")  # Two threads must not spin on a busy machine.
    torch.set_num_threads(1)
    context = multiprocessing.get_context("spawn")
    for disturbance in (occupy_core, occupy_memory):
        context.Process(target=disturbance, daemon=True).start()
    kinds = {"tiny": tiny_runs(arguments.steps), "real": real_runs()}
    runs = [run for name, kind in kinds.items() if arguments.only in (None, name) for run in kind]

    audits: Counter[str] = Counter()
    num_failures = 0
    free_bytes: list[int] = []
    with ProcessPoolExecutor(1, mp_context=context) as verifier:
        for run in runs:
            # The pool's own pickler would keep a file open for each tensor.
            results = verifier.submit(audit, run.spec, pickle.dumps(train(run))).result()
            failures = [reason for reason, _ in results if reason is not None]
            print(f"{run.label}: {len(results) - len(failures)} of {len(results)} equal", *failures, sep="\n  ")
            sys.stdout.flush()
            audits[run.spec.training.precision] += len(results)
            num_failures += len(failures)
            free_bytes += [free for _, free in results]
    print(f"{num_failures} of {audits.total()} audits have failed; by precision: {dict(audits)}")
    print(f"free memory during the audits: {min(free_bytes) / 1e9:.1f} to {max(free_bytes) / 1e9:.1f} GB")
    sys.exit(1 if num_failures else 0)


if __name__ == "__main__":
    main()
