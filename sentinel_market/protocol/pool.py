"""A *pool* as contracts/periphery/Pool.sol stores it. Its *backers* pay for the job of its *organizer*.

If that job leaves money for more steps, a *successor* can continue it.

Pools and jobs have separate numbers, because a job gets its number only when it is posted. Amounts are in base units,
and times are block timestamps in seconds.
"""

import re
from dataclasses import asdict, dataclass
from typing import Annotated, Final, Literal

from pydantic import Field

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.estimates.hardware import Bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, Terms, hash_typed_data, struct_members
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.blobs import JsonModel
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.text import format_count

POSTING_SECONDS: Final = 86_400
"""The job of a full pool can be posted until this long after the pool was filled."""
CONTINUING_SECONDS: Final = 3 * 86_400
"""A successor can be posted until this long after its predecessor's end and last settlement."""
MAX_CONTINUING_SECONDS: Final = 17 * 86_400
"""No successor can be posted this long after its predecessor's end, even if pay is still held."""
MAX_JOBS: Final = 5
"""The most accepted jobs of one pool."""
STALL_SECONDS: Final = 3 * 86_400
"""Anybody can close a pool's job that has completed less than 0.1% of its steps in this time."""
MAX_BACKERS: Final = 10_000
MAX_SOURCES: Final = 16
MAX_SOURCE_LENGTH: Final = 80
MAX_TITLE_LENGTH: Final = 100
MAX_ABOUT_LENGTH: Final = 4000
MODEL_REPO_PATTERN: Final = r"^([A-Za-z0-9][A-Za-z0-9._-]{0,95}/[A-Za-z0-9][A-Za-z0-9._-]{0,95})?$"
"""The page links to this name on the Hub. With a whole URL, an organizer could send backers' wallets anywhere."""

PoolState = Literal["funding", "full", "running", "interrupted", "ended", "expired"]


class WorkerEstimate(JsonModel):
    """What the organizer's quote expects of one worker. The coordinator cannot estimate it, as that needs torch.

    Attributes:
        gpu_bytes: The least free memory of a GPU that holds the job, or 0 if the job is only for CPUs.
        host_bytes: The free main memory that such a machine needs.
        daily_down, daily_up: The bytes of a day, or of the whole job if that is shorter.
    """

    gpu_bytes: Bytes
    host_bytes: Bytes
    daily_down: Bytes
    daily_up: Bytes


class Proposal(JsonModel):
    """The organizer's description of a run. It is hostile input: nobody has checked it, and it may hold any character.

    Attributes:
        about: The purpose of the run, as plain text.
        sources: The names of the data's sources, with their weights.
        model_repo: The repository on the Hugging Face Hub in which the organizer means to publish the model, or "".
    """

    title: Annotated[str, Field(min_length=1, max_length=MAX_TITLE_LENGTH)]
    about: Annotated[str, Field(max_length=MAX_ABOUT_LENGTH)] = ""
    sources: Annotated[
        tuple[Annotated[str, Field(max_length=MAX_SOURCE_LENGTH)], ...], Field(max_length=MAX_SOURCES)
    ] = ()
    worker: WorkerEstimate | None = None
    model_repo: Annotated[str, Field(pattern=MODEL_REPO_PATTERN)] = ""


@dataclass(frozen=True, kw_only=True)
class Pledge:
    """A backer's pledges to one pool, in sum.

    Attributes:
        refunded: What it has got back from the full pool so far.
        settled: Whether it has got its final refund. While a job has held or frozen pay, more can follow.
    """

    backer: str
    amount: int
    refunded: int = 0
    settled: bool


@dataclass(frozen=True, kw_only=True)
class Pool:
    """The on-chain state of a pool at one block.

    Attributes:
        account: The address of the pool's contract, which holds the pledges. It is the submitter of the jobs.
        terms: The first job's terms. Their deadline counts from the posting.
        closes_at: Pledges are taken before this time.
        opened_block: The block with the job file and the proposal.
        target: The first job's budget. A pool that has reached it is full, and stays full.
        filled_at: When it became full, or 0.
        has_refunded: Whether a backer has taken a refund from the full pool. No job can be posted after that.
        noted_at: When the newest job's steps were last noted, to detect a stall. It is 0 before the first note.
        jobs: The accepted jobs, oldest first, and then the newest posted job if that is not accepted.
        time: The time of the block that was read.
        lacks_money: Whether no successor can follow because the remaining money buys no step, even with the held and
            frozen pay of the newest accepted job. Recorded steps may be false, so their number plays no part.
    """

    number: int
    account: str
    organizer: str
    terms: Terms
    closes_at: int
    opened_block: int
    target: int
    min_pledge: int
    pledged: int
    num_backers: int
    noted_at: int
    filled_at: int
    has_refunded: bool
    jobs: tuple[Job, ...]
    time: int
    lacks_money: bool = False

    @property
    def missing(self) -> int:
        """The amount that would fill the pool."""
        return self.target - self.pledged

    @property
    def last_posted(self) -> Job | None:
        """The newest job that was posted, if any. Its verifier may have rejected it."""
        return self.jobs[-1] if self.jobs else None

    @property
    def accepted_jobs(self) -> tuple[Job, ...]:
        """The jobs that make up the run, oldest first."""
        return tuple(job for job in self.jobs if job.is_accepted)

    @property
    def last_accepted(self) -> Job | None:
        """The newest accepted job, if any. It is the predecessor of the next successor."""
        accepted = self.accepted_jobs
        return accepted[-1] if accepted else None

    @property
    def posting_ends_at(self) -> int:
        """The first job can be posted before this time. Until the pool is full, it is an upper bound."""
        return (self.filled_at or self.closes_at) + POSTING_SECONDS

    @property
    def continuing_ends_at(self) -> int:
        """A successor can be posted before this time, which a settlement can move. It is 0 if none can follow now."""
        job = self.last_accepted
        if job is None or not job.is_over or self.lacks_money:
            return 0
        if self.has_refunded or len(self.accepted_jobs) == MAX_JOBS:
            return 0
        ended_at = job.ends_at if job.claimed else job.closes_at
        latest = ended_at + MAX_CONTINUING_SECONDS
        if not job.is_settled:
            return latest
        return min(latest, max(ended_at, job.payroll.settled_at) + CONTINUING_SECONDS)

    @property
    def state(self) -> PoolState:
        """The stage of the pool's life.

        A pool is `funding`, and then `full` until its job is posted, and again after a rejection. It is `running`
        with a job, `interrupted` while a successor can be posted, and `ended` after that. A pool that was not filled
        or not posted in time is `expired`.
        """
        if self.missing:
            return "funding" if self.time < self.closes_at else "expired"
        if self.last_posted and not self.last_posted.is_over:
            return "running"
        if self.last_accepted:
            return "interrupted" if self.time < self.continuing_ends_at else "ended"
        return "full" if self.time < self.posting_ends_at else "expired"


