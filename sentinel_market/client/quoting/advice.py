"""Finds the options that would make a refused job run.

`quote.py` calls `plan_job`. A job is *refused* if it exceeds one of the `limits`, such as the memory of a worker. A
*remedy* is a set of changed options with which it passes. Each remedy is tested by planning the job again with it. So a
message names only options that lead to a quote.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from sentinel_market.client.options import NATIVE, PORTABLE
from sentinel_market.client.quoting import bids, hyperparameters
from sentinel_market.client.quoting.limits import Limit, Refusal
from sentinel_market.client.quoting.planner import choose_plan
from sentinel_market.client.quoting.request import JobPlan, JobRequest
from sentinel_market.config.objectives import DEFAULT_OBJECTIVE, OBJECTIVES
from sentinel_market.costs.hardware import HARDWARE
from sentinel_market.models.architecture import with_architecture
from sentinel_market.utils.errors import ConfigError, UserError

_MAX_REMEDIES: Final = 3
_MIN_ADVISED_SEQ_LEN: Final = 128
_MIN_ADVISED_LORA_RANK: Final = 8
_OPTIONS_WITHOUT_FLAG: Final = ("microbatch_size", "round_seconds")


@dataclass(frozen=True)
class _Attempt:
    """A request with some changed options, and what the planner made of it."""

    changes: dict[str, Any]
    request: JobRequest
    outcome: JobPlan | Refusal


def plan_job(request: JobRequest) -> JobPlan:
    """Return the plan of `choose_plan`, or explain its refusal.

    Raises:
        UserError: The job cannot run. The message says which options would give a quote.
    """
    outcome = choose_plan(request)
    if isinstance(outcome, JobPlan):
        return outcome
    if outcome.limit is Limit.NO_WORKER:
        way_out = _advise_portable_class(request) or "To post the job and wait for workers, name their --hardware"
        raise ConfigError(f"{outcome.problem}. {way_out}")
    remedies = [_describe_changes(changes) for changes in _find_remedies(request, outcome)]
    raise ConfigError(f"{outcome.problem}; use {', or '.join(remedies) or 'a smaller model'}")


def _advise_portable_class(request: JobRequest) -> str | None:
    """Return the options for the portable class, if it has workers and the options have ruled it out."""
    changes: dict[str, Any] = {}
    if request.options.compute_class not in (None, PORTABLE):
        changes["compute_class"] = PORTABLE
    if request.options.precision == "bf16":
        changes["precision"] = "fp32"
    with suppress(UserError):
        if changes and isinstance(choose_plan(replace(request, options=replace(request.options, **changes))), JobPlan):
            return f"For workers of the portable class, use {_describe_changes(changes)}"
    return None


def _find_remedies(request: JobRequest, refusal: Refusal) -> list[dict[str, Any]]:
    """Return the smallest sets of changed options that give a plan.

    The search is breadth-first. It ends, because each further change must pass one more of the finitely many checks.
    """
    frontier = [_Attempt({}, request, refusal)]
    while frontier:
        next_frontier = []
        for attempt in frontier:
            remedies = []
            for improved in _improve(attempt):
                if isinstance(improved.outcome, Refusal):
                    next_frontier.append(improved)
                    continue
                remedies.append(improved.changes)
                if len(remedies) == _MAX_REMEDIES:
                    break
            if remedies:
                return remedies
        frontier = next_frontier[:_MAX_REMEDIES]
    return []


def _improve(attempt: _Attempt) -> Iterator[_Attempt]:
    """Change one option of a refused attempt at a time, and yield the changes that pass the check that failed."""
    assert isinstance(attempt.outcome, Refusal)
    for name, values in _possible_changes(attempt.request).items():
        for value in values:
            try:
                request = _with_option(attempt.request, name, value)
                outcome = choose_plan(request)
            except UserError:  # This value contradicts another option.
                continue
            # Limits are checked in ascending order, so a higher one means that the failed check now passes.
            if isinstance(outcome, JobPlan) or outcome.limit > attempt.outcome.limit:
                yield _Attempt(attempt.changes | {name: value}, request, outcome)
            if isinstance(outcome, JobPlan):
                break


def _possible_changes(request: JobRequest) -> dict[str, list[Any]]:
    """Return values to try for each option. The options that change the training least come first."""
    model = request.model
    options = request.options
    rules = request.rules
    gpus = [name for name, hardware in HARDWARE.items() if hardware.has_gpu]
    replicas = options.replicas or 1
    changes: dict[str, list[Any]] = {}
    if options.microbatch_size:
        changes["microbatch_size"] = [1]
    if options.round_seconds:
        changes["round_seconds"] = [hyperparameters.MAX_ROUND_SECONDS]
    changes["batch_size"] = _halvings(options.batch_size or 1, 1)
    if not rules.local:
        if options.hardware or rules.online:
            changes["hardware"] = gpus
        if bids.weakest_verifier(options, rules.online) is None:
            changes["verifier_hardware"] = gpus
    if options.compute_class == PORTABLE:
        changes["compute_class"] = [NATIVE]
    changes["precision"] = ["fp32", "bf16"]
    if model.method == "lora":
        changes["lora_rank"] = _halvings(model.lora_rank, _MIN_ADVISED_LORA_RANK)
    elif model.is_pretrained:
        changes["method"] = ["lora"]
    changes["replicas"] = _halvings(replicas, 1)
    changes["uplink_mbps"] = [100, 1000]
    changes["seq_len"] = _halvings(model.seq_len, _MIN_ADVISED_SEQ_LEN)
    if model.is_pretrained and not OBJECTIVES[options.objective or DEFAULT_OBJECTIVE].uses_reference_model:
        max_stages = min(model.num_layers, rules.bounds.max_stages, rules.bounds.max_slots // replicas)
        changes["stages"] = [stages for stages in (2, 4, 8, 16) if stages <= max_stages]
    return {name: values for name, values in changes.items() if name not in request.fixed}


def _halvings(number: int, minimum: int) -> list[int]:
    """Return a half of the number, a quarter, and so on down to the minimum."""
    halvings = []
    while (number := number // 2) >= minimum:
        halvings.append(number)
    return halvings


def _with_option(request: JobRequest, name: str, value: Any) -> JobRequest:
    """Return the request that a changed option gives. Shorter sequences count as full, which is the worst case."""
    model, shape = request.model, request.shape
    if name in ("method", "lora_rank"):
        model = with_architecture(replace(model, **{name: value}), json.loads(model.architecture))
    if name == "seq_len":
        model = replace(model, seq_len=value)
        shape = replace(shape, mean_length=value)
    return replace(request, model=model, shape=shape, options=replace(request.options, **{name: value}))


def _describe_changes(changes: Mapping[str, Any]) -> str:
    settings = []
    for name, value in changes.items():
        if name in _OPTIONS_WITHOUT_FLAG:
            settings.append(f"{name} = {value} in --config")
        else:
            settings.append(f"--{name.replace('_', '-')} {value}")
    return " with ".join(settings)
