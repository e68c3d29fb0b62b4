"""Calculate the tokens per second of local runs on an RTX 4090, with and without each mechanism that speeds them up.

See `lab.harness.local_count` for the passes, and `lab.harness.optimizer_count` for the rest of a step. The host's
optimizer takes the time that the planner assumes for one core. Compiled layers are counted with the kernels that
inductor generates, which needs `make triton` and some minutes.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from typing import Final

from lab.bench.optimizer import QWEN3_06B
from lab.harness.local_count import BATCH_SIZE, CARD, SEQ_LEN, Variant, count_pass, plan_run
from lab.harness.optimizer_count import count_optimizer
from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.estimates.fitting import fit_workload
from sentinel_market.estimates.memory import RESIDENT
from sentinel_market.train.planning import local
from testbed.machines import MACHINES
from testbed.shapes import llama_config
from testbed.simulated_cuda import call_on_gpu
from testbed.simulated_cuda.inductor import require_triton

_MODELS: Final = {"0.6B": "Qwen3-0.6B, all weights", "8B": "Llama-3.1-8B, LoRA"}


def make_model(name: str) -> ModelSection:
    """Return the model `0.6B` or `8B`, without weights."""
    model = ModelSection(name=name, seq_len=SEQ_LEN, digest="0" * 64, base_bits=16)
    if name == "8B":
        return with_architecture(model, llama_config(name))
    return with_architecture(replace(model, method="full"), QWEN3_06B)


def list_variants(plan: local.LocalPlan, *, compiles: bool) -> dict[str, Variant]:
    """Return the planned run and its controls, by their titles."""
    planned = Variant(kept_layers=plan.memory.kept_layers, device_optimizer=plan.memory.device_optimizer)
    variants = {
        "all mechanisms off": Variant(kept_layers=0, device_optimizer=False, casts_inputs=True),
        "optimizer on the host": replace(planned, device_optimizer=False),
        "all layers recomputed": replace(planned, kept_layers=0),
    }
    if plan.spec.model.is_lora:
        variants["with peft's cast"] = replace(planned, casts_inputs=True)
    variants["as planned"] = planned
    if compiles:
        variants["with --compile"] = replace(planned, is_compiled=True)
    return variants


def print_run(name: str, *, compiles: bool) -> None:
    """Print the plan of a model, and a row for each variant."""
    plan = call_on_gpu(CARD, plan_run, make_model(name))
    spec, memory = plan.spec, plan.memory
    assert memory.group == RESIDENT
    print(
        f"\n{_MODELS[name]}: microbatches of {spec.training.microbatch_size}, {memory.kept_layers} of "
        f"{spec.model.num_layers} layers kept, {memory.device_bytes / 1e9:.1f} GB planned\n"
    )
    on_device = count_optimizer(spec, on_device=True).gpu
    on_host = (
        count_optimizer(spec, on_device=False).gpu + fit_workload(spec, MACHINES["24gb"], None).optimizer_seconds()
    )
    microbatches = BATCH_SIZE / spec.training.microbatch_size
    rows = []
    for title, variant in list_variants(plan, compiles=compiles).items():
        count = call_on_gpu(CARD, count_pass, spec, variant)
        passes = microbatches * count.seconds
        optimizer = on_device if variant.device_optimizer else on_host
        times = (f"{seconds:.2f}" for seconds in (microbatches * count.kernel_seconds, passes, optimizer))
        speed = BATCH_SIZE * SEQ_LEN / (passes + optimizer)
        rows.append((title, f"{count.launches:,}", *times, f"{count.peak_bytes / 1e9:.1f}", f"{speed:,.0f}"))
    print_table(
        ("run", "launches a microbatch", "kernels s", "passes s", "optimizer s", "passes' GB", "tokens/s"), rows
    )


def main() -> None:
    """Print the tables in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", nargs="+", choices=_MODELS, default=list(_MODELS), help="the models to count")
    parser.add_argument("--no-compile", action="store_true", help="leave out the compiled runs, which need Triton")
    arguments = parser.parse_args()
    if not arguments.no_compile:
        require_triton()
    for name in arguments.models:
        print_run(name, compiles=not arguments.no_compile)


if __name__ == "__main__":
    main()
