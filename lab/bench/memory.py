"""Measure the peak RAM of a worker, a verifier and a judge of local steps, and what each further parameter adds.

The programs are the real ones, and stream their layers with Muon. The worker qualifies and trains two rounds, with
updates that are 1 % too long. The verifier merges, evaluates and uploads. Its replay of the first update is paused
while it merges the second, with trial merges as after a rise of the loss. It then reports, and the judge upholds that.

A role's memory is the sum of Linux's RssAnon and RssShmem over its program and its job process, less an idle
interpreter for each. The pages of mapped files do not count, because the kernel drops them when it needs the room.
`--in-memory` is the control, which maps no file. `--one-step` runs only a worker's step, for a much larger model.
With `--stages`, that worker has the first stage of a pipeline. On a CPU, its RAM also holds the stage's gradient.
"""

import argparse
import os
import re
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import psutil
from torch import Tensor

from lab.bench.programs import VERIFIER, RunningJob, make_spec, post_job, process_tree
from lab.harness.tables import print_table
from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.merge import Merge, apply_merged, merge_round
from sentinel_market.engine.steps.payloads import encode_update
from sentinel_market.engine.steps.round import compute_update
from sentinel_market.engine.values.arrays import make_vector
from sentinel_market.estimates.memory import PROGRAM_BYTES, MemoryPlan, vector_sizes
from sentinel_market.node.machine.memory import list_memory_plans
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.participant import open_participant
from sentinel_market.node.process import rank
from sentinel_market.node.process.job_process import JobProcess
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.listing import ANY_SUBMITTER
from sentinel_market.protocol.settlement import PERIODS_PER_SLOT
from sentinel_market.utils import mapped
from sentinel_market.utils.settings import load_settings
from sentinel_market.verification.qualifying import compute_qualifying_claim
from testbed.corpus import python_sources, small_llama
from testbed.network import PASSWORD, WITHOUT_FEES, LabNetwork
from verifier import service as verifier_service
from verifier.device import DeviceLock
from worker import service as worker_service
from worker.trainer import StageTrainer

_WORKER: Final = "worker-0"
_JUDGE: Final = "verifier-2"
_ROLES: Final = {"worker": _WORKER, "verifier": VERIFIER, "judge": _JUDGE}
_SAMPLE_SECONDS: Final = 0.02
_SAMPLES_PER_LISTING: Final = 25  # Listing a program's children costs far more than a sample.
_PATIENCE_SECONDS: Final = 900
_STEPS: Final = 10
"""With so few steps, the first update makes its pay period due, and is replayed at once."""


def private_bytes(pid: int) -> int:
    """Return a process's resident memory that no file on a disk backs."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    return 1024 * sum(map(int, re.findall(r"Rss(?:Anon|Shmem):\s+(\d+) kB", status)))


@contextmanager
def watch_peaks(pids: Mapping[str, int]) -> Iterator[dict[str, list[int]]]:
    """Yield the bytes of each program and of its job process, at the peak of their sum within the block."""
    peaks: dict[str, list[int]] = {name: [] for name in pids}
    is_over = threading.Event()

    def watch(name: str) -> None:
        while not is_over.wait(_SAMPLE_SECONDS):
            with suppress(OSError, psutil.Error, ValueError):  # A process has just ended, or has yet to start.
                program, launcher, *children = process_tree(pids[name])
                idle_bytes = private_bytes(launcher.pid)
                for _ in range(_SAMPLES_PER_LISTING):
                    sizes = [max(0, private_bytes(process.pid) - idle_bytes) for process in (program, *children)]
                    peaks[name] = max(peaks[name], sizes, key=sum)
                    time.sleep(_SAMPLE_SECONDS)

    for name in pids:
        threading.Thread(target=watch, args=(name,), daemon=True).start()
    yield peaks
    is_over.set()


def measure(spec: JobSpec, *, in_memory: bool) -> dict[str, list[int]]:
    """Run the job until the judge has ruled, and return the results of `watch_peaks` by role."""
    options = {**WITHOUT_FEES, "contact_seconds": _PATIENCE_SECONDS, "grace_minutes": 120, "slashable_minutes": 240}
    with tempfile.TemporaryDirectory() as folder, LabNetwork(Path(folder), verifiers=2, options=options) as network:
        data = python_sources().corpus(spec.model.seq_len).to_bytes()
        running = RunningJob(network, spec, post_job(network, spec, data), 0.0)
        network.add_staked_party(_WORKER)
        for name in _ROLES.values():
            command = ["lab.bench.memory", f"--serve={name}", *["--in-memory"] * in_memory]
            network.start_program(name, command, num_peers=psutil.cpu_count() or 1)

        def read_log(name: str) -> str:
            return network.get_log_file(name).read_text()

        with watch_peaks({role: network.pids()[name] for role, name in _ROLES.items()}) as peaks:
            running.wait_until(lambda _: "The second merge begins." in read_log(VERIFIER))
            network.kill(_WORKER)
            running.wait_until(lambda _: "is upheld" in read_log(_JUDGE))
    return peaks


def measure_one_step(spec: JobSpec) -> dict[str, list[int]]:
    """Take a local step and an outer step in this process and its child, and return the result of `watch_peaks`."""
    config = training_config(spec)
    corpus = python_sources().corpus(spec.model.seq_len)
    with watch_peaks({"worker": os.getpid()}) as peaks, JobProcess(spec, [0], Devices(), role="worker") as process:
        [stage] = process.stages
        state = Checkpoint.initial(stage, spec.seed)
        if stage.is_last:
            batch = train_batch(spec, corpus, 0, 0, steps=1)
            update = compute_update(stage, state.weights, batch, config=config, with_secret=True)
        else:  # The qualifying step needs no neighbours.
            update = compute_qualifying_claim(stage, spec, corpus).update
        blob = encode_update(update)
        state = apply_merged(stage, state, update.gradient, config=config, steps=range(1))
        print(
            f"The loss is {update.step_losses}, the update has {len(blob):,} bytes, and the state is {state.digest()}."
        )
    return peaks


class _Cheat(StageTrainer):
    def compute_pseudo_gradient(self, weights: Tensor) -> Tensor:
        change = super().compute_pseudo_gradient(weights)
        return change if self.cursor is None else make_vector(lambda part: 1.01 * change[part], self.size)


def admit_streamed(spec: JobSpec, _policy: object, role: rank.Role, _num_ranks: int, *, in_memory: bool) -> MemoryPlan:
    """Return the plan that streams, in place of `rank.admit_job`."""
    if in_memory:
        _map_no_file()
    return rank.list_rank_plans(spec, "cpu", role=role)[-1]


def _map_no_file() -> None:
    patch.multiple(mapped, LARGE_BYTES=sys.maxsize, _MIN_MAPPED_BYTES=sys.maxsize).start()


def _pause_replay_for_second_merge() -> None:
    """Pause the verifier's first replay until a merge with trials is done."""
    is_paused, has_merged = threading.Event(), threading.Event()
    merges: list[Callable[..., Merge]] = [merge_round]

    def yield_turn(lock: DeviceLock) -> None:
        is_paused.set()
        lock.__exit__()
        has_merged.wait()
        lock.__enter__()

    def merge(*args: Any, **kwargs: Any) -> Merge:
        if merges:
            return merges.pop()(*args, **kwargs)
        assert is_paused.is_set()
        print("The second merge begins.", flush=True)
        with patch("sentinel_market.engine.steps.merge.LOSS_FENCE", -100.0):
            result = merge_round(*args, **kwargs)
        has_merged.set()
        return result

    patch.object(DeviceLock, "yield_turn", yield_turn).start()
    patch("verifier.rounds.merge.merge_round", merge).start()


