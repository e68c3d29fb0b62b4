"""What no single setting of a job file tells: settings that contradict each other, and such as are not built yet."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping
from decimal import Decimal
from typing import Any, Final, cast

from sentinel_market.domain.job_settings import SECTIONS, ModelSection, ParallelismSection, TrainingSection

POLICIES: Final = ("none", "screen", "screen+confirm", "screen+confirm+audit")
AGGREGATIONS: Final = ("mean", "trimmed-mean", "centred-clipping", "multi-krum")
METHODS: Final = ("lora", "full")
MAX_STREAMS: Final = 4096
"""Of all workers to all seats of a job, as in ``TermsLib``."""
MIB: Final = 1 << 20
MAX_EVIDENCE_BYTES: Final = 480 * MIB
"""Of all tensors that a seat shows the others when it accuses. The coordinator stores little more in one piece."""
MAX_UPDATE_BYTES: Final = 2000 * MIB
"""Of all tensors that prove a false update: nobody reads a bundle of more than 2 GiB."""
MAX_CHECKPOINT_BYTES: Final = 12 * 1024 * MIB
"""Of all checkpoints of a job: three quarters of what a coordinator stores."""
_HEX_32: Final = re.compile(r"[0-9a-f]{64}")
_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._ -]{0,63}")

_REFUSED_KEYS: Final = {
    "device": "each worker and verifier chooses its own, with --device",
    "dtype": "tensors are float32 in this version; bfloat16 is not built yet",
    "compression": "compression of activations and gradients is not built yet",
    "local_steps": "local steps with an outer step are not built yet",
}


def quoted(raw: Any) -> str:
    """A value as messages name it."""
    text = str(raw) if isinstance(raw, Decimal) else repr(raw)
    return text if len(text) <= 60 else text[:60] + "..."


def contradictions(values: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """What is wrong between settings (section -> name -> value; "": name and seed), or with one that is not a matter of
    bounds. Looks only at what is there: what could not be read is left out."""
    flat = {f"{key}.{name}" if key else name: value for key, part in values.items() for name, value in part.items()}
    return [*_model_problems(flat), *_digest_problems(flat), *_run_problems(flat), *_verification_problems(flat)]


def _ints(flat: Mapping[str, Any], *names: str) -> tuple[int, ...] | None:
    found = tuple(flat.get(name) for name in names)
    return None if None in found else cast(tuple[int, ...], found)


def _model_problems(flat: Mapping[str, Any]) -> Iterator[str]:
    name = flat.get("name")
    if name is not None and not _NAME.fullmatch(name):
        yield f"name: {quoted(name)} must be 1 to 64 letters, digits, spaces, dots or dashes"
    method = flat.get("model.method")
    if method is not None and method not in METHODS:
        yield f"model.method = {quoted(method)} is not known; available: {', '.join(METHODS)}"
    if pair := _ints(flat, "parallelism.stages", "model.num_layers"):
        stages, layers = pair
        if stages > layers > 0:
            yield f"parallelism.stages = {stages} is more than model.num_layers = {layers}"


def _digest_problems(flat: Mapping[str, Any]) -> Iterator[str]:
    for key in ("model.digest", "data.digest"):
        digest = flat.get(key)
        if digest and not _HEX_32.fullmatch(digest):
            yield f"{key} = {quoted(digest)} must be 64 lower-case hex digits"
    if any(value for key, value in flat.items() if key.startswith("start.")):
        for key in ("start.weights", "start.states"):
            hashes = flat.get(key, "").split()
            if len(hashes) != flat.get("parallelism.stages") or not all(map(_HEX_32.fullmatch, hashes)):
                yield f"{key} must have one hash for each stage; a job that continues another keeps its stages"


def _run_problems(flat: Mapping[str, Any]) -> Iterator[str]:
    steps = flat.get("training.steps")
    if steps is not None:
        for key, done in (("training.warmup_steps", flat.get("start.steps", 0)), ("training.epoch_steps", 0)):
            if flat.get(key, 0) > done + steps:
                yield f"{key} = {flat[key]} is more than training.steps = {steps}"
    peak, least = flat.get("training.learning_rate"), flat.get("training.min_learning_rate")
    if peak and least and Decimal(least) > Decimal(peak):
        yield f"training.min_learning_rate = {least} is above training.learning_rate = {peak}"
    if pair := _ints(flat, "seats.num", "seats.quorum"):
        num, quorum = pair
        if quorum > num:
            yield f"seats.quorum = {quorum} is more than seats.num = {num}"
        elif 3 * quorum <= 2 * num:
            yield f"seats.quorum = {quorum} must be more than two thirds of seats.num = {num}"
    streams = math.prod(_ints(flat, "parallelism.stages", "parallelism.replicas", "seats.num") or ())
    if streams > MAX_STREAMS:
        yield f"stages x replicas x seats.num = {streams} is more than {MAX_STREAMS}: lower one of them"
    for key in ("price_per_microbatch", "slot_stake", "seat_stake", "budget"):
        if flat.get(f"market.{key}") == 0:
            yield f"market.{key} must be above 0"


def _verification_problems(flat: Mapping[str, Any]) -> Iterator[str]:
    policy, rule = flat.get("verification.policy"), flat.get("verification.aggregation")
    if policy is not None and policy not in POLICIES:
        yield f"verification.policy = {quoted(policy)} is not known; available: {', '.join(POLICIES)}"
    elif policy is not None:
        shares = [flat.get("verification.audit_ppm"), flat.get("verification.warmup_audit_ppm")]
        if policy.endswith("+audit") and 0 in shares:
            yield f"verification.policy = '{policy}' needs audit_ppm and warmup_audit_ppm above 0"
        if not policy.endswith("+audit") and any(shares):
            yield f"verification.policy = '{policy}' draws no audits: set audit_ppm and warmup_audit_ppm to 0"
    if rule is not None and rule not in AGGREGATIONS:
        yield f"verification.aggregation = {quoted(rule)} is not known; available: {', '.join(AGGREGATIONS)}"


def too_large(model: ModelSection, training: TrainingSection, parallelism: ParallelismSection) -> Iterator[str]:
    """What cannot travel or be stored: the largest stage, the activations of a microbatch, the checkpoints."""
    stages, batch = parallelism.stages, training.microbatch_size
    weights = 4 * model.trained_in_stage(stages)
    activations = 4 * batch * model.seq_len * (model.dim if stages > 1 else 2)  # in one stage: int64 ids
    checkpoints = -(-training.steps // training.epoch_steps)
    checkpoint = 3 * 4 * min(model.trained_in_stage(1), stages * model.trained_in_stage(stages))  # with two moments
    # A false sum is shown beside the weights. A false update needs old and new weights, two moments and all sums.
    most = min(MAX_EVIDENCE_BYTES // 2, MAX_UPDATE_BYTES // (parallelism.replicas + 4))
    # A bundle has the input of a pass, the incoming gradient, the answer, a replay's and a recompute's.
    room = (MAX_EVIDENCE_BYTES - weights) // 5
    if weights > most:
        yield (
            f"parallelism.stages = {stages}: the largest stage has {weights // MIB} MiB of weights, and {most // MIB} "
            "can travel; take more stages, fewer replicas or a smaller model"
        )
    elif activations > room:
        yield (
            f"training.microbatch_size = {batch}: a microbatch has {activations // MIB} MiB of activations, and "
            f"{room // MIB} can travel as evidence; take fewer or shorter sequences, or more stages"
        )
    elif checkpoints * checkpoint > MAX_CHECKPOINT_BYTES:
        fit = MAX_CHECKPOINT_BYTES // checkpoint
        way = f"set it to {-(-training.steps // fit)} or more" if fit else "take LoRA or a smaller model"
        yield (
            f"training.epoch_steps = {training.epoch_steps}: the checkpoints have {checkpoints * checkpoint // MIB} "
            f"MiB, and {MAX_CHECKPOINT_BYTES // MIB} can be stored; {way}"
        )


def take_planned(tree: dict[str, Any]) -> list[str]:
    """Keys of planned settings: named and taken out, so that they are not reported as typing errors."""
    found: list[str] = []
    for prefix, table in [("", tree), *((f"{key}.", tree.get(key)) for key in SECTIONS)]:
        if isinstance(table, dict):
            for key in [key for key in table if key in _REFUSED_KEYS]:
                found.append(f"{prefix}{key} = {quoted(table.pop(key))}: {_REFUSED_KEYS[key]}; remove it")
    return found
