"""Train one short step of a model with the shapes of Llama-3.3-70B in NF4 on the CPU, and audit it.

The weights are random, and all layers are hard links to the files of one. So they take 6 GB of disk, and are read from
the page cache. The worker and then the verifier run the library's functions in a program with a job process, without a
network. Private memory is the peak of each process's RssAnon, which leaves out the mapped base.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import pickle
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import psutil
import safetensors.torch
import torch

from lab.bench.programs import cpu_seconds, process_tree
from lab.harness.shapes import llama_config, llama_spec
from sentinel_market.node import rank
from sentinel_market.node.job_process import JobProcess, RemoteStage, native_class
from sentinel_market.protocol.job import JobSpec
from sentinel_market.train.compute.device import Devices
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.engine.batches import Batch, Microbatch
from sentinel_market.train.engine.checkpoint import Checkpoint, apply_gradient
from sentinel_market.train.engine.inputs import training_config
from sentinel_market.train.engine.payloads import decode_update, encode_update
from sentinel_market.train.engine.step import compute_update, mean_loss
from sentinel_market.train.models import store
from sentinel_market.train.models.architecture import get_meta_model, with_architecture
from sentinel_market.train.models.base_model import resolve_model, store_weights
from sentinel_market.train.models.catalog import Catalog
from sentinel_market.utils.memory import reuse_freed_memory
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.claims import StepClaim, digest_claim
from sentinel_market.verification.rules import find_broken_rule, require_signed_claim
from sentinel_market.verification.screen import screen_step

_POLL_SECONDS = 0.1
_FIRST_LAYER = "layers.0."
_LAYER_FILE = "layer-00.safetensors"


def store_one_layer(model: ModelSection, folder: Path) -> ModelSection:
    """Write a random model of one layer in bf16, and put it into the store, which quantizes it."""
    config = llama_config(model.name, num_layers=1)
    (folder / "config.json").write_text(json.dumps(config))
    parameters = dict(
        get_meta_model(with_architecture(ModelSection(name="", method="full"), config)).named_parameters()
    )
    files = {name: _LAYER_FILE if _FIRST_LAYER in name else f"{name}.safetensors" for name in parameters}
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
    torch.manual_seed(0)
    values = (0.01 * torch.randn(10_000_019)).bfloat16()  # The length is prime, so no two rows are equal.
    for file in set(files.values()):
        tensors = {}
        for name in (name for name in parameters if files[name] == file):
            shape = parameters[name].shape
            weight = values.repeat(shape.numel() // len(values) + 1)[: shape.numel()].view(shape)
            tensors[name] = weight if len(shape) > 1 else torch.ones_like(weight)
        safetensors.torch.save_file(tensors, folder / file, metadata={"format": "pt"})
    return store_weights(resolve_model(replace(model, name=str(folder), digest=""))[0])


def repeat_layer(one_layer: ModelSection, num_layers: int) -> str:
    """Add a model to the store whose layers are all links to the one layer. Return its digest."""
    small = store.find_catalog(one_layer.digest)
    assert small is not None
    files, headers = list(small.files), dict(small.headers)
    (layer_file,) = (file for file in files if file.name == _LAYER_FILE)
    for index in range(1, num_layers):
        name = f"layer-{index:02}.safetensors"
        headers[name] = headers[_LAYER_FILE].replace(_FIRST_LAYER, f"layers.{index}.")
        files.append(
            replace(layer_file, name=name, size=layer_file.size + len(headers[name]) - len(headers[_LAYER_FILE]))
        )
    large = Catalog(files=tuple(files), headers=headers)
    store.open_model(large)
    for path in (store.store_folder() / small.digest).glob("*.safetensors"):
        for name in {path.name.replace(_FIRST_LAYER, f"layers.{index}.") for index in range(num_layers)}:
            with suppress(FileExistsError):
                os.link(path, store.store_folder() / large.digest / name)
    return large.digest


def make_batch(spec: JobSpec) -> Batch:
    """Return one sequence of random tokens."""
    generator = torch.Generator().manual_seed(0)
    tokens = torch.randint(spec.model.vocab_size, (1, spec.model.seq_len + 1), generator=generator)
    return Batch((Microbatch(tokens[:, :-1].clone(), tokens[:, 1:].clone()),), spec.model.seq_len)


def get_loaded_bytes() -> int:
    """In the job process, return the bytes of the layers that it has streamed."""
    return getattr(rank._stages[0], "loaded_bytes", 0)


@contextmanager
def report(title: str) -> Iterator[None]:
    """Print the time of a block, and the CPU time of this program and its children."""
    start, start_cpu = time.monotonic(), cpu_seconds({"": os.getpid()})[""]
    yield
    used = cpu_seconds({"": os.getpid()})[""] - start_cpu
    print(f"  {title}: {time.monotonic() - start:.0f} s, {used:.0f} s of CPU", flush=True)


@contextmanager
def open_stage(spec: JobSpec) -> Iterator[RemoteStage]:
    """Start a job process, with the memory estimate of one stage and one step, as a judge does."""
    torch.set_num_threads(1)
    with report("check the files and build the stage"):
        process = JobProcess(spec, [0], Devices(), role="worker")
    with process:
        yield process.stages[0]
        (loaded,) = process.call(import_module("lab.bench.large_step").get_loaded_bytes)
        print(f"  streamed {loaded / 1e9:.1f} GB of layers", flush=True)


def work(spec: JobSpec, folder: Path) -> None:
    """Do the step as a worker does, and write what it publishes."""
    reuse_freed_memory()
    config, batch = training_config(spec), make_batch(spec)
    with open_stage(spec) as stage, report("the step"):
        state = Checkpoint.initial(stage, spec.seed)
        update = compute_update(stage, state.weights, batch, config=config)
        assert update.gradient is not None
        next_state = apply_gradient(stage, state, update.gradient, config=config, position=0)
        signed = digest_claim(stage, StepClaim(state.weights, batch, update), config, class_id=spec.compute_class.id)
        (folder / "update").write_bytes(encode_update(update))
        (folder / "signed").write_bytes(pickle.dumps(signed))
        print(f"  {stage.size:,} trained, loss {mean_loss(update.outputs):.3f}, next state {next_state.digest()[:16]}")


def verify(spec: JobSpec, folder: Path) -> None:
    """Check, screen and audit the step as a verifier does, and apply it."""
    config, batch = training_config(spec), make_batch(spec)
    with open_stage(spec) as stage, report("the audit"):
        state = Checkpoint.initial(stage, spec.seed)
        update = decode_update((folder / "update").read_bytes(), stage, batch, config=config)
        claim = StepClaim(state.weights, batch, update)
        signed = pickle.loads((folder / "signed").read_bytes())
        require_signed_claim(stage, claim, signed, config=config, class_id=spec.compute_class.id)
        screen_step({}, [update])
        broken_rule, result = find_broken_rule(stage, claim, config), audit_claim(stage, claim, config)
        print(f"  {broken_rule or result.reason}", flush=True)
        if broken_rule or not result.passed:
            sys.exit(1)
        assert update.gradient is not None
        next_state = apply_gradient(stage, state, update.gradient, config=config, position=0)
        print(f"  next state {next_state.digest()[:16]}")


def run_role(role: Callable[[JobSpec, Path], None], spec: JobSpec, folder: Path) -> None:
    """Run a role in a new program, and print the peak of each of its processes."""
    print(f"{role.__name__}:", flush=True)
    program = multiprocessing.get_context("spawn").Process(target=role, args=(spec, folder))
    program.start()
    assert program.pid is not None
    peaks: dict[int, int] = {}
    while program.is_alive():
        with suppress(OSError, psutil.Error):  # A process has just ended.
            for process in process_tree(program.pid):
                if match := re.search(r"RssAnon:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text("utf-8")):
                    peaks[process.pid] = max(peaks.get(process.pid, 0), 1024 * int(match[1]))
        time.sleep(_POLL_SECONDS)
    sizes = ", ".join(f"{size / 1e9:.2f}" for size in peaks.values())
    print(f"  private GB of the program, the launcher and the job process: {sizes}", flush=True)
    if program.exitcode:
        sys.exit(program.exitcode)


def main() -> None:
    """Make the model, and run the worker and then the verifier."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", choices=["8B", "70B"], default="70B")
    parser.add_argument("--layers", type=int, help="fewer layers; a model that fits in memory is not streamed")
    parser.add_argument("--tokens", type=int, default=4)
    arguments = parser.parse_args()
    spec = llama_spec(
        arguments.model,
        quantization="nf4",
        seq_len=arguments.tokens,
        num_layers=arguments.layers,
        batch_size=1,
        precision="fp32",
    )
    with tempfile.TemporaryDirectory() as directory:
        os.environ["XDG_CACHE_HOME"] = directory
        with report("make the model"), tempfile.TemporaryDirectory() as published:
            digest = repeat_layer(store_one_layer(spec.model, Path(published)), spec.model.num_layers)
        spec = replace(spec, model=replace(spec.model, digest=digest), compute_class=native_class(Devices(), threads=1))
        run_role(work, spec, Path(directory))
        run_role(verify, spec, Path(directory))


if __name__ == "__main__":
    main()
