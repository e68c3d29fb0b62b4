"""Ranks the listed workers and verifiers, and checks whether they could take a job. All functions are pure.

Nobody verifies a listing, so the rules keep a single false listing from setting the budget or the stake.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, TypeVar

from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.estimates.memory import choose_memory_plan
from sentinel_market.estimates.workload import stored_base_bytes
from sentinel_market.node.estimates import machines
from sentinel_market.node.estimates.workload import JobWorkload
from sentinel_market.protocol.costs.rates import usual_hourly_price
from sentinel_market.protocol.costs.storage import verifier_disk_bytes, worker_disk_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import MAX_AMOUNT, ListedRole, Listing, Machine
from sentinel_market.submitter.quoting import pricing
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest, MarketState
from sentinel_market.submitter.quoting.verifiers import is_avoided
from sentinel_market.train.planning.fitting import find_memory_shortage
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import ConfigError, Obstacle
from sentinel_market.utils.text import format_count, format_gigabytes

W = TypeVar("W", bound=JobWorkload)

_STANDARD_BATCH_SIZE: Final = 8
"""The batch size of the reference step by which machines are compared."""
_PLAUSIBLE_FACTOR: Final = 10
"""A worker is overpriced if it costs this many times as much as the verifier's machine at its usual price."""
_LOAD_TOLERANCE: Final = 2
"""A verifier with less load is preferred if it costs at most this many times as much as the cheapest."""
_HOME_LINK: Final = {"uplink": 20_000_000, "max_downlink": None, "round_trip_ms": 100}


@dataclass(frozen=True, kw_only=True)
class Ranking:
    """The machines of one role in a compute class, the best first.

    Attributes:
        needed: How many machines the job needs.
        num_replicas: The job can use up to `needed * num_replicas` machines, because a swarm need not be full.
        obstacles: One obstacle for each machine that was removed from `listings`.
    """

    role: ListedRole
    needed: int
    num_replicas: int = 1
    listings: Sequence[Listing]
    obstacles: tuple[Obstacle, ...] = ()

    def without(self, findings: Mapping[Listing, Obstacle | None]) -> Ranking:
        """Return the ranking without the machines that have an obstacle."""
        remaining = [listing for listing in self.listings if not findings.get(listing)]
        return replace(self, listings=remaining, obstacles=(*self.obstacles, *filter(None, findings.values())))

    def take(self) -> tuple[Listing, ...]:
        """Return the best machines for the job. If too few are left, raise ConfigError with the commonest obstacle."""
        if len(self.listings) >= self.needed:
            return tuple(self.listings[: self.needed * self.num_replicas])
        needs = format_count(self.needed, self.role)
        problem = f"the job needs {needs}, and {len(self.listings)} of those online could take it"
        if not self.obstacles:
            raise ConfigError(f"{problem}; try again later, or use fewer --stages")
        [(obstacle, count)] = Counter(self.obstacles).most_common(1)
        raise ConfigError(f"{problem} ({obstacle.reason}: {count}); {obstacle.way_out}")


def rank_verifiers(request: JobRequest, verifiers: Ranking, workload: JobWorkload) -> Ranking:
    """Put the idle verifiers first, and then the cheap ones. Verifiers of similar cost keep their order of load."""
    costs = {item: _standard_cost(workload, item.machine, item.hourly_price) for item in verifiers.listings}
    tolerated = _LOAD_TOLERANCE * min(costs.values())

    def sort_key(item: Listing) -> tuple[bool, bool, float]:
        # All costs up to the tolerated one count as equal.
        return is_avoided(request, item.account), item.is_busy, max(costs[item], tolerated)

    ranked = sorted(costs, key=sort_key)
    return replace(verifiers, listings=ranked)


def rank_workers(workers: Ranking, workload: JobWorkload, compute_class: ComputeClass) -> tuple[Ranking, list[Listing]]:
    """Put the idle workers first, and then the cheap ones. Overpriced workers come last.

    Returns:
        The ranking, and the workers with a plausible price, cheapest first. Only plausible prices count for the median,
        so that false listings cannot move the median at will.
    """
    costs = {
        item: _standard_cost(on_worker(workload, item, compute_class), item.machine, item.hourly_price)
        for item in workers.listings
    }
    usual_price = usual_hourly_price(flops=workload.verifier.half_flops)
    limit = _PLAUSIBLE_FACTOR * _standard_cost(workload, workload.verifier, usual_price)
    by_cost = sorted(workers.listings, key=lambda item: costs[item])
    min_hourly_price = usual_hourly_price(flops=0) // _PLAUSIBLE_FACTOR
    plausible = [item for item in by_cost if costs[item] <= limit and item.hourly_price >= min_hourly_price]
    ranked = sorted(by_cost, key=lambda item: (costs[item] > limit, item.is_busy))
    return replace(workers, listings=ranked), plausible


def as_worker(verifier: Listing) -> Listing:
    """Return a stand-in for a worker that has yet to come: the verifier's machine on a home link, at the usual pay."""
    machine = verifier.machine.model_copy(update=_HOME_LINK)
    terms = {"hourly_price": usual_hourly_price(flops=machine.half_flops), "max_stake": MAX_AMOUNT, "is_busy": False}
    return verifier.model_copy(update={"role": "worker", "machine": machine, "has_default_price": True, **terms})


