"""The JSON for an *open run*, which is a pool with its jobs. `page/runs.py` builds it.

Amounts are text with the currency's symbol, and times are seconds of the chain's clock.
"""

from dataclasses import dataclass

from sentinel_market.coordinator.page.views.job import JobDetailView, JobSummary, PayView
from sentinel_market.coordinator.page.views.market import LeaderView
from sentinel_market.coordinator.page.views.successors import RunCurves, RunJobView
from sentinel_market.network.manifest import TEST_CHAIN_IDS, Network
from sentinel_market.protocol.pool import PoolState, Proposal
from sentinel_market.utils.settings import host_of


@dataclass(frozen=True, kw_only=True)
class PlanView:
    """What a pool was opened with. The organizer has written all of its text, and nobody has checked it.

    Attributes:
        architecture: The family, the sizes and the number of parameters. The verifier checks them at the acceptance.
        model: The name of the pretrained base model, or "".
        step_tokens: The mean number of tokens in a step, without padding.
        validation_coverage: The sequences on which each validation loss is measured.
        min_replicas: The fewest replicas with which the job trains.
        settings: The recipe, as pairs of a title and a value.
    """

    proposal: Proposal
    model: str
    architecture: str
    steps: int
    step_tokens: int
    validation_coverage: str
    stages: int
    replicas: int
    min_replicas: int
    settings: list[tuple[str, str]]


@dataclass(frozen=True, kw_only=True)
class RunSummary:
    """An open run on the front page.

    Attributes:
        number: The number of its pool.
        problem: Why nobody should pledge to the pool, or "".
        plan: None if the pool's job file or proposal is invalid.
        percent: The pledged share of the target, rounded down.
        closes_at: Pledges are taken before this time.
        job: The newest job that was posted, unless that is a rejected successor.
        trained_steps: The steps of the newest model, over all jobs.
        planned_steps: The steps that it will have if the newest job finishes.
        loss: The newest validation loss, in nats.
        num_workers: The number of slots that are held.
    """

    number: int
    state: PoolState
    problem: str
    plan: PlanView | None
    pledged: str
    target: str
    percent: int
    num_backers: int
    closes_at: int
    job: JobSummary | None
    trained_steps: int
    planned_steps: int
    loss: float | None
    num_workers: int


@dataclass(frozen=True, kw_only=True)
class PriceView:
    """A part of the budget over all steps, beside what the network's prices come to."""

    name: str
    offered: str
    usual: str
    is_high: bool
    is_refundable: bool


@dataclass(frozen=True, kw_only=True)
class ChainView:
    """What a browser wallet needs to know.

    Attributes:
        id: The chain id, as text because it may not fit in a float.
        is_public: Whether wallets have their own nodes of this chain. They cannot use the coordinator's relay.
        local_node: The URL of a Hardhat node, which only a wallet on the operator's machine can reach.
        token: The address of the currency.
    """

    id: str
    is_public: bool
    local_node: str | None
    token: str
    symbol: str
    decimals: int
    has_faucet: bool


def build_chain_view(network: Network) -> ChainView:
    """Return the view of a network's chain. It names no remote node, whose URL may contain an API key."""
    host = host_of(network.rpc[0])
    has_local_node = network.temporary and host.startswith("127.0.0.1:")
    return ChainView(
        id=str(network.chain_id),
        is_public=not network.temporary and network.chain_id not in TEST_CHAIN_IDS,
        local_node=f"http://{host}" if has_local_node else None,
        token=network.contracts["Token"],
        symbol=network.symbol,
        decimals=network.decimals,
        has_faucet=network.faucet,
    )


@dataclass(frozen=True, kw_only=True)
class TextView:
    """A fixed prompt, and the text that directly follows it. That may hold any character."""

    prompt: str
    completion: str


@dataclass(frozen=True, kw_only=True)
class GenerationView:
    """What the verifier says that the checkpoint after `steps` steps of the job with the number `job` writes."""

    job: int
    steps: int
    verifier: str
    texts: list[TextView]


@dataclass(frozen=True, kw_only=True)
class RunDetailView:
    """The page of an open run.

    Attributes:
        missing: What the pool lacks of its target, rounded up.
        terms: Pairs of a title and a value.
        address: The pool's contract, which takes the pledges.
        is_confirmed: Whether the pool's opening has its confirmations. Until then, another pool can get its address.
        prices: It is empty if no verifier is online, or if the pool has a `problem`.
        fee_bps: The coordinator's fee, in basis points of the pay.
        needs: What a volunteer needs and earns, as pairs of a title and a value. It is empty with a `problem`.
        needs_note: Whose claims those figures are.
        generation: The texts of the newest checkpoint that has any.
        limits: What a backer must know before a pledge.
        warnings: What `sentinel job pledge` says of the prices.
        waits_until: The refunds of a full or an interrupted pool open at this time, unless a job is posted.
        has_refunds: Whether a backer can take money out of the pool now.
        jobs: The run's jobs, oldest first.
        books: Pairs of a title and an amount, which add up to the pledges.
        pay: The workers' pay in each state, over all jobs.
        workers: Those that have earned most in the run, without those that are banned.
        checkpoint: The digest of the last recorded checkpoint, which is public on the chain.
        names: The display names from the machines' listings, by account.
    """

    summary: RunSummary
    address: str
    is_confirmed: bool
    organizer: str
    missing: str
    min_pledge: str
    terms: list[tuple[str, str]]
    verifier: str
    prices: list[PriceView]
    fee_bps: int
    needs: list[tuple[str, str]]
    needs_note: str
    generation: GenerationView | None
    limits: tuple[str, ...]
    warnings: list[str]
    chain: ChainView
    waits_until: int
    has_refunds: bool
    jobs: list[RunJobView]
    curves: RunCurves
    books: list[tuple[str, str]]
    pay: dict[str, PayView]
    job: JobDetailView | None
    workers: list[LeaderView]
    checkpoint: str | None
    names: dict[str, str]
