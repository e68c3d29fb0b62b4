"""Find a job's pay that no settlement and no slash has decided, for the network's owner to release or return."""

from dataclasses import dataclass

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.reverts import format_chain_time
from sentinel_market.protocol.market import Job
from sentinel_market.utils.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class Leftover:
    """All held steps or all frozen steps of one account. The owner decides them in one transaction."""

    worker: str
    steps: int
    frozen: bool


def list_leftovers(chain: ChainClient, job: Job, worker: str | None = None) -> list[Leftover]:
    """Return the held and the frozen pay of one account, or of all accounts."""
    leftovers = []
    for position in chain.market.list_job_positions(job):
        if worker in (None, position.worker):
            leftovers.append(Leftover(worker=position.worker, steps=position.steps.held, frozen=False))
            leftovers.append(Leftover(worker=position.worker, steps=position.steps.frozen, frozen=True))
    return [leftover for leftover in leftovers if leftover.steps]


def choose_leftovers(chain: ChainClient, job: Job, worker: str | None) -> list[Leftover]:
    """Return what a decision covers: an account's held and frozen pay, or without an account, all held pay.

    Raises:
        ConfigError: There is nothing to decide.
    """
    chosen = [leftover for leftover in list_leftovers(chain, job, worker) if worker or not leftover.frozen]
    if chosen:
        return chosen
    command = f"`sentinel network resolve {job.number}`"
    if worker:
        raise ConfigError(f"job {job.number} has no held or frozen pay of {worker}; see {command}")
    raise ConfigError(f"job {job.number} has no held pay; for frozen pay, pass --worker with an account from {command}")


def describe_decision_time(chain: ChainClient, job: Job) -> str:
    """Return a sentence that says from when on the owner can decide a job's leftover pay."""
    opens_at = job.ends_at + chain.deployment.slashable_period
    if job.time >= opens_at:
        return "The network's owner can decide now, with --release or --return."
    if job.has_ended:
        return f"Only the job's verifier can decide until {format_chain_time(opens_at)}."
    return "Only the job's verifier can decide until the job has ended and the slashable period has passed."