def on_worker(workload: W, worker: Listing, compute_class: ComputeClass) -> W:
    """Return the workload on a worker's machine. A worker that lacks the job's main class takes the portable class."""
    is_portable = workload.portable or compute_class not in worker.machine.classes
    return replace(workload, hardware=worker.machine, portable=is_portable)


def _standard_cost(workload: JobWorkload, machine: Machine, hourly_price: int) -> float:
    """Return a machine's hourly price times its seconds for a standard step. It only serves to compare machines."""
    seconds = replace(workload, hardware=machine).step_seconds(_STANDARD_BATCH_SIZE, bits=2)
    # The submitter's waiting is priced like a rented CPU, so that a very slow machine ranks low even if it is free.
    return (hourly_price + usual_hourly_price(flops=0)) * max(machines.MIN_STEP_SECONDS, seconds)


def find_exclusion(request: JobRequest, listing: Listing, classes: Sequence[ComputeClass]) -> Obstacle | None:
    """Return an obstacle if a machine cannot take the job with any settings. A worker needs only one of the classes."""
    allowed = [account.lower() for account in request.options.allowed_workers]
    if listing.role == "worker" and allowed and listing.account.lower() not in allowed:
        return Obstacle("not among --allow-workers", "allow a worker that is online")
    if not request.market.serves_model(listing):
        submitter = request.market.submitter or "YOUR_ADDRESS"
        return Obstacle(
            "not serving you a model that is not public",
            f"choose a public model, or ask the owners to add --private-for {submitter}",
        )
    # All fields of the class are compared, because a listing could pair a real id with a false name.
    missing = [item for item in classes if item not in listing.machine.classes]
    if missing and (listing.role == "verifier" or len(missing) == len(classes)):
        way_out = "try again later" if missing[0].is_portable else "use --compute-class portable"
        return Obstacle(f"not of the compute class {missing[0]}", way_out)
    return None


def find_worker_misfit(spec: JobSpec, listing: Listing, market: MarketState) -> Obstacle | None:
    """Return an obstacle if a worker lacks the resources or the speed for a job."""
    spec = listing.machine.choose_class(spec)
    disk_bytes = worker_disk_bytes(spec) if spec.is_swarm else 0  # A listing's disk limits only a swarm's files.
    shortage = _find_shortage(spec, listing, stages=spec.parallelism.stages, disk_bytes=disk_bytes)
    if shortage:
        return shortage
    if not machines.is_fast_enough(spec, listing.machine):
        return Obstacle("too slow", "use a longer --step-seconds")
    workload = machines.workload_on(spec, listing.machine)
    return machines.find_missed_round(workload, spec, grace_period=market.grace_period)


def find_worker_obstacle(request: JobRequest, plan: JobPlan, listing: Listing, *, stake: int) -> Obstacle | None:
    """Return an obstacle if a worker could not train a planned job, or would not accept its terms."""
    misfit = find_worker_misfit(plan.spec, listing, request.market)
    if misfit:
        return misfit
    if stake > listing.max_stake:
        return Obstacle(f"not able to reserve a stake of {show_amount(stake)}", "use a lower --stake")
    return pricing.find_price_excess(request.options, "price", pricing.worker_price(plan.spec, [listing]))


def find_verifier_obstacle(request: JobRequest, plan: JobPlan) -> Obstacle | None:
    """Return an obstacle if a plan's verifier could not check the job, or would not accept its terms."""
    return (
        _find_shortage(plan.spec, plan.verifier, stages=1, disk_bytes=verifier_disk_bytes(plan.spec))
        or machines.find_verifier_delay(plan.spec, plan.verifier.machine)
        or pricing.find_price_excess(request.options, "verifier_price", pricing.verifier_price(plan, request.market))
    )


def _find_shortage(spec: JobSpec, listing: Listing, *, stages: int, disk_bytes: int = 0) -> Obstacle | None:
    """Check the disk and the memory. The disk holds `disk_bytes`, and 1 / `stages` of the model."""
    way_out = "use a smaller model, or LoRA with --quantization nf4"
    if disk_bytes:
        smaller = "fewer --replicas or --bits" if listing.role == "verifier" else "a smaller model"
        way_out = f"use {smaller}, or ask a {listing.role}'s owner for a higher --max-disk-gb"
    if spec.model.is_on_hub:  # A model in a folder is never downloaded.
        disk_bytes += stored_base_bytes(spec.model, stages)
    if disk_bytes > listing.machine.disk_bytes:
        return Obstacle(f"less than {format_gigabytes(disk_bytes)} of disk", way_out)
    smallest = choose_memory_plan(machines.memory_plans(spec, listing.machine, listing.role))
    shortage = find_memory_shortage(spec, smallest, listing.machine)
    if shortage and listing.role == "worker":
        return Obstacle(shortage.reason, f"split the model with more --stages, or {shortage.way_out}")
    return shortage
