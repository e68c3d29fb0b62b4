"""Choose which suspicious updates of a swarm's newest record to replay, for `verifier.audits.auditor`.

A *flag* finds a cheat long before its sample is closed. A record gives at most two: the left-out update that has raised
the loss most, and one of the updates that the EMA check found unusual. A flag lapses at the next record, unless its
replay has begun. Only local steps have such flags, because a synchronous step's flag is audited before its record.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.market import LeaseId
from sentinel_market.verification.ema_check import EmaResult
from verifier.audits.own_rows import OwnRowsCheck
from verifier.audits.replays import keep_weights
from verifier.audits.reservoir import RecordedUpdate
from verifier.checkpoints.manager import CheckpointManager
from verifier.steps.context import JobContext
from verifier.steps.inbox import find_stored_step


@dataclass(frozen=True)
class Flag:
    """A suspicious update. `ema` is the result of the EMA check, if that has flagged the update."""

    update: RecordedUpdate
    trigger: Trigger
    ema: EmaResult | None


class Flags:
    """The flags of one verifier in one job.

    Attributes:
        candidates: The newest record's updates, until the own-rows cosine is measured and a flag is chosen.
        waiting: The flags whose replays have not begun, in their order.
    """

    def __init__(self, context: JobContext, checkpoints: CheckpointManager) -> None:
        self.candidates: list[RecordedUpdate] = []
        self.waiting: list[Flag] = []
        self._context = context
        self._checkpoints = checkpoints
        self._own_rows = OwnRowsCheck(context)
        self._ema_results: dict[str, EmaResult] = {}  # The key is the digest of the update.

    def add_round(self, updates: Sequence[RecordedUpdate], worst: RecordedUpdate | None, *, has_time: bool) -> None:
        """Replace the flags by those of a new record. Call this before `StepChecker.begin_round`.

        Args:
            worst: The left-out update that has raised the loss most, if any.
            has_time: Whether the samples leave time for the own-rows cosine.
        """
        session = self._context.session
        steps = {}
        for update in updates:
            step = find_stored_step(session, update.digest)
            if step is not None:
                keep_weights(session, step, self._checkpoints)
                steps[update.digest] = step
        self._ema_results = dict(self._context.checker.unaudited_flags)
        self.candidates = [update for update in updates if update.digest in steps]
        self.waiting = []
        if worst is not None and worst.digest in steps:
            self.waiting.append(Flag(worst, Trigger.LEFT_OUT, self._ema_results.get(worst.digest)))
        self._own_rows.start(steps if has_time else {})

    def choose_if_measured(self, caught: Collection[LeaseId]) -> None:
        """Choose one flagged update at random, so that a cheat cannot hide behind its other slots.

        Args:
            caught: The workers that have failed a replay here already, whose flags would show nothing new.
        """
        if not self.candidates or not self._own_rows.is_done:
            return
        self.waiting = [flag for flag in self.waiting if flag.update.worker not in caught]
        skipped = {flag.update.worker for flag in self.waiting}.union(caught)
        results = self._own_rows.read_flags() | self._ema_results
        flagged = [update for update in self.candidates if update.digest in results and update.worker not in skipped]
        if flagged:
            update = secrets.choice(flagged)
            self.waiting.append(Flag(update, Trigger.EMA_CHECK, results[update.digest]))
        self.candidates = []

    def close(self) -> None:
        """Give up the own-rows cosine after its current batch."""
        self._own_rows.cancel()
