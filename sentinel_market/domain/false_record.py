"""When a posted step record is false: one pure function of the chain and the job's spec. Amounts are base units.

Watchers and arbitrators both call it. A record with one honest signer is never false, because all records that an
honest seat signs come from one run of ``pay.Payroll``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from sentinel_market.domain.amounts import show_amount
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.pay import most_seat_pay, most_stage_pay


@dataclass(frozen=True)
class SignedPay:
    """What a step record pays, by checksummed address, and which seats signed it."""

    step: int
    amounts: Mapping[str, int]
    signers: frozenset[int]
    workers: frozenset[tuple[str, int]]
    """(account, slot) of each claim before the record was posted. A later claim makes no false record true."""


_BEFORE_STEP_0 = SignedPay(-1, {}, frozenset(), frozenset())


def why_false(spec: JobSpec, seats: Sequence[str], record: SignedPay, others: Iterable[SignedPay]) -> str | None:
    """What proves a record false; None for a true one. ``seats``: their accounts, in seat order. ``others``: the job's
    posted records."""
    for reason in _impossible(spec, seats, _BEFORE_STEP_0, record):
        return f"up to step {record.step}, {reason}"
    for other in others:
        if record.signers <= other.signers:
            earlier, later = sorted((other, record), key=lambda one: one.step)
            for reason in _impossible(spec, seats, earlier, later):
                return f"its signers also signed a record of step {other.step}, and between the two {reason}"
    return None


def _impossible(spec: JobSpec, seats: Sequence[str], earlier: SignedPay, later: SignedPay) -> Iterator[str]:
    """Why no run leads from one record to the other."""
    for account, amount in earlier.amounts.items():
        if later.amounts.get(account, 0) < amount:
            yield f"the pay of {account} falls below {show_amount(amount)}"
    gains = {account: amount - earlier.amounts.get(account, 0) for account, amount in later.amounts.items()}
    limits = [({account}, most_seat_pay(spec, seat, later.step, earlier.step)) for seat, account in enumerate(seats)]
    for stage in range(spec.parallelism.stages):
        accounts = {account for account, slot in later.workers if slot // spec.parallelism.replicas == stage}
        most = most_stage_pay(spec, stage, later.step, earlier.step)
        # An account that has worked in several stages has one leaf for all of them. Such stages share one limit.
        for shared in [limit for limit in limits if limit[0] & accounts]:
            limits.remove(shared)
            accounts, most = accounts | shared[0], most + shared[1]
        limits.append((accounts, most))
    for accounts, most in limits:
        if (gain := sum(gains.pop(account, 0) for account in accounts)) > most:
            yield f"{show_amount(gain)} go to {', '.join(sorted(accounts))}, who can have earned {show_amount(most)}"
    for account, gain in gains.items():
        if gain > 0:
            yield f"{show_amount(gain)} go to {account}, who is no worker or verifier of the job"
