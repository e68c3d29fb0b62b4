"""Chooses the verifiers of a job among the admitted ones, by price and load. All functions are pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from sentinel_market.protocol.market import Job
from sentinel_market.submitter.quoting.bids import Bid, Bids
from sentinel_market.submitter.quoting.pricing import count_verifiers, parse_accounts
from sentinel_market.submitter.quoting.request import JobRequest
from sentinel_market.utils.errors import ConfigError

_PRICE_TOLERANCE_PERCENT: Final = 25
"""A verifier with less load is preferred if the job then costs at most this much more."""


def order_by_load(admitted: Sequence[str], recent_jobs: Sequence[Job]) -> tuple[str, ...]:
    """Sort verifiers by their jobs that have not ended. In a tie, the one that was named longest ago comes first."""
    load: Counter[str] = Counter()
    last_named: dict[str, int] = {}
    for job in sorted(recent_jobs, key=lambda job: job.number):
        last_named |= dict.fromkeys(job.terms.verifiers, job.number)
        if not job.has_ended:
            load.update(job.terms.verifiers)
    return tuple(sorted(admitted, key=lambda account: (load[account], last_named.get(account, 0))))


def eligible_verifiers(request: JobRequest) -> tuple[str, ...]:
    """Return the verifiers that the options name, or else all admitted ones with the preferred first.

    Raises:
        ConfigError: A named verifier is not admitted, or the network has too few.
    """
    admitted, needed = request.rules.admitted, count_verifiers(request.options)
    named = parse_accounts("verifiers", request.options.verifiers)
    for account in named:
        if account not in admitted:
            raise ConfigError(
                f"{account} is not an admitted verifier; remove --verifier, or see `sentinel network verifiers`"
            )
    if len(admitted) < needed:
        way_out = "lower --num-verifiers, or ask" if admitted else "ask"
        raise ConfigError(
            f"the network has {len(admitted)} admitted verifiers, and the job needs {needed}; "
            f"{way_out} its owner to admit one"
        )
    return named or tuple(sorted(admitted, key=lambda account: is_avoided(request, account)))


def is_avoided(request: JobRequest, account: str) -> bool:
    """Return whether a verifier is chosen only if no other can serve."""
    return account in request.absent_verifiers or account == request.rules.submitter


def rank_verifiers(request: JobRequest, verifiers: Bids, *, workers_pay: int) -> Bids:
    """Put verifiers with room first, and keep the order of load among those that are cheap.

    Args:
        workers_pay: The pay of all stages together for a step.
    """

    def drawbacks(bid: Bid) -> tuple[bool, bool]:
        return is_avoided(request, bid.listing.account), bid.listing.is_busy

    cheapest = sorted(verifiers.bids, key=lambda bid: (drawbacks(bid), bid.price))[verifiers.needed - 1]
    tolerated = (workers_pay + cheapest.price) * (100 + _PRICE_TOLERANCE_PERCENT) // 100 - workers_pay
    ranked = sorted(verifiers.bids, key=lambda bid: (drawbacks(bid), max(bid.price, tolerated)))
    return replace(verifiers, bids=tuple(ranked))
