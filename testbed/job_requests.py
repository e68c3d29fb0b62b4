"""Requests for jobs of real sizes on the machines of `testbed.machines`. They have no weights and no data."""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from sentinel_market.engine.config.spec import DataSection, ModelSection, Quantization, WeightFile, shard_rows
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.estimates.sizes import stored_base_bytes
from sentinel_market.network.hosting.options import ShareOptions
from sentinel_market.protocol.costs.rates import usual_hourly_price
from sentinel_market.protocol.limits import StorageCaps
from sentinel_market.protocol.listing import Listing, Machine
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.request import JobRequest
from sentinel_market.train.planning.plan import DataShape
from testbed.machines import MACHINES, market_of

LORA_TOKENS: Final = 10_000_000
LORA_SEQ_LEN: Final = 2048
SEQ_LEN: Final = 1024
REPLICAS: Final = 32
TOKENS: Final = {"1.1B": 22e9, "4B": 80e9, "8B": 160e9}
"""About 20 tokens for each parameter."""
STEP_TOKENS: Final = 32_768
GIGABIT: Final = {"uplink": 10**9, "max_downlink": 10**9, "round_trip_ms": 20}
LONGEST_DEADLINE: Final[dict[str, Any]] = {"deadline_hours": 365 * 24}
"""The option of a job that could not end within a year if only an eighth of its workers came."""
_VERIFIER_DISK_BYTES: Final = 24 * 10**12
_SHARD_BYTES: Final = 141_000
"""A shard of text whose token ids have 17 bits."""
_SEQUENCES: Final = 5000 * 16 * 32
_NO_DIGEST: Final = "0" * 64
_RTX_4090: Final = MACHINES["24gb"]
SMALLEST_MACHINES: Final = {
    name: _RTX_4090.model_copy(
        update={"gpu_bytes": gpu_gib << 30, "host_bytes": host_gb * 10**9, "disk_bytes": disk_gb * 10**9}
    )
    for name, gpu_gib, host_gb, disk_gb in (("1.1B", 8, 16, 150), ("4B", 12, 32, 150), ("8B", 24, 64, 250))
}
"""They differ from an RTX 4090 only in their memory and disk."""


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
    "0.6B": llama_config(1024, 5632, layers=16, heads=16),
    "0.1B": llama_config(768, 2048, layers=12, heads=12, num_key_value_heads=4, vocab_size=32_000),
    "1.1B": llama_config(2048, 5632, layers=22, heads=32, num_key_value_heads=4, vocab_size=32_000),
    "4B": llama_config(3072, 13_312, layers=22, heads=24),
    "8B": llama_config(4096, 14_336, layers=32, heads=32),
}


def make_lora_request(
    name: str, machine: Machine = MACHINES["24gb"], *, quantization: Quantization = "none", **options: Any
) -> JobRequest:
    """Return the request to train LoRA adapters of rank 16 for one pass over full sequences."""
    model = ModelSection(name=name, revision=_NO_DIGEST[:40], seq_len=LORA_SEQ_LEN, digest=_NO_DIGEST, base_bits=16)
    model = with_architecture(model, CONFIGS[name])
    files = (WeightFile(name="model.safetensors", size=stored_base_bytes(model), digest=_NO_DIGEST),)
    sequences = math.ceil(LORA_TOKENS / LORA_SEQ_LEN)
    return JobRequest(
        model=replace(model, files=files, quantization=quantization),
        data=DataSection(digest=_NO_DIGEST, size=8 * LORA_TOKENS, mean_length=LORA_SEQ_LEN),
        shape=DataShape(sequences=sequences, examples=sequences, mean_length=LORA_SEQ_LEN, validation_sequences=64),
        options=Options(epochs=1, **options),
        market=market_of(machine),
    )


def make_portable_request(verifier: Machine = MACHINES["cpu server"], **options: Any) -> JobRequest:
    """Return the request for Llama-3.1-8B, whose workers have an RTX 4090 and whose verifier has another device."""
    return replace(make_lora_request("Llama-3.1-8B", **options), market=market_of(MACHINES["24gb"], verifier))


def make_pretraining_request(name: str, *, link: dict[str, int], verifier_gb: int, **options: Any) -> JobRequest:
    """Return the request for one pass over 2.6 billion tokens from random weights, with a verifier and a judge.

    Args:
        link: The changes to the home link of `MACHINES`, for workers and verifiers.
        verifier_gb: A verifier's main memory. It has a large disk, and the workers' GPU.
    """
    worker = MACHINES["24gb"].model_copy(update=link)
    verifier = worker.model_copy(update={"host_bytes": verifier_gb * 10**9, "disk_bytes": _VERIFIER_DISK_BYTES})
    market = market_of(worker, num_workers=176)
    first, defaults = market.list_online("verifier")[0], ShareOptions()
    first = first.model_copy(update={"machine": verifier.model_copy(update={"classes": first.machine.classes})})
    verifiers = first, first.model_copy(update={"account": "0x" + "9" * 40})
    settings: dict[str, Any] = {"epochs": 1, "compute_class": "native", "audit": "sample", **options}
    return JobRequest(
        model=with_architecture(ModelSection(name=name, method="full", seq_len=SEQ_LEN), CONFIGS[name]),
        data=DataSection(
            digest="0" * 64, size=10**8, shards=_SEQUENCES // shard_rows(SEQ_LEN), shard_bytes=_SHARD_BYTES
        ),
        shape=DataShape(sequences=_SEQUENCES, examples=_SEQUENCES, mean_length=SEQ_LEN, validation_sequences=64),
        options=Options(**settings),
        market=replace(
            market,
            online=(*verifiers, *market.list_online("worker")),
            admitted=tuple(listing.account for listing in verifiers),
            slashing_classes=(first.machine.classes[0].id,),
            grace_period=60 * defaults.grace_minutes,
            slashable_period=60 * defaults.slashable_minutes,
            chain_seconds=12.0,
        ),
    )


