"""Choose which suspicious updates of the newest record to replay, for `verifier.audits.auditor`.

A *flag* finds a cheat long before the cheat's pay period is due. A record gives at most two: the left-out update that
has raised the loss most, and one of the updates that the EMA check found unusual. A flag lapses at the next record with
work, unless the flag's replay has begun. The flag of a struck replica never lapses, and is a `period_store.StrikeOut`.
"""

import secrets
from collections.abc import Collection, Mapping, Sequence

from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.market import LeaseId
from sentinel_market.verification.update_check import UpdateResult
from verifier.audits.period_store import RecordedRound
from verifier.audits.replays import Audit


def choose_flags(
    recorded: RecordedRound, ema_results: Mapping[str, Sequence[UpdateResult]], caught: Collection[LeaseId]
) -> list[Audit]:
    """Return the flags of a record, in the order of their replays.

    Args:
        ema_results: The results of the EMA check that have a flag, by the digest of their update.
        caught: The workers that have failed a replay already, whose flags would show nothing new.
    """
    flags = []
    candidates = [update for update in recorded.updates if set(update.workers).isdisjoint(caught)]
    if recorded.left_out and recorded.left_out[0] in candidates:
        worst = recorded.left_out[0]
        flags.append(Audit(worst, Trigger.LEFT_OUT, ema_results.get(worst.digest, ())))
        candidates.remove(worst)
    flagged = [update for update in candidates if update.digest in ema_results]
    if flagged:  # The choice is random, so that a cheat cannot hide behind its other slots.
        update = secrets.choice(flagged)
        flags.append(Audit(update, Trigger.EMA_CHECK, ema_results[update.digest]))
    return flags
