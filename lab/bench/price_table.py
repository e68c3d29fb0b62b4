"""Calculate the time and price of fine-tunes on GPUs of 24 GB.

Nothing is trained. The time of a step is calculated from the kernels that it launches; see `lab.harness.step_count`.
The quote's own functions then plan and price the job for machines of that speed. The base is published in 16 bits.
"""

from __future__ import annotations

import argparse
import math
from dataclasses import replace
from typing import Any, Final

from lab.harness.machines import MACHINES, market_of
from lab.harness.shapes import grpo_request
from lab.harness.step_count import StepCount, count_steps
from lab.harness.tables import print_table
from sentinel_market.node.estimates.workload import JobWorkload
from sentinel_market.protocol.listing import Machine
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms, total_cost
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.train.config.options import NATIVE, PORTABLE
from sentinel_market.train.config.spec import (
    DataSection,
    ModelSection,
    Quantization,
    WeightFile,
)
from sentinel_market.train.estimates import memory
from sentinel_market.train.estimates.workload import stored_base_bytes
from sentinel_market.train.models.architecture import with_architecture
from sentinel_market.train.planning.plan import DataShape
from sentinel_market.utils.amounts import TEST_CURRENCY

NUM_TOKENS: Final = 10_000_000
SEQ_LEN: Final = 2048
_NO_DIGEST: Final = "0" * 64
_FITTING_ROUNDS: Final = 50


def llama_config(width: int, mlp_width: int, *, layers: int, heads: int, **settings: Any) -> dict[str, Any]:
    """Return the `config.json` of a Llama 3 with these sizes."""
    return {
        "model_type": "llama",
        "hidden_size": width,
        "intermediate_size": mlp_width,
        "num_hidden_layers": layers,
        "num_attention_heads": heads,
        "num_key_value_heads": 8,
        "vocab_size": 128_256,
        "tie_word_embeddings": False,
        "max_position_embeddings": 8192,
        **settings,
    }


_QWEN3_EXPERTS: Final = {
    "model_type": "qwen3_moe",
    "num_key_value_heads": 4,
    "num_experts": 128,
    "num_experts_per_tok": 8,
    "moe_intermediate_size": 768,
}
CONFIGS: Final = {
    "Llama-3.1-8B": llama_config(4096, 14_336, layers=32, heads=32),
    "Qwen3-32B": llama_config(5120, 25_600, layers=64, heads=64, model_type="qwen3", head_dim=128, vocab_size=151_936),
    "Qwen3-30B-A3B": llama_config(2048, 6144, layers=48, heads=32, head_dim=128, vocab_size=151_936) | _QWEN3_EXPERTS,
    "Llama-3.3-70B": llama_config(8192, 28_672, layers=80, heads=64),
}
ROWS: Final[tuple[tuple[str, Quantization], ...]] = (
    ("Llama-3.1-8B", "none"),
    ("Qwen3-32B", "nf4"),
    ("Qwen3-30B-A3B", "nf4"),
    ("Llama-3.3-70B", "nf4"),
)
"""The model, and the form of its base."""


def make_job_request(
    name: str, machine: Machine = MACHINES["24gb"], *, quantization: Quantization = "none", **options: Any
) -> JobRequest:
    """Return the request to train LoRA adapters of rank 16 for one pass over full sequences."""
    model = ModelSection(name=name, revision=_NO_DIGEST[:40], seq_len=SEQ_LEN, digest=_NO_DIGEST, base_bits=16)
    model = with_architecture(model, CONFIGS[name])
    files = (WeightFile(name="model.safetensors", size=stored_base_bytes(model), digest=_NO_DIGEST),)
    sequences = math.ceil(NUM_TOKENS / SEQ_LEN)
    return JobRequest(
        model=replace(model, files=files, quantization=quantization),
        data=DataSection(digest=_NO_DIGEST, size=8 * NUM_TOKENS, mean_length=SEQ_LEN),
        shape=DataShape(sequences=sequences, examples=sequences, mean_length=SEQ_LEN, held_out_sequences=64),
        options=Options(epochs=1, **options),
        rules=market_of(machine),
    )