@dataclass(frozen=True, kw_only=True)
class Approval:
    """What the network's owner signs to give a successor another verifier or another stake.

    Attributes:
        pool: The pool's address.
        predecessor: The id of the pool's newest accepted job. The approval is void once another job is accepted.
        verifier, stake, deposit: As in the successor's terms.
    """

    pool: str
    predecessor: str
    verifier: str
    stake: int
    deposit: int

    @classmethod
    def for_successor(cls, pool: Pool, terms: Terms) -> Approval:
        """Return the approval of a successor with these terms. Raises ConfigError if no job was accepted."""
        return cls(
            pool=pool.account,
            predecessor=_require_predecessor(pool).id,
            verifier=terms.verifier,
            stake=terms.stake,
            deposit=terms.deposit,
        )

    def digest(self, chain_id: int) -> str:
        """Return the EIP-712 digest in the pool's own domain."""
        members = struct_members(
            predecessor="bytes32",
            verifier="address",
            stake="uint96",
            deposit="uint96",
        )
        message = asdict(self) | {"predecessor": bytes.fromhex(self.predecessor)}
        del message["pool"]
        return hash_typed_data("Sentinel Pool", chain_id, self.pool, types={"Approval": members}, message=message)


def needs_approval(pool: Pool, terms: Terms) -> bool:
    """Return whether a successor needs the owner's signature. Raises ConfigError if no job was accepted."""
    earlier = _require_predecessor(pool).terms
    if (terms.verifier, terms.deposit) != (earlier.verifier, earlier.deposit):
        return True
    # The market caps the stake at a slot's pay, so a shorter job may lower the first job's stake that far.
    lowest_stake = min(pool.terms.stake, terms.slot_pay)
    return not lowest_stake <= terms.stake <= pool.terms.stake


def _require_predecessor(pool: Pool) -> Job:
    if pool.last_accepted is None:
        raise ConfigError(f"pool {pool.number} has no accepted job to continue; see `sentinel job list --pools`")
    return pool.last_accepted


def list_backer_limits(pool: Pool) -> tuple[str, ...]:
    """Return what a backer is told before a pledge."""
    blocking_stake = pool.terms.stake * pool.terms.stages * pool.terms.replicas
    percent = 100 * blocking_stake / pool.target
    share = f"{percent:,.0f} %" if percent >= 1 else "under 1 %"
    return (
        "You trust the job's verifier with the budget. It alone records the steps and releases their pay.",
        "You trust the organizer for the data, which backers see only after the posting. Data that is nearly free to "
        "compute passes every audit, and would pay the pledges to the organizer's own workers.",
        f"Whoever stakes {show_amount(blocking_stake)}, which is {share} of the budget, can take all slots and block "
        "the run. You then get back what is unspent.",
        "The organizer can restart the run up to four times, and each restart costs the start and storage fees again.",
        "You get credit and open weights, and no ownership or revenue.",
    )


def describe_architecture(model: ModelSection) -> str:
    """Return a line such as "llama, 6 layers of width 256, 5.2M parameters". It is safe to print.

    The count leaves out adapters, norms, biases and learned positions. The sizes are the organizer's word until the
    verifier has accepted the job.
    """
    family = model.settings.get("model_type")
    if not isinstance(family, str) or not re.fullmatch(r"[a-z0-9_-]{1,32}", family):
        family = "unknown architecture"
    in_adapters = model.layer_trained if model.is_lora else 0
    in_layer = max(0, model.layer_weights - in_adapters)
    num_tables = 1 if model.has_tied_embeddings else 2
    count = model.num_layers * in_layer + num_tables * model.vocab_size * model.dim
    count += len(model.boundary_layers) * model.boundary_params
    if count >= 10**9:
        size = f"{count / 1e9:,.1f}B"
    elif count >= 10**6:
        size = f"{count / 1e6:.1f}M"
    else:
        size = f"{count / 1e3:.0f}K"
    return f"{family}, {format_count(model.num_layers, 'layer')} of width {model.dim}, {size} parameters"


def find_unfundable(spec: JobSpec) -> str | None:
    """Return why a pool must not pay for a job, or None. The contract cannot read the job file to check that."""
    if spec.model.is_pretrained and not spec.model.is_on_hub:
        return "its base model is a folder, which strangers do not have"
    if spec.tokenizer is None:
        return "it does not give its backers the tokenizer"
    return None
