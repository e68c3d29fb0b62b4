"""Measure the own-rows cosine (`verification.own_rows`) of a record's updates, for `verifier.audits.flags`.

The metric runs in the replay thread, ahead of the replays that have not begun. It only flags updates for an audit.
So a round whose metric fails, or has not ended by the next record, merely goes without these flags.
"""

from __future__ import annotations

import logging
import random
import threading
from collections.abc import Mapping
from concurrent.futures import Future

from torch import Tensor

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.merge import Contribution
from sentinel_market.engine.values.batches import Batch
from sentinel_market.protocol.limits import MIN_COMPARED_UPDATES, PROBING_TIME_SHARE
from sentinel_market.utils.errors import StoppedError
from sentinel_market.verification.ema_check import EmaResult
from sentinel_market.verification.own_rows import find_flags, measure_cosines
from verifier.audits.replays import read_kept_weights
from verifier.steps.context import JobContext
from verifier.steps.inbox import StoredStep

log = logging.getLogger(__name__)

_SECRET = random.SystemRandom()


class OwnRowsCheck:
    """The metric of one verifier in one job. Only the loop's thread may use this object."""

    def __init__(self, context: JobContext) -> None:
        self._context = context
        self._clock = context.session.participant.clock
        self._outcome: Future[dict[str, EmaResult]] | None = None
        self._cancelled = threading.Event()
        self._round_began_at = self._clock.now()
        self._seconds = 0.0  # The duration of the last measurement.

    def start(self, steps: Mapping[str, StoredStep]) -> None:
        """Queue the metric for a record's updates, by their digests. Their files must stay until `is_done`."""
        self.cancel()
        allowed_seconds = PROBING_TIME_SHARE * (self._clock.now() - self._round_began_at)
        self._round_began_at = self._clock.now()
        known = self._context.checker.contributions  # It is empty after a restart.
        digests = [digest for digest in steps if digest in known]
        # A slow verifier measures random rounds, so that it keeps to its share of the time on average.
        if len(digests) < MIN_COMPARED_UPDATES or _SECRET.random() * self._seconds > allowed_seconds:
            return
        _SECRET.shuffle(digests)
        updates = {digest: known[digest] for digest in digests}
        step = steps[digests[0]]
        self._cancelled = threading.Event()
        self._outcome = self._context.replay_thread.submit(self._measure, updates, step, self._cancelled)
        self._outcome.add_done_callback(lambda _: self._context.session.wake())

    def cancel(self) -> None:
        """Give up the metric after its current batch."""
        self._cancelled.set()
        if self._outcome:
            self._outcome.cancel()
        self._outcome = None

    @property
    def is_done(self) -> bool:
        """Whether the metric is neither queued nor running."""
        return self._outcome is None or self._outcome.done()

    def read_flags(self) -> dict[str, EmaResult]:
        """Return the flagged updates by their digests, once the metric is done. A failure is only logged."""
        try:
            return self._outcome.result() if self._outcome else {}
        except Exception as error:  # noqa: BLE001 (no error of the metric may cost an audit or end the job)
            log.warning("Job %d: the own-rows cosine has failed: %r.", self._context.session.snapshot.job.number, error)
            return {}

    def _measure(
        self, updates: Mapping[str, Contribution], step: StoredStep, cancelled: threading.Event
    ) -> dict[str, EmaResult]:
        """Compute the flags. This runs in the replay thread."""
        began_at = self._clock.now()
        [model] = self._context.stages  # A job with local steps has one stage.
        [weights] = read_kept_weights(self._context, step)
        config = training_config(self._context.session.spec)
        layer = _SECRET.randrange(model.section.num_layers)

        def compute_gradient(batch: Batch) -> Tensor:
            with self._context.checker.device:  # The loop's merge waits for one batch at most.
                if cancelled.is_set():
                    raise StoppedError("the own-rows cosine is cancelled")
                model.load_weights(weights)
                return model.compute_layer_gradient(batch, layer, config)

        own = list(updates.values())
        try:
            cosines = measure_cosines(own, model.layer_slice(layer), compute_gradient, config=config, generator=_SECRET)
        finally:
            self._seconds = self._clock.now() - began_at
        flags = find_flags(cosines, [update.weight for update in own])
        return {digest: EmaResult((flags[index],), ()) for index, digest in enumerate(updates) if index in flags}