def _in_units(amount: int) -> str:
    return f"{amount / 10**TEST_CURRENCY.decimals:.2f}"


def _fit_machine(workload: JobWorkload, num_sequences: int, seconds: float) -> Machine:
    """Return the workload's worker at the speed for which the quote's formulas give this time."""
    machine = workload.worker
    for _ in range(_FITTING_ROUNDS):
        factor = replace(workload, hardware=machine).compute_seconds(num_sequences) / seconds
        if math.isclose(factor, 1, rel_tol=1e-3):
            return machine
        speeds = ("fp32_flops", "half_flops", "portable_flops")
        machine = machine.model_copy(update={name: round(getattr(machine, name) * factor) for name in speeds})
    raise ValueError(f"at no speed does the quote give {seconds:.1f} s for {workload.model.name}")


def _get_group(plan: JobPlan) -> int:
    streaming = plan.workload.streaming
    return streaming.group if streaming else memory.RESIDENT


def _describe_job(request: JobRequest, plan: JobPlan, count: StepCount) -> list[str]:
    """Return a row of the table."""
    workload, model, group = plan.workload, plan.spec.model, _get_group(plan)
    # The quote's time for Python covers more than the launches, such as the dispatch of the portable class.
    python = max(1, group) * workload.num_passes * workload.launch_seconds(workload.worker)
    seconds = max(count.seconds, python)
    row = [model.name, model.quantization, str(request.options.compute_class), "yes" if group else "no"]
    row += [str(count.sequences), f"{count.launches:,}", f"{count.sequences * SEQ_LEN / seconds:,.0f}"]
    row.append(f"{seconds / workload.compute_seconds(count.sequences):.2f}")
    rules = market_of(_fit_machine(workload, count.sequences, seconds))
    for audit in ("sample", "all"):
        options = replace(request.options, audit=audit, microbatch_size=workload.microbatch_size)
        fitted = plan_job(replace(request, options=options, rules=rules))
        terms = plan_terms(fitted, options, rules)
        row += [f"{fitted.seconds / 3600:.1f}", _in_units(total_cost(terms, terms.opening_price, rules.fee_bps))]
    return row


def _describe_grpo(name: str, compute_class: str) -> list[str]:
    """Return a row of the table of GRPO jobs."""
    row = [f"Qwen3-{name}", compute_class]
    for audit in ("sample", "all"):
        request = grpo_request(name, compute_class=compute_class, audit=audit)
        plan = plan_job(request)
        terms = plan_terms(plan, request.options, request.rules)
        row += [f"{plan.seconds / 3600:.1f}", _in_units(total_cost(terms, terms.opening_price, request.rules.fee_bps))]
    return row


def main() -> None:
    """Print the table in Markdown."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    print(f"One pass over {NUM_TOKENS:,} tokens: LoRA of rank 16, {SEQ_LEN:,} tokens a sequence, 20 Mbit/s.")
    print("A worker and a verifier with an RTX 4090 at 0.75 an hour. Calculated, and not run on a GPU.\n")
    requests = [
        make_job_request(name, quantization=quantization, compute_class=compute_class, stages=1)
        for name, quantization in ROWS
        for compute_class in (NATIVE, PORTABLE)
    ]
    plans = [plan_job(request) for request in requests]
    counts = count_steps([(plan.spec, _get_group(plan)) for plan in plans])
    columns = ("model", "quantization", "class", "streamed", "sequences", "kernels", "tokens/s", "count / formula")
    prices = ("hours", "price", "hours, all audited", "price, all audited")
    print_table((*columns, *prices), list(map(_describe_job, requests, plans, counts)))
    print("100 steps of GRPO with 32 prompts x 8 x 1,024 tokens, from the quote's formulas alone.")
    rows = [_describe_grpo("1.7B", NATIVE), _describe_grpo("1.7B", PORTABLE), _describe_grpo("4B", NATIVE)]
    print_table(("model", "class", *prices), rows)


if __name__ == "__main__":
    main()
