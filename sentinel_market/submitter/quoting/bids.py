"""Predicts which of the listed workers and verifiers would take a job, and their prices. All functions are pure.

A *bid* is the lowest price of a step, in base units, for which a machine serves the job. It follows from the machine's
listing, which nobody verifies.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from sentinel_market.node.estimates import machines
from sentinel_market.protocol.costs import fees, rates
from sentinel_market.protocol.costs.storage import verifier_disk_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import ListedRole, Listing, Machine
from sentinel_market.submitter.options import Options
from sentinel_market.train.config.spec import ComputeClass
from sentinel_market.train.estimates.memory import choose_memory_plan
from sentinel_market.train.estimates.workload import stored_base_bytes
from sentinel_market.train.planning.fitting import find_memory_shortage
from sentinel_market.utils.errors import Obstacle
from sentinel_market.utils.text import format_gigabytes

_MAX_CANDIDATES: Final = 3


@dataclass(frozen=True, kw_only=True)
class OnlineListings:
    """The listings that a coordinator reports.

    Attributes:
        submitter: The account that would post the job.
        is_model_private: Whether the job's model is a folder, or is gated or private on the hub.
    """

    workers: tuple[Listing, ...] = ()
    verifiers: tuple[Listing, ...] = ()
    submitter: str = ""
    is_model_private: bool = False

    @classmethod
    def from_listings(cls, listings: Sequence[Listing], *, submitter: str = "") -> OnlineListings:
        """Split the listings into those of workers and those of verifiers."""
        return cls(
            workers=tuple(listing for listing in listings if listing.role == "worker"),
            verifiers=tuple(listing for listing in listings if listing.role == "verifier"),
            submitter=submitter,
        )

    def serves_model(self, listing: Listing) -> bool:
        """Return whether a machine would use the job's model for this submitter."""
        return not self.is_model_private or listing.serves_private_model(self.submitter)

    def find_verifier(self, account: str) -> Listing | None:
        """Return a verifier's listing, or None if it is not online."""
        return next((listing for listing in self.verifiers if listing.account.lower() == account.lower()), None)


class Bid(NamedTuple):
    """A machine that could take a job, and its price of a step."""

    listing: Listing
    price: int


@dataclass(frozen=True, kw_only=True)
class Bids:
    """The workers or the verifiers that could take a job.

    Attributes:
        needed: How many of them the job needs.
        bids: In the order in which they are expected to get the job.
        rejections: The number of the other machines, by their obstacle.
    """

    role: ListedRole
    needed: int
    bids: tuple[Bid, ...] = ()
    rejections: Counter[Obstacle] = field(default_factory=Counter)

    @property
    def is_complete(self) -> bool:
        """Whether there are enough."""
        return len(self.bids) >= self.needed

    @property
    def expected(self) -> tuple[Bid, ...]:
        """The machines that are expected to get the job."""
        return self.bids[: self.needed]

    @property
    def price(self) -> int:
        """The lowest price of a step that all expected machines accept."""
        return max(bid.price for bid in self.expected)

    @property
    def is_busy(self) -> bool:
        """Whether the job has to wait for one of the expected machines."""
        return any(bid.listing.is_busy for bid in self.expected)

    def without(self, is_excluded: Callable[[Bid], bool], obstacle: Obstacle) -> Bids:
        """Return the bids without the excluded ones, which count as rejected."""
        remaining = tuple(bid for bid in self.bids if not is_excluded(bid))
        rejections = self.rejections + Counter({obstacle: len(self.bids) - len(remaining)})
        return replace(self, bids=remaining, rejections=rejections)

    def describe_shortage(self) -> Obstacle:
        """Describe the shortage, with the way out of the most common obstacle."""
        needs = f"a {self.role}" if self.needed == 1 else f"{self.needed} {self.role}s"
        problem = f"the job needs {needs}, and {len(self.bids) or 'none'} of those online could take it"
        if not (common := self.rejections.most_common(3)):
            return Obstacle(problem, "try again later, or ask for fewer")
        reasons = ", ".join(f"{obstacle.reason}: {count}" for obstacle, count in common)
        return Obstacle(f"{problem} ({reasons})", common[0][0].way_out)


def candidate_machines(compute_class: ComputeClass, options: Options, online: OnlineListings) -> list[Machine]:
    """Return the workers' machines that are worth a plan: the cheapest for their speed, and the largest.

    A swarm's cut must also suit the slowest device and the slowest link among the cheap workers that it needs.
    """
    willing = [listing for listing in online.workers if not _find_exclusion(listing, compute_class, options, online)]
    by_value = sorted(
        willing, key=lambda item: (item.is_busy, item.hourly_price / item.machine.class_flops(compute_class))
    )
    by_size = sorted(willing, key=lambda listing: (-listing.machine.gpu_bytes, -listing.machine.host_bytes))
    machines = [listing.machine for listing in by_value[:_MAX_CANDIDATES] + by_size[:_MAX_CANDIDATES]]
    if options.replicas > 1 and by_value:
        needed = [listing.machine for listing in by_value[: options.replicas * (options.stages or 1)]]
        machines.append(min(needed, key=lambda machine: machine.class_flops(compute_class)))
        machines.append(min(needed, key=lambda machine: machine.uplink))
    return list(dict.fromkeys(machines))


