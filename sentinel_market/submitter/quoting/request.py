"""The input (`JobRequest`) and the output (`JobPlan`) of the planner, which chooses a job's machines and settings."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Final

from sentinel_market.network.chain.deployer import MAX_JOB_SLOTS
from sentinel_market.network.chain.deployment import Bounds, Deployment
from sentinel_market.network.manifest import Network
from sentinel_market.protocol.costs.workload import Workload, training_seconds
from sentinel_market.protocol.job import JobSpec
from sentinel_market.submitter.quoting.bids import Bids, OnlineListings
from sentinel_market.train.config.options import Options
from sentinel_market.train.config.spec import DataSection, ModelSection, SamplingSection, StartSection
from sentinel_market.utils.amounts import TEST_CURRENCY

_HOUR: Final = 3600


@dataclass(frozen=True, kw_only=True)
class DataShape:
    """The size of the tokenized data.

    Attributes:
        sequences: The number of training sequences.
        examples: The number of examples in them. Several short examples can be packed into one sequence.
        mean_length: The mean number of tokens in a sequence, without its padding.
    """

    sequences: int
    examples: int
    mean_length: int
    held_out_sequences: int

    def examples_in(self, sequences: int) -> int:
        """Return how many examples this many sequences hold on average."""
        return round(sequences * self.examples / self.sequences)

    def sequences_for(self, examples: int) -> int:
        """Return the number of sequences that comes closest to this many examples. It undoes `examples_in`."""
        return max(1, round(examples * self.sequences / self.examples))


@dataclass(frozen=True, kw_only=True)
class NetworkRules:
    """What a quote must know of a network: the constants of its contracts, and who is online.

    Attributes:
        local: Whether all parties run on this machine.
        in_process: Whether the job is a local run, which has no parties, and to which no other rule applies.
        min_stake, min_deposit, countersignatures, grace_period, slashable_period: See `Deployment`.
        gas_price, storage_price, slashing_classes, test_token: See `Manifest`.
        fee_bps: The coordinator's fee, in basis points of the pay.
        bounds: The upper limits that the contract sets on a job's size, duration, prices and stake.
        submitter: The account that would pay, or "" if there is no key yet.
        admitted: The admitted verifiers, the least loaded first. It is None for a quote without a network.
        online: The workers and verifiers that are online. A local quote does not use them.
    """

    local: bool
    in_process: bool = False
    min_stake: int
    min_deposit: int
    countersignatures: int
    grace_period: int
    slashable_period: int
    gas_price: int = 0
    storage_price: int = 0
    fee_bps: int
    bounds: Bounds
    submitter: str = ""
    admitted: tuple[str, ...] | None = None
    online: OnlineListings = field(default_factory=OnlineListings)
    slashing_classes: tuple[str, ...] = ()
    test_token: bool = True

    @classmethod
    def from_network(cls, network: Network, deployment: Deployment) -> NetworkRules:
        """Return the constants of a running network. Its members are left out."""
        return cls(
            local=False,
            min_stake=deployment.min_stake,
            min_deposit=deployment.min_deposit,
            countersignatures=deployment.countersignatures,
            grace_period=deployment.grace_period,
            slashable_period=deployment.slashable_period,
            gas_price=network.gas_price,
            storage_price=network.storage_price,
            fee_bps=deployment.coordinator_fee_bps,
            bounds=deployment.bounds,
            slashing_classes=network.slashing_classes,
            test_token=network.test_token,
        )


LOCAL_RULES: Final = NetworkRules(
    local=True,
    min_stake=10**TEST_CURRENCY.decimals,
    min_deposit=10 ** (TEST_CURRENCY.decimals - 2),
    countersignatures=1,
    grace_period=20 * 60,
    slashable_period=40 * 60,
    fee_bps=200,
    bounds=Bounds(
        max_stages=128,
        max_slots=MAX_JOB_SLOTS,
        max_steps=100_000_000,
        max_duration=365 * 24 * _HOUR,
        max_allowed_workers=256,
        max_price=10 ** (9 + TEST_CURRENCY.decimals),
        max_stake=10 ** (9 + TEST_CURRENCY.decimals),
    ),
)
"""The rules that `LocalChain` deploys."""
LOCAL_RUN_RULES: Final = replace(LOCAL_RULES, in_process=True)


@dataclass(frozen=True, kw_only=True)
class JobRequest:
    """Everything that determines a plan, apart from the free memory of this machine.

    Attributes:
        data: The digest and the size in bytes of the tokenized data.
        start: The checkpoint from which the job continues. It is empty for a new job.
        absent_verifiers: The verifiers that have failed the earlier job. They are chosen only if no other can serve.
    """

    model: ModelSection
    data: DataSection
    shape: DataShape
    options: Options
    rules: NetworkRules
    start: StartSection
    absent_verifiers: tuple[str, ...] = ()
    sampling: SamplingSection | None = None


@dataclass(frozen=True, kw_only=True)
class OtherOffer:
    """The best offer in the kind of compute class, native or portable, that a plan has not taken.

    Attributes:
        cost: See `pricing.expected_cost`.
        obstacle: Why there is no such offer, or "". With an obstacle, `cost` and `seconds` are 0.
    """

    cost: int = 0
    seconds: float = 0.0
    obstacle: str = ""


@dataclass(frozen=True, kw_only=True)
class JobPlan:
    """A job file and the machines that it is planned for.

    Attributes:
        verifier_accounts: It is empty for a local run.
        workers, verifiers: The listed machines that could take the job. A local job has none.
        stake: The stake of a slot that those workers can reserve, in base units.
        other_offer: It is None for a local job, and if the options name the class.
    """

    workload: Workload
    spec: JobSpec
    verifier_accounts: tuple[str, ...]
    workers: Bids | None = None
    verifiers: Bids | None = None
    stake: int | None = None
    other_offer: OtherOffer | None = None

    @property
    def seconds(self) -> float:
        """The estimated training time, in seconds."""
        return training_seconds(self.workload, self.spec)
