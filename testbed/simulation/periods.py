"""Find the pay period behind a settlement, from the chain's records and the rule of the draw.

The rule is written out here a second time, so that the simulation shares no fault with the verifier's code.
"""

from __future__ import annotations

import hmac
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction

from sentinel_market.protocol.market import RoundRecord
from sentinel_market.protocol.settlement import Outcome
from testbed.simulation.job import SimulatedJob, Step
from testbed.simulation.machine import SeenSettlement


@dataclass(frozen=True, kw_only=True)
class Share:
    """An account's part of a recorded step. `steps` is summed over its stages, and records count from 1."""

    number: int
    record: RoundRecord
    step: Step
    steps: int


def list_shares(job: SimulatedJob) -> dict[str, list[Share]]:
    """Return the shares of each account, in the order of the records and of their replicas."""
    shares = defaultdict(list)
    for number, record in enumerate(job.records, start=1):
        steps: Counter[tuple[str, Step]] = Counter()
        for work in record.work:
            steps[job.workers[work.worker].account, job.steps[work.newest_update]] += work.steps
        for (account, step), count in steps.items():
            shares[account].append(Share(number=number, record=record, step=step, steps=count))
    return shares


def find_period_end(shares: Sequence[Share], seen: SeenSettlement) -> int | None:
    """Return the end of the first run of shares that justifies a passed or spoiled settlement, or None."""
    for start, first in enumerate(shares):
        if first.number <= seen.lost_records:  # It has missed the draw of the present disk.
            continue
        steps = 0
        for end, share in enumerate(shares[start:], start=start + 1):
            steps += share.steps
            if steps == seen.settlement.steps and _justifies(shares[start:end], seen):
                return end
    return None


def _justifies(period: Sequence[Share], seen: SeenSettlement) -> bool:
    kept = _find_kept(period, seen.secret)
    if seen.settlement.outcome is Outcome.SPOILED:
        return not kept.is_true
    # The replay of each stage must have begun after the period's last record.
    return kept.is_true and all(seen.passed.get(update, 0) >= period[-1].number for update in kept.updates)


def _find_kept(period: Sequence[Share], secret: bytes) -> Step:
    kept, steps = period[0].step, 0
    for share in period:
        name = f"{share.record.digest()}/{share.step.replica}"
        coin = Fraction(int.from_bytes(hmac.digest(secret, name.encode(), "sha256")[:8]), 2**64)
        steps += share.steps
        if coin < Fraction(share.steps, steps):
            kept = share.step
    return kept