def candidate_verifiers(compute_class: ComputeClass, listings: Sequence[Listing]) -> list[Machine]:
    """Return the verifiers' machines that are worth a plan: the first of each group of similar speed."""
    candidates: list[Machine] = []
    for listing in listings:
        if compute_class not in listing.machine.classes:
            continue
        ratios = (listing.machine.class_flops(compute_class) / other.class_flops(compute_class) for other in candidates)
        if all(max(ratio, 1 / ratio) > machines.VERIFIER_TOLERANCE for ratio in ratios):
            candidates.append(listing.machine)
    return candidates


def collect_bids(
    spec: JobSpec,
    listings: Sequence[Listing],
    empty: Bids,
    *,
    options: Options,
    online: OnlineListings,
    gas_price: int,
    grace_period: int,
) -> Bids:
    """Return the bids of these machines in their order, for the role and the number that `empty` has."""
    bids = []
    rejections: Counter[Obstacle] = Counter()
    for listing in listings:
        obstacle = _find_exclusion(listing, spec.compute_class, options, online)
        if obstacle := obstacle or _find_misfit(spec, listing, grace_period):
            rejections[obstacle] += 1
        elif listing.role == "worker":
            bids.append(Bid(listing, worker_price(spec, listing)))
        else:
            bids.append(Bid(listing, verifier_price(spec, listing, empty.needed, gas_price=gas_price)))
    return replace(empty, bids=tuple(bids), rejections=rejections)


def worker_price(spec: JobSpec, listing: Listing) -> int:
    """Return the lowest price of a step at which a worker claims a slot."""
    return rates.step_price(listing.hourly_price, machines.worker_seconds(spec, listing.machine))


def verifier_price(spec: JobSpec, listing: Listing, num_verifiers: int, *, gas_price: int) -> int:
    """Return the lowest price of a step at which a verifier serves a job."""
    seconds = machines.verifier_seconds(spec, listing.machine)
    return fees.min_verifier_price(
        spec, num_verifiers, gas_price, hourly_price=listing.hourly_price, busy_seconds=seconds
    )


def start_fee(spec: JobSpec, listing: Listing, num_verifiers: int, *, gas_price: int) -> int:
    """Return the lowest start fee for which a verifier accepts a job."""
    seconds = machines.workload_on(spec, listing.machine).start_seconds(spec)
    return fees.min_start_fee(spec, num_verifiers, gas_price, hourly_price=listing.hourly_price, start_seconds=seconds)


def _find_exclusion(
    listing: Listing, compute_class: ComputeClass, options: Options, online: OnlineListings
) -> Obstacle | None:
    """Return an obstacle if the job excludes a machine, or the machine excludes the model."""
    allowed = options.allowed_workers if listing.role == "worker" else ()
    if allowed and listing.account.lower() not in map(str.lower, allowed):
        return Obstacle("not among --allow-workers", "allow a worker that is online")
    if not online.serves_model(listing):
        return Obstacle(
            "not serving you a model that is not public",
            f"choose a public model, or ask the owners to add --private-for {online.submitter or 'YOUR_ADDRESS'}",
        )
    if compute_class not in listing.machine.classes:  # Whole values count, because a real id can have a false name.
        precision = " with --precision fp32" if options.precision == "bf16" else ""
        way_out = "try again later" if compute_class.kind == "portable" else f"use --compute-class portable{precision}"
        return Obstacle(f"not of the compute class {compute_class}", way_out)
    return None


def _find_misfit(spec: JobSpec, listing: Listing, grace_period: int) -> Obstacle | None:
    """Return an obstacle if a machine lacks the sandbox, the memory, the disk or the speed for the job."""
    if spec.has_code and listing.sandbox != spec.sandbox:
        reason = f"not running Python rewards in the sandbox {spec.sandbox}"
        return Obstacle(reason, "use built-in rewards, or train on this machine with --local")
    machine, is_worker = listing.machine, listing.role == "worker"
    need = choose_memory_plan(machines.memory_plans(spec, machine, listing.role))
    if shortage := find_memory_shortage(spec, need, machine):
        return shortage
    model = spec.model
    disk_bytes = stored_base_bytes(model, spec.parallelism.stages if is_worker else 1)
    if model.is_on_hub and disk_bytes > machine.disk_bytes:  # A folder is there already, or not at all.
        nf4 = "--quantization nf4, or " if model.method == "lora" and model.quantization == "none" else ""
        return Obstacle(f"less than {format_gigabytes(disk_bytes)} of disk", f"use {nf4}a smaller model")
    if is_worker and not machines.is_fast_enough(spec, machine):
        return Obstacle("too slow", "use a longer --step-seconds")
    if is_worker:
        return machines.find_missed_round(machines.workload_on(spec, machine), spec, grace_period=grace_period)
    if (needed := verifier_disk_bytes(spec) + model.is_on_hub * disk_bytes) > machine.disk_bytes:
        way_out = "use fewer --replicas or --bits, or ask a verifier's owner for a higher --max-disk-gb"
        return Obstacle(f"less than {format_gigabytes(needed)} of disk", way_out)
    return machines.find_verifier_delay(spec, machine)
