"""Find a swarm's pay that no settlement and no slash has decided, for the network's owner to release or return."""

from __future__ import annotations

from collections.abc import Collection

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.reverts import format_chain_time
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.settlement import UNDECIDED_OUTCOMES, Outcome, Sample
from sentinel_market.utils.errors import ConfigError


def list_leftovers(chain: ChainClient, job: Job, numbers: Collection[int] = ()) -> list[Sample]:
    """Return the samples with held or frozen pay, or only those with these numbers.

    Raises:
        ConfigError: One of the numbers is not that of such a sample.
    """
    samples = chain.market.list_samples(job)
    left = {sample.number: sample for sample in samples if sample.outcome in UNDECIDED_OUTCOMES}
    for number in numbers:
        if number not in left:
            raise ConfigError(
                f"job {job.number} has no sample {number} with held or frozen pay; see "
                f"`sentinel network resolve {job.number}`"
            )
    return [sample for sample in left.values() if not numbers or sample.number in numbers]


def choose_samples(chain: ChainClient, job: Job, numbers: Collection[int]) -> list[Sample]:
    """Return the samples that a decision covers: those with these numbers, or without any, all whose pay is held.

    Raises:
        ConfigError: A number is wrong, or there is nothing to decide.
    """
    samples = list_leftovers(chain, job, numbers)
    if numbers:
        return samples
    held = [sample for sample in samples if sample.outcome is Outcome.PENDING]
    if not held:
        raise ConfigError(
            f"job {job.number} has no held pay; for frozen pay, name samples from "
            f"`sentinel network resolve {job.number}`"
        )
    return held


def describe_decision_time(chain: ChainClient, job: Job) -> str:
    """Return a sentence that says from when on the owner can decide a job's leftover pay."""
    opens_at = job.ends_at + chain.deployment.slashable_period
    if job.time >= opens_at:
        return "The network's owner can decide now, with --release or --return."
    if job.has_ended:
        return f"Only the job's verifiers can decide until {format_chain_time(opens_at)}."
    return "Only the job's verifiers can decide until the job has ended and the slashable period has passed."