def spread_paces(replicas: int) -> list[float]:
    """Return speeds that are spread evenly from that of an RTX 4090 to a quarter of it."""
    return [1 - 0.75 * index / max(1, replicas - 1) for index in range(replicas)]


def make_scaling_request(
    replicas: int, paces: Sequence[float] = (), *, tokens: float = 0, name: str = "1.1B", **options: Any
) -> JobRequest:
    """Return the request to pretrain on home links, with a verifier and a judge on gigabit links.

    Args:
        paces: The speeds of the listed workers, by default `spread_paces`. They ask for the default price.
        tokens: By default 10 billion, and 100 billion for more than 16 replicas.
    """
    request = make_pretraining_request(name, link=GIGABIT, verifier_gb=128, replicas=replicas, **options)
    listed = zip(request.market.list_online("worker"), paces or spread_paces(replicas), strict=False)
    online = (*request.market.list_online("verifier"), *(_at_home(worker, pace) for worker, pace in listed))
    sequences = int(tokens or (10**11 if replicas > 16 else 10**10)) // SEQ_LEN
    return replace(
        request,
        data=replace(request.data, shards=sequences // shard_rows(SEQ_LEN)),
        shape=replace(request.shape, sequences=sequences, examples=sequences),
        market=replace(request.market, online=online),
    )


def _at_home(worker: Listing, pace: float) -> Listing:
    card = MACHINES["24gb"]
    speeds = {name: int(pace * getattr(card, name)) for name in ("fp32_flops", "half_flops", "portable_flops")}
    machine = card.model_copy(update={"classes": worker.machine.classes, **speeds})
    return worker.model_copy(update={"machine": machine, "hourly_price": usual_hourly_price(flops=machine.half_flops)})


def make_mixed_request(replicas: int = 16, num_native: int = 5, **options: Any) -> JobRequest:
    """Return `make_scaling_request` for unequal cards. The fastest are the verifier's model, and share its class.

    The others have the remaining speeds of `spread_paces`, and each has a native class of its own.
    """
    paces = [1.0] * num_native + spread_paces(replicas)[num_native:]
    options.setdefault("compute_class", None)
    request = make_scaling_request(replicas, paces, **options)
    market = request.market
    native, portable = market.online[0].machine.classes
    online = list(market.online)
    for index in range(len(online) - replicas + num_native, len(online)):
        machine = online[index].machine.model_copy(update={"classes": (replace(native, id=f"{index:064x}"), portable)})
        online[index] = online[index].model_copy(update={"machine": machine})
    return replace(request, market=replace(market, online=tuple(online), slashing_classes=(native.id, portable.id)))


def make_large_request(name: str, machine: Machine | None = None, **options: Any) -> JobRequest:
    """Return the request to pretrain a model of `TOKENS` on 32 equal machines, by default RTX 4090s with enough RAM."""
    machine = machine or SMALLEST_MACHINES[name].model_copy(
        update={"gpu_bytes": _RTX_4090.gpu_bytes, "host_bytes": 10**11}
    )
    settings: dict[str, Any] = {"compute_class": None} | (LONGEST_DEADLINE if name == "8B" else {})
    replicas = options.pop("replicas", REPLICAS)
    request = make_scaling_request(replicas, name=name, tokens=TOKENS[name], **settings | options)
    members = market_of(machine, num_workers=REPLICAS)
    defaults, [first] = ShareOptions(), members.list_online("verifier")
    server = first.machine.model_copy(update=GIGABIT | {"host_bytes": 128 * 10**9, "disk_bytes": _VERIFIER_DISK_BYTES})
    verifiers = [
        first.model_copy(update={"account": "0x" + str(9 - number) * 40, "machine": server})
        for number in range(defaults.countersignatures + 2)
    ]
    market = replace(
        request.market,
        online=(*verifiers, *members.list_online("worker")),
        admitted=tuple(listing.account for listing in verifiers),
        slashing_classes=(),
        countersignatures=defaults.countersignatures,
        test_token=False,
    )
    return replace(request, market=market)


def make_smallest_request(name: str) -> JobRequest:
    """Return the request with 32,768 tokens in a step, on the model's `SMALLEST_MACHINES`."""
    return make_large_request(name, SMALLEST_MACHINES[name], batch_size=STEP_TOKENS // SEQ_LEN)


def make_small_pc_request(**options: Any) -> JobRequest:
    """Return the request for four replicas of 8B, on 32 PCs with a card of 12 GB and 13 GB of free RAM."""
    sizes = {"gpu_bytes": 12 * 10**9, "host_bytes": 13 * 10**9, "disk_bytes": 150 * 10**9}
    request = make_large_request("8B", _RTX_4090.model_copy(update=sizes), replicas=4, **options)
    return replace(request, market=replace(request.market, caps=StorageCaps(max_relay_bytes=200 * 10**9)))
