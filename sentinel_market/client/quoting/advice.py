"""Finds the options that would make a refused job run, or a slow job faster.

`quote.py` calls `plan_job` and `advise_on_speed`. A job is *refused* if it exceeds one of the `limits`, such as the
memory of a worker. A *remedy* is a set of changed options with which it passes. Each remedy is tested by planning the
job again with it. So a message names only options that lead to a quote.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from sentinel_market.client.quoting import bids, hyperparameters
from sentinel_market.client.quoting.limits import Limit, Refusal
from sentinel_market.client.quoting.planner import ACCEPTABLE_SECONDS, choose_plan
from sentinel_market.client.quoting.request import JobPlan, JobRequest
from sentinel_market.config.objectives import DEFAULT_OBJECTIVE, OBJECTIVES
from sentinel_market.costs.hardware import HARDWARE
from sentinel_market.models.architecture import with_architecture
from sentinel_market.utils.errors import ConfigError, UserError
from sentinel_market.utils.text import format_duration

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
        raise ConfigError(f"{outcome.problem}. To post the job and wait for workers, name their class with --hardware")
    remedies = [_describe_changes(changes) for changes in _find_remedies(request, outcome)]
    raise ConfigError(f"{outcome.problem}; use {', or '.join(remedies) or 'a smaller model'}")


def advise_on_speed(request: JobRequest, plan: JobPlan) -> tuple[str, ...]:
    """Return a warning if a local run has very long steps, or if verifiers with a GPU would halve a long job."""
    machines = plan.workload.machines
    if machines.local:
        batch_size = plan.spec.training.batch_size
        seconds = plan.workload.audit_seconds(batch_size)
        if seconds <= hyperparameters.max_audit_seconds(machines, request.options):
            return ()
        smaller = "a smaller --batch-size" if batch_size > 1 else "a shorter --seq-len"
        return (f"One audit takes about {format_duration(seconds)}. Consider {smaller}.",)
    if plan.seconds <= ACCEPTABLE_SECONDS or machines.verifier.has_gpu or machines.verifier.is_measured:
        return ()
    faster = choose_plan(_with_option(request, "verifier_hardware", "24gb"))
    if isinstance(faster, Refusal) or 2 * faster.seconds > plan.seconds:
        return ()
    return (
        "A verifier on a CPU holds this job back. If all verifiers have a GPU, --verifier-hardware 24gb "
        f"takes about {format_duration(faster.seconds)}.",
    )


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
    if rules.local:
        changes["verifier_hardware"] = ["cpu"]
        changes["precision"] = ["fp32"]
    else:
        if options.hardware or rules.online:
            changes["hardware"] = gpus
        if bids.weakest_verifier(options, rules.online) is None:
            changes["verifier_hardware"] = gpus
        changes["precision"] = ["fp32", "fp16"]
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
