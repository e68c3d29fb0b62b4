"""Finds the candidates for a job's verifier. All functions are pure."""

from collections import Counter
from collections.abc import Sequence

from sentinel_market.protocol.listing import Listing
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.signing import parse_address
from sentinel_market.submitter.quoting.request import JobRequest
from sentinel_market.utils.errors import ConfigError


def order_by_load(admitted: Sequence[str], recent_jobs: Sequence[Job]) -> tuple[str, ...]:
    """Sort verifiers by their open jobs. In a tie, the verifier that was named longest ago comes first."""
    load: Counter[str] = Counter()
    last_named: dict[str, int] = {}
    for job in sorted(recent_jobs, key=lambda job: job.number):
        last_named[job.terms.verifier] = job.number
        if not job.has_ended:
            load[job.terms.verifier] += 1
    return tuple(sorted(admitted, key=lambda account: (load[account], last_named.get(account, 0))))


def list_eligible_verifiers(request: JobRequest) -> list[Listing]:
    """Return the verifier that the options name, or else all that are admitted and online, the least loaded first.

    Raises:
        ConfigError: The named verifier is not admitted or not online, or no admitted verifier is online.
    """
    admitted = request.market.admitted
    online = {listing.account: listing for listing in request.market.list_online("verifier")}
    if request.options.verifier:
        account = parse_address(request.options.verifier)
        if account not in admitted:
            raise ConfigError(
                f"{account} is not an admitted verifier; remove --verifier, or see `sentinel network verifiers`"
            )
        if account not in online:
            raise ConfigError(f"the verifier {account} is not online; try again later, or remove --verifier")
        return [online[account]]
    listings = [online[account] for account in admitted if account in online]
    if not listings:
        raise ConfigError(
            "no admitted verifier is online, so the job has no price; ask the network's owner to admit or start one, "
            "or train on this machine with --local"
        )
    return listings


def is_avoided(request: JobRequest, account: str) -> bool:
    """Return whether a verifier is chosen only if no other can serve."""
    return account in (request.absent_verifier, request.market.submitter)
