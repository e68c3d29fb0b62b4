"""Chooses the machines for a job, and fits the job file (its training settings) to them.

`choose_plan` makes one plan for each candidate machine, and picks among the plans that pass the `limits`. The
candidates are the machines of the online workers, or *classes*: the typical machines in `costs.hardware`. With online
workers, a plan also gets their *bids*, the predicted prices of a step. A local job has only this machine.
"""

from __future__ import annotations

import re
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import Final

from sentinel_market.client.options import given_or
from sentinel_market.client.quoting import bids, hyperparameters
from sentinel_market.client.quoting.hardware import hardware_class, local_machines, verifier_class
from sentinel_market.client.quoting.limits import Limit, Refusal, check_limits
from sentinel_market.client.quoting.pricing import keep_affordable
from sentinel_market.client.quoting.request import JobPlan, JobRequest
from sentinel_market.config.job import JobSpec, ParallelismSection, Precision
from sentinel_market.config.objectives import DEFAULT_OBJECTIVE
from sentinel_market.costs.hardware import HARDWARE, Hardware, JobMachines
from sentinel_market.costs.workload import Workload
from sentinel_market.training.memory import needs_activation_checkpointing

ACCEPTABLE_SECONDS: Final = 3600
"""Any machines that finish a job within this time are fast enough."""
_ACCEPTABLE_SLOWDOWN: Final = 3
"""A longer job may be this many times slower on the chosen machines than on the fastest."""


def choose_plan(request: JobRequest) -> JobPlan | Refusal:
    """Return the plan for the cheapest workers that are fast enough, or for the class that the options name.

    If no workers can run the job, return the refusal that passed the most checks. The largest machine wins a tie.
    """
    options, rules = request.options, request.rules
    parallelism = ParallelismSection(stages=given_or(options.stages, 1), replicas=given_or(options.replicas, 1))
    if rules.local:
        machines = local_machines(options, parallelism.stages * parallelism.replicas)
        return _fit_microbatches(request, parallelism, machines)

    online = None if options.hardware else rules.online
    plans: list[JobPlan] = []
    refusals: list[Refusal] = []
    for worker in sorted(_candidate_hardware(request, online), key=attrgetter("gpu_bytes", "host_bytes")):
        verifier = bids.weakest_verifier(options, rules.online) or verifier_class(worker, options)
        machines = JobMachines(local=False, worker=worker, verifier=verifier, ruling_period=rules.ruling_period)
        outcome = _fit_microbatches(request, parallelism, machines)
        if online is not None and isinstance(outcome, JobPlan):
            outcome = _attach_bids(request, outcome, online)
        if isinstance(outcome, JobPlan):
            plans.append(outcome)
        else:
            refusals.append(outcome)

    if not plans:
        return max(reversed(refusals), key=lambda refusal: refusal.limit)
    max_seconds = max(ACCEPTABLE_SECONDS, _ACCEPTABLE_SLOWDOWN * min(plan.seconds for plan in plans))
    return min((plan for plan in plans if plan.seconds <= max_seconds), key=_asked_pay)


def _candidate_hardware(request: JobRequest, online: bids.OnlineListings | None) -> list[Hardware]:
    options = request.options
    if options.hardware:
        return [hardware_class(options.hardware, options)]
    if online is None:
        return [hardware_class(name, options) for name in HARDWARE]
    # Without candidates, plan for the largest class. Then the refusal names the lack of workers, and not their memory.
    return bids.candidate_workers(request.model, options, online) or [HARDWARE["80gb"]]


def _asked_pay(plan: JobPlan) -> int:
    """Return what the workers ask for the job. Plans for classes all tie at 0, so the smallest class wins."""
    return plan.bids.price * plan.spec.training.steps if plan.bids else 0


def _attach_bids(request: JobRequest, plan: JobPlan, online: bids.OnlineListings) -> JobPlan | Refusal:
    """Return the plan with the workers that are expected to take it. The slowest of them sets its time."""
    worker_bids = bids.collect_bids(plan.spec, request.options, online)
    worker_bids = keep_affordable(worker_bids, plan.spec, request.options, rules=request.rules)
    if not worker_bids.is_complete:
        return Refusal(Limit.NO_WORKER, worker_bids.describe_shortage())
    slowest = bids.weakest_hardware([Hardware.from_machine(bid.listing.machine) for bid in worker_bids.expected])
    workload = replace(plan.workload, machines=replace(plan.workload.machines, worker=slowest))
    return JobPlan(workload, plan.spec, worker_bids)


def _fit_microbatches(request: JobRequest, parallelism: ParallelismSection, machines: JobMachines) -> JobPlan | Refusal:
    """Halve the microbatch size until the job runs on these machines. A size that the options give is kept."""
    options = request.options
    default_precision: Precision = "fp16" if machines.worker.has_gpu else "fp32"
    workload = Workload(
        model=request.model,
        parallelism=parallelism,
        mean_length=request.shape.mean_length,
        machines=machines,
        precision=options.precision or default_precision,
        objective=given_or(options.objective, DEFAULT_OBJECTIVE),
    )
    microbatch_size = options.microbatch_size or hyperparameters.choose_microbatch_size(workload)
    while True:
        plan = _build_plan(request, replace(workload, microbatch_size=microbatch_size))
        activation_checkpointing = needs_activation_checkpointing(plan.spec, stage=0)
        if activation_checkpointing:
            plan = _build_plan(request, replace(plan.workload, activation_checkpointing=True))
        refusal = next(check_limits(plan, options), None)
        microbatch_size = plan.spec.training.microbatch_size // 2
        if options.microbatch_size is not None or microbatch_size == 0:
            return refusal or plan
        # On a CPU, keep halving until no activation checkpointing is needed. That is faster than recomputing.
        if refusal is None and (machines.worker.has_gpu or not activation_checkpointing):
            return plan


def _build_plan(request: JobRequest, workload: Workload) -> JobPlan:
    """Fill in the job file for a workload. The limits are not checked here."""
    model, options = request.model, request.options
    training = hyperparameters.plan_training(workload, request.shape, options, pretrained=model.is_pretrained)
    # A job's name has at most 64 characters, and "-tuned" takes 6 of them.
    default_name = re.sub(r"[^A-Za-z0-9.]+", "-", Path(model.name).name).strip(".-")[:58] or "model"
    spec = JobSpec(
        name=given_or(options.name, f"{default_name}-tuned"),
        seed=given_or(options.seed, 0),
        model=model,
        data=replace(request.data, mean_length=request.shape.mean_length),
        training=training,
        rounds=hyperparameters.plan_rounds(workload, training, options),
        parallelism=workload.parallelism,
        verification=hyperparameters.plan_verification(workload, training, options),
        start=request.start,
    )
    return JobPlan(workload, spec.checked())
