"""Compare a local run on several devices with the same run on one.

`measure` trains a small random model in two processes with one thread each, and as two replicas in turn in one such
process. It compares their bits and their time on the clock, so it needs two idle cores.

`calculate` counts the kernels of a step on an RTX 4090, as `training_speed` does, and adds the exchange and the merge.
The exchange is assumed to overlap with nothing, and to move `COPY_SPEED` bytes a second, as PCIe does without
peer-to-peer copies. Both sides have the same global batch.
"""

from __future__ import annotations

import argparse
import random
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from transformers import AutoConfig, AutoModelForCausalLM

from lab.bench.price_table import llama_config
from lab.bench.training_speed import make_model
from lab.harness.local_count import CARD, SEQ_LEN, Variant, count_pass, plan_run
from lab.harness.optimizer_count import count_merge, count_optimizer
from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import ModelSection, TrainSpec
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.estimates.fitting import fit_workload
from sentinel_market.estimates.memory import decoded_update_bytes
from sentinel_market.estimates.workload import COPY_SPEED
from sentinel_market.train import tune
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.loop import LocalRun
from sentinel_market.train.options import TrainOptions
from sentinel_market.utils.memory import reuse_freed_memory
from sentinel_market.utils.settings import load_settings
from testbed.machines import MACHINES
from testbed.simulated_cuda import call_on_gpu

QWEN25_05B: Final = llama_config(
    896, 4864, layers=24, heads=14, model_type="qwen2", num_key_value_heads=2, head_dim=64, vocab_size=151_936,
    tie_word_embeddings=True,
)  # fmt: skip
_RUNS: Final[dict[str, dict[str, Any]]] = {
    "SFT": {"method": "full"},
    "DPO": {"objective": "dpo"},
    "GRPO": {"objective": "grpo", "group_size": 4, "max_tokens": 48},
    "local steps": {"method": "full", "local_steps": 20},
}
_BATCH_SIZE: Final = 16


def make_rows(name: str) -> list[dict[str, str]]:
    """Return rows of random digits, all of one length."""
    digits = random.Random(0)
    columns = {"DPO": ("prompt", "chosen", "rejected"), "GRPO": ("prompt",)}.get(name, ("prompt", "completion"))
    return [{column: f"{digits.getrandbits(320):080x}" for column in columns} for _ in range(400)]


def count_odd_characters(completions: list[Any], **_: Any) -> list[float]:
    """A reward that differs within each group, so that every completion is trained."""
    return [sum(ord(character) % 2 for character in str(completion)) for completion in completions]


def time_run(model: Path, name: str, **values: Any) -> tuple[str, float, float]:
    """Return a run's last checkpoint, and its seconds without and with the start of its processes."""
    values = _RUNS[name] | values | ({"rewards": count_odd_characters} if name == "GRPO" else {})
    plan = tune.plan_run(model, make_rows(name), TrainOptions.from_values(values), load_settings())
    with tempfile.TemporaryDirectory() as folder:
        start = time.perf_counter()
        with closing(LocalRun(plan, Path(folder))) as run:
            loaded = time.perf_counter()
            list(run.train())
            end = time.perf_counter()
            return run.write_result(Path(folder, "model")).checkpoint, end - loaded, end - start


def measure(names: list[str], steps: int) -> Iterator[list[object]]:
    """Yield a row for each objective."""
    torch.set_num_threads(1)
    reuse_freed_memory()
    with tempfile.TemporaryDirectory() as folder:
        tokenizer = byte_tokenizer()
        settings = llama_config(256, 768, layers=4, heads=4, num_key_value_heads=4, vocab_size=len(tokenizer))
        torch.manual_seed(0)
        AutoModelForCausalLM.from_config(AutoConfig.for_model(**settings)).save_pretrained(folder)  # type: ignore[no-untyped-call]
        tokenizer.save_pretrained(folder)
        for name in names:
            run = partial(time_run, Path(folder), name)
            share = _BATCH_SIZE // 2
            bits, *seconds = run(
                device="cpu,cpu", steps=steps, batch_size=share if "local_steps" in _RUNS[name] else 2 * share
            )
            bits_in_turn, *in_turn = run(device="cpu", replicas=2, steps=2 * steps, batch_size=share)
            ratios = (f"{own / other:.2f}" for own, other in zip(seconds, in_turn, strict=True))
            yield [name, bits == bits_in_turn, f"{in_turn[0]:.0f}", *ratios]


def count_step(model: ModelSection, num_devices: int, batch_size: int | None) -> tuple[TrainSpec, float, float]:
    """Return the planned spec, and the seconds of its step as planned and with the host's optimizer."""
    plan = call_on_gpu(CARD, plan_run, model, num_devices=num_devices, batch_size=batch_size, sequences=10**6)
    spec, memory = plan.spec, plan.memory
    assert memory.device_optimizer
    count = call_on_gpu(CARD, count_pass, spec, Variant(kept_layers=memory.kept_layers, device_optimizer=True))
    passes = spec.training.batch_size / spec.training.microbatch_size * count.seconds
    seconds = passes + count_optimizer(spec, on_device=True).gpu
    on_host = passes + fit_workload(spec, MACHINES["24gb"], None).optimizer_seconds() * min(2, num_devices)
    if num_devices > 1:
        seconds += num_devices * decoded_update_bytes(spec) / COPY_SPEED
        seconds += count_merge(spec)
    return spec, seconds, on_host


def calculate() -> Iterator[list[object]]:
    """Yield a row for each model, with the default batch of several cards and with a small one."""
    small = ModelSection(name="0.5B", method="full", seq_len=SEQ_LEN, digest="0" * 64, base_bits=16)
    runs = {"Qwen2.5-0.5B, all weights": (with_architecture(small, QWEN25_05B), 2), "8B, LoRA": (make_model("8B"), 4)}
    for name, (model, num_devices) in runs.items():
        for batch_size in (None, 8):
            spec, seconds, on_host = count_step(model, num_devices, batch_size)
            _, alone, _ = count_step(model, 1, spec.step_size)
            batch = f"{spec.step_size}{'' if batch_size else ' (default)'}"
            speed = spec.step_size * SEQ_LEN / seconds
            yield [name, num_devices, batch, f"{speed:,.0f}", f"{alone / seconds:.2f}", f"{alone / on_host:.2f}"]


def main() -> None:
    """Print a table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=["measure", "calculate"])
    parser.add_argument("--runs", nargs="+", choices=_RUNS, default=list(_RUNS), help="the runs to measure")
    parser.add_argument("--steps", type=int, default=40, help="the steps of each measured run")
    arguments = parser.parse_args()
    if arguments.what == "measure":
        titles = ("run", "same bits", "seconds in turn", "share of that time", "with the start")
        print_table(titles, measure(arguments.runs, arguments.steps))
    else:
        print_table(("run", "cards", "batch", "tokens/s", "speedup", "with the host's optimizer"), calculate())


if __name__ == "__main__":
    main()