def serve(name: str) -> None:
    """Run the worker or a verifier until SIGTERM."""
    policy = JobPolicy(private_submitters=(ANY_SUBMITTER,))
    with open_participant(load_settings(), name, PASSWORD, devices=Devices()) as participant:
        if name == _WORKER:
            worker_service.serve(participant, worker_service.WorkerOptions(policy=policy, stop_seconds=0), _Cheat)
        else:
            _pause_replay_for_second_merge()
            verifier_service.serve(participant, policy)


def make_job(layers: int, width: int) -> JobSpec:
    """Return a job with few tokens. Its layers are narrow, because Muon's time per parameter grows with the width."""
    model = small_llama(dim=width, num_layers=layers, num_heads=4, num_kv_heads=4, ffn_dim=8192, seq_len=2)
    rounds = RoundsSection(steps=1, seconds=5, timeout_seconds=5, step_seconds=_PATIENCE_SECONDS, checkpoint_steps=1)
    training: dict[str, Any] = {
        "steps": _STEPS,
        "local_steps": 2,
        "bits": 8,
        "optimizer": "muon",
        "batch_size": 32,
        "microbatch_size": 32,
    }
    return make_spec(model, rounds=rounds, num_audits=PERIODS_PER_SLOT, replicas=2, **training)


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layers", type=int, nargs="+", default=[16, 62], help="one run for each number")
    parser.add_argument("--width", type=int, default=128, help="at 128, a layer has 3.2 million parameters")
    parser.add_argument("--in-memory", action="store_true")
    parser.add_argument("--one-step", action="store_true")
    parser.add_argument("--stages", type=int, default=1, help="only with --one-step")
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    # A child finds the function by its module's name, which must not be `__main__`.
    admit = partial(import_module("lab.bench.memory").admit_streamed, in_memory=arguments.in_memory)
    patch.object(rank, "admit_job", admit).start()
    if arguments.in_memory:
        _map_no_file()
    if arguments.serve:
        serve(arguments.serve)
        return

    rows = []
    smallest: dict[str, tuple[int, int]] = {}
    for layers in sorted(arguments.layers):
        spec = make_job(layers, arguments.width)
        if arguments.one_step:
            spec = replace(spec, parallelism=replace(spec.parallelism, stages=arguments.stages))
        size = vector_sizes(spec)[0] // 4
        peaks = measure_one_step(spec) if arguments.one_step else measure(spec, in_memory=arguments.in_memory)
        for role, sizes in peaks.items():
            first_size, first_peak = smallest.setdefault(role, (size, sum(sizes)))
            slope = f"{(sum(sizes) - first_peak) / (size - first_size):.1f}" if size > first_size else ""
            planned = list_memory_plans(spec, on_gpu=False, is_verifier=role == "verifier")[-1].host_bytes
            parts = " + ".join(f"{part / 1e6:.0f}" for part in sizes)
            megabytes = [f"{value / 1e6:.0f}" for value in (size, sum(sizes), planned - PROGRAM_BYTES)]
            rows.append([role, *megabytes, parts, slope])
    header = (
        "role",
        "million parameters",
        "peak, MB",
        "planned",
        "program + job process",
        "bytes per further parameter",
    )
    print_table(header, rows)


if __name__ == "__main__":
    main()
