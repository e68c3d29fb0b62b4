"""The input (`JobRequest`) and the output (`JobPlan`) of the planner, which chooses a job's machines and settings."""

import math
from dataclasses import dataclass, field
from functools import cached_property

from sentinel_market.network.chain.deployment import Bounds, Deployment
from sentinel_market.network.manifest import Network
from sentinel_market.node.machine.judges import CourtState
from sentinel_market.protocol.job import JobSpec, is_slashable
from sentinel_market.protocol.limits import DEFAULT_CAPS, StorageCaps
from sentinel_market.protocol.listing import ListedRole, Listing
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.job_time import JobWorkload, start_seconds, working_seconds
from sentinel_market.train.planning.plan import TrainRequest


@dataclass(frozen=True, kw_only=True)
class MarketState:
    """The state of a network: the constants of its contracts, and the machines that are online.

    Attributes:
        min_stake, min_deposit, countersignatures, grace_period, slashable_period: See `Deployment`.
        gas_price, storage_price, slashing_classes, test_token: See `Manifest`.
        chain_seconds: See `JobWorkload`.
        fee_bps: The coordinator's fee, in basis points of the pay.
        bounds: The upper limits that the contract sets on a job's size, duration, prices and stake.
        submitter: The account that would pay, or "" if there is no key yet.
        admitted: The admitted verifiers, the least loaded first.
        online: The workers and verifiers that are online.
        is_model_private: Whether the job's model is a folder, or is gated or private on the Hub.
        caps: The coordinator's limits on what a job stores.
    """

    min_stake: int
    min_deposit: int
    countersignatures: int
    grace_period: int
    slashable_period: int
    gas_price: int = 0
    storage_price: int = 0
    chain_seconds: float = field(default=6.0, compare=False)
    fee_bps: int
    bounds: Bounds
    submitter: str = ""
    admitted: tuple[str, ...] = ()
    online: tuple[Listing, ...] = ()
    is_model_private: bool = False
    caps: StorageCaps = DEFAULT_CAPS
    slashing_classes: tuple[str, ...] = ()
    test_token: bool = True

    @classmethod
    def from_network(cls, network: Network, deployment: Deployment) -> MarketState:
        """Return the constants of a running network. Its members are left out."""
        return cls(
            min_stake=deployment.min_stake,
            min_deposit=deployment.min_deposit,
            countersignatures=deployment.countersignatures,
            grace_period=deployment.grace_period,
            slashable_period=deployment.slashable_period,
            gas_price=network.gas_price,
            storage_price=network.storage_price,
            # The record waits for its confirmations. Then the coordinator and a worker each wait for half a poll.
            chain_seconds=(network.confirmations + 1) * network.poll_seconds,
            fee_bps=deployment.coordinator_fee_bps,
            bounds=deployment.bounds,
            slashing_classes=network.slashing_classes,
            test_token=network.test_token,
        )

    def list_online(self, role: ListedRole) -> list[Listing]:
        """Return the listings of the workers or of the verifiers."""
        return [listing for listing in self.online if listing.role == role]

    def serves_model(self, listing: Listing) -> bool:
        """Return whether a machine would use the job's model for this submitter."""
        return not self.is_model_private or listing.serves_private_model(self.submitter)

    def describe_court(self, spec: JobSpec) -> CourtState:
        """Return the network's means to slash in a job."""
        listings = [listing for listing in self.list_online("verifier") if listing.account in self.admitted]
        return CourtState(
            slashing=tuple(
                item for item in spec.classes if is_slashable(item, self.slashing_classes, test_token=self.test_token)
            ),
            judges=tuple(filter(self.serves_model, listings)),
            countersignatures=self.countersignatures,
            slashable_period=self.slashable_period,
        )


@dataclass(frozen=True, kw_only=True)
class JobRequest(TrainRequest):
    """The trainer's request, with the market's options and the network that is to run it.

    Attributes:
        absent_verifier: The verifier that has failed the earlier job, if any. It is chosen only if no other can serve.
        uploads_start: Whether this machine has to upload the starting checkpoint, if the job has one.
    """

    options: Options
    market: MarketState
    absent_verifier: str = ""
    uploads_start: bool = True


@dataclass(frozen=True, kw_only=True)
class JobPlan:
    """A job file and the machines that it is planned for.

    Attributes:
        workload: The job's main class on the worker that sets the pace, and on the verifier.
        workers: The workers that are expected to claim the slots.
        asked_price: What the median of the chosen workers asks for a step, in base units.
    """

    workload: JobWorkload
    spec: JobSpec
    workers: tuple[Listing, ...]
    verifier: Listing
    asked_price: int

    @cached_property
    def seconds(self) -> float:
        """The estimated training time, in seconds."""
        return self._estimate_seconds(self.spec.parallelism.replicas)

    @property
    def total_seconds(self) -> int:
        """The estimated duration once all workers are there and have loaded the model."""
        return math.ceil(start_seconds(self.spec, self.workload) + self.workload.chain_seconds + self.seconds)

    @cached_property
    def longest_seconds(self) -> float:
        """The estimated training time if only `min_replicas` replicas join."""
        return self._estimate_seconds(self.spec.min_replicas)

    def _estimate_seconds(self, num_staffed: int) -> float:
        workloads = [self.workload.on_worker(self.spec, worker.machine) for worker in self.workers]
        ending = self.workload.checkpoint_seconds + self.workload.evaluation_seconds
        return working_seconds(self.spec, workloads, num_staffed) + ending
