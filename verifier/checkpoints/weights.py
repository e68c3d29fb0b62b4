"""Compare a swarm's weights with those at the job's start, by the heuristic of `engine.steps.row_check`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from torch import Tensor

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.row_check import has_lost_rows, measure_gradient_rows
from sentinel_market.utils.files import write_atomically
from verifier.checkpoints.manager import CheckpointManager
from verifier.steps.context import JobContext


class WeightsCheck:
    """The row check in one job. The loop and the replay threads may all call it.

    Its methods take the device lock, so the caller must not hold it. They raise ProcessFailedError if the job's process
    fails, and RecoverableError if the job's starting checkpoint is needed and cannot be downloaded now.
    """

    def __init__(self, context: JobContext, checkpoints: CheckpointManager) -> None:
        session = context.session
        spec = session.spec
        self._context = context
        self._checkpoints = checkpoints
        self._config = training_config(spec)
        # The outbox deletes the files that lie directly in the job's folder.
        self._file = session.participant.directory / session.job_id / "row_check" / "start_rows"
        self._checks_merges = spec.is_swarm and spec.training.has_local_steps
        self._checks_replays = spec.is_swarm and not spec.training.has_local_steps and not spec.model.is_lora

    def is_damaged(self, weights: Sequence[Tensor]) -> bool:
        """Return whether an update's weights fail the check. Only a synchronous swarm that trains all weights runs it.

        Args:
            weights: The weights of each stage: fp32, shape [N].
        """
        if not self._checks_replays:
            return False
        start_rows = self.count_start_rows()
        with self._context.checker.device:
            return has_lost_rows(self._measure(weights), start_rows)

    def count_start_rows(self) -> int:
        """Return the distinct gradient rows of the job's first weights, or 0 if the job has no row check.

        The first call saves the count, because the submitter can delete those weights before the last settlement.
        """
        if not (self._checks_merges or self._checks_replays):
            return 0
        with suppress(FileNotFoundError, ValueError):
            return int(self._file.read_bytes())
        weights = self._checkpoints.read_start_weights()
        with self._context.checker.device:
            start_rows = self._measure(weights)
            self._file.parent.mkdir(exist_ok=True, mode=0o700)
            write_atomically(self._file, str(start_rows).encode())
        return start_rows

    def _measure(self, weights: Sequence[Tensor]) -> int:
        return measure_gradient_rows(self._context.stages, weights, self._context.corpus.train, config=self._config)
