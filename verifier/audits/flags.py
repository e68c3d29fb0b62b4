"""The queue of *flags*: suspicious updates that are replayed besides those that the pay periods have drawn.

A flag finds a cheat long before the cheat's pay period is due, and its accounts' passes wait for it. It never changes a
period or its draw: if a true update could leave the draw, or a false one, a cheat would not expect its fair pay.
A struck replica is no part of this queue, which may lose flags, and is a `period_store.StrikeOut` instead.
"""

import secrets
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Self

from sentinel_market.protocol.causes import Trigger
from sentinel_market.utils.blobs import JsonModel
from sentinel_market.verification.periods import RecordedUpdate
from verifier.audits.ema import EmaChecks
from verifier.audits.replays import Audit


def list_flags(updates: Sequence[RecordedUpdate], left_out: Sequence[int], checks: EmaChecks) -> list[Audit]:
    """Return the flags of this round's updates, in the order of their replays.

    Args:
        left_out: The replicas that have failed the loss check, with the most harmful one first.
    """
    flags = []
    for update in updates:
        if not update.is_merged:  # It is struck.
            continue
        outliers = checks.list_outliers(update)
        if update.replica in left_out:
            flags.append(Audit(update, Trigger.LEFT_OUT, outliers))
        elif outliers:
            flags.append(Audit(update, Trigger.EMA_CHECK, outliers))
        elif checks.strikes is not None and checks.strikes.has_missed_steps(update.workers):
            flags.append(Audit(update, Trigger.UNCHECKED))
    secrets.SystemRandom().shuffle(flags)  # A cheat must not be able to hide behind its other slots.
    ranks = {replica: rank for rank, replica in enumerate(left_out)}
    return sorted(flags, key=lambda flag: ranks.get(flag.update.replica, len(ranks)))


class FlagQueue(JsonModel):
    """The flags whose replays have not ended. A flag is added before its record, whose message counts the lost ones.

    Attributes:
        waiting: The flags, oldest first.
        num_lost: The flags that the queue has dropped because it was full.
        offered: The digests of the updates that were flagged in this round, which a restart checks again.
    """

    waiting: tuple[Audit, ...] = ()
    num_lost: int = 0
    offered: tuple[str, ...] = ()

    def add(self, flags: Sequence[Audit], *, limit: int, running: Collection[RecordedUpdate]) -> Self:
        """Add a round's flags. While more than `limit` are not `running`, the account with the most loses its oldest.

        So an account that floods the queue pushes out only its own flags.
        """
        new = [flag for flag in flags if flag.update.digest not in self.offered]
        started = [flag for flag in self.waiting if flag.update in running]
        queued = [flag for flag in self.waiting if flag.update not in running] + new
        excess = max(0, len(queued) - limit)
        for _ in range(excess):
            counts = Counter(account for flag in queued for account in set(flag.update.accounts))
            most = max(counts.values())
            loser = secrets.choice([account for account, count in counts.items() if count == most])
            queued.remove(next(flag for flag in queued if loser in flag.update.accounts))
        offered = (*self.offered, *(flag.update.digest for flag in new))
        return type(self)(waiting=(*started, *queued), num_lost=self.num_lost + excess, offered=offered)

    def add_records(self, updates: Mapping[str, RecordedUpdate], *, earlier_rounds: int) -> Self:
        """Take in new records, whose updates are given by digest. Forget the new flags that no record has paid."""
        waiting = []
        for flag in self.waiting:
            if flag.update.round <= earlier_rounds:
                waiting.append(flag)
            elif flag.update.digest in updates:
                waiting.append(Audit(updates[flag.update.digest], flag.trigger, flag.outliers))
        return type(self)(waiting=tuple(waiting), num_lost=self.num_lost)

    def remove(self, updates: Collection[RecordedUpdate]) -> Self:
        """Take out the flags of these updates."""
        return self.model_copy(update={"waiting": tuple(flag for flag in self.waiting if flag.update not in updates)})
