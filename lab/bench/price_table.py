"""Calculate the time and price of fine-tunes on RTX 4090s: on a network, and on one rented card.

Nothing is trained. The quote's own functions plan and price each job with the default options and prices. The base is
published in 16 bits. `--count` compares the quote's formulas with the kernels that a step launches.
"""

from __future__ import annotations

import argparse
import math
from dataclasses import replace
from typing import Any, Final

from lab.harness.step_count import StepCount, count_steps
from lab.harness.tables import print_table
from sentinel_market.engine.config.spec import (
    DataSection,
    ModelSection,
    Quantization,
    WeightFile,
)
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.estimates import memory
from sentinel_market.estimates.workload import stored_base_bytes
from sentinel_market.protocol.listing import Machine
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.train.options import NATIVE, PORTABLE
from sentinel_market.train.planning.plan import DataShape
from sentinel_market.utils.errors import ConfigError
from testbed.estimates import Estimate, estimate_job, estimate_rent
from testbed.machines import MACHINES, market_of

NUM_TOKENS: Final = 10_000_000
SEQ_LEN: Final = 2048
_NO_DIGEST: Final = "0" * 64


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
        shape=DataShape(sequences=sequences, examples=sequences, mean_length=SEQ_LEN, validation_sequences=64),
        options=Options(epochs=1, **options),
        market=market_of(machine),
    )


def make_mixed_request(verifier: Machine = MACHINES["cpu server"], **options: Any) -> JobRequest:
    """Return the request for Llama-3.1-8B, whose workers have an RTX 4090 and whose verifier has another device."""
    return replace(make_job_request("Llama-3.1-8B", **options), market=market_of(MACHINES["24gb"], verifier))


def _get_group(plan: JobPlan) -> int:
    streaming = plan.workload.streaming
    return streaming.group if streaming else memory.RESIDENT


def _describe_count(plan: JobPlan, count: StepCount) -> list[str]:
    workload, group = plan.workload, _get_group(plan)
    # The quote's time for Python covers more than the launches, such as the dispatch of the portable class.
    python = max(1, group) * workload.num_passes * workload.launch_seconds(workload.worker)
    seconds = max(count.seconds, python)
    return [
        plan.spec.model.name,
        plan.spec.compute_class.kind,
        f"{count.launches:,} for {count.sequences}",
        f"{count.sequences * SEQ_LEN / seconds:,.0f}",
        f"{seconds / workload.compute_seconds(count.sequences):.2f}",
    ]


def _print_counts() -> None:
    plans = [
        plan_job(make_job_request(name, quantization=quantization, compute_class=compute_class, stages=1))
        for name, quantization in ROWS
        for compute_class in (NATIVE, PORTABLE)
    ]
    counts = count_steps([(plan.spec, _get_group(plan)) for plan in plans])
    columns = ("model", "class", "kernels for sequences", "tokens/s", "count / formula")
    print_table(columns, map(_describe_count, plans, counts))


def _quote(request: JobRequest, rent: Estimate) -> str:
    try:
        plan = plan_job(request)
    except ConfigError as refusal:
        print(f"{request.model.name} is refused: {refusal}")
        return "refused"
    quoted = estimate_job(request, plan)
    return f"{quoted} ({quoted.price / rent.price:.2f} x), {plan.spec.compute_class.kind}"


def _describe_prices(request: JobRequest) -> list[str]:
    card = MACHINES["24gb"]
    mixed = replace(request, market=market_of(card, verifier=card))  # They share only the portable class.
    audited = replace(mixed, options=replace(mixed.options, audit="all"))
    rent = estimate_rent(request)
    return [request.model.name, str(rent), *(_quote(variant, rent) for variant in (mixed, audited, request))]


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", action="store_true", help="count the kernels instead, which needs `make triton`")
    if parser.parse_args().count:
        _print_counts()
        return
    print(f"LoRA on {NUM_TOKENS:,} tokens.\n")
    requests = [make_job_request(name, quantization=quantization) for name, quantization in ROWS]
    columns = ("model", "one rented card", "network", "with --audit all", "verifier with the same card model")
    print_table(columns, list(map(_describe_prices, requests)))


if __name__ == "__main__":
    main()
