"""The training loop of a local run: it evaluates, saves checkpoints, and resumes after a crash.

`device_trainer` computes the steps, and `data_parallel` shares them among several devices.
`output.state` keeps the progress in the output folder.
"""

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from itertools import count
from pathlib import Path
from typing import Final

from sentinel_market.engine.config.metrics import StepMetrics, ValidationPoint, average_metrics
from sentinel_market.engine.config.spec import HARMFUL_ROUNDS
from sentinel_market.engine.models.base_model import require_base_model
from sentinel_market.engine.steps.inputs import validation_batch
from sentinel_market.engine.steps.merge import count_harmful_rounds
from sentinel_market.engine.steps.step import ValidationMetrics, evaluate
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.train.data.trained_rows import export_trained
from sentinel_market.train.data_parallel import Peers
from sentinel_market.train.device_trainer import DeviceTrainer, TrainerSetup
from sentinel_market.train.evaluation.progress import PaceEstimator, TrainProgress, add_metrics
from sentinel_market.train.output.blobs import write_blob
from sentinel_market.train.output.folder import prepare_base, write_result
from sentinel_market.train.output.record import BEST_FOLDER, RunRecord, RunSources, read_record
from sentinel_market.train.output.run_warnings import LEFT_OUT_UPDATES, is_worse
from sentinel_market.train.output.state import RunFolder, RunState
from sentinel_market.train.planning.local import LocalPlan
from sentinel_market.train.planning.prepare import with_base_digest
from sentinel_market.train.planning.resume import describe_command, read_own_state, resumed_training
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError, DivergedError, SentinelError
from sentinel_market.utils.files import exists
from sentinel_market.utils.mapped import Blob

log = logging.getLogger(__name__)

_HARMFUL_ROUNDS_METRIC: Final = "harmful_rounds"
_SAVE_SECONDS: Final = 60
_TRAIN_TO_SAVE_RATIO: Final = 50
"""Between two saves, a run trains for `_SAVE_SECONDS`, and at least this many times as long as a save takes."""
_STEADY_LOCAL_STEPS: Final = 10
"""In a shorter round, the restarted optimizer's first steps dominate. They move every weight by the whole rate."""


class LocalRun:
    """A run on this machine. Creating it downloads and builds the model, and loads a saved checkpoint. Close it.

    Args:
        folder: The output folder. The run saves its state there, and resumes from a state that is there already.
        show: Called with the progress after each local step, because `train` yields only between rounds.

    Attributes:
        metrics: The metrics of each step, by its zero-based index. With rounds, it has those of each round, at
            the round's last step. A round that has left out updates also has two counts, which no curve shows.

    Raises:
        ConfigError: The folder is in use or has another run, or the model does not fit in the free memory.
    """

    def __init__(self, plan: LocalPlan, folder: Path, show: Callable[[TrainProgress], None] = lambda _: None) -> None:
        self._folder = RunFolder(folder)
        self._command = describe_command(plan)
        self._read_as = plan.read_as
        self._save_total_limit = plan.request.options.save_total_limit
        self.saved_steps = 0
        self._start_rows: int | None = None
        self.metrics: dict[int, StepMetrics] = {}
        self.validation: tuple[ValidationPoint, ...] = ()
        with ExitStack() as cleanup:
            cleanup.enter_context(self._folder.lock())
            self.spec = spec = with_base_digest(plan.spec, plan.source)
            self._source = plan.source
            self._round_steps = spec.parallelism.replicas * spec.training.update_steps
            blobs = self._restore(plan)
            cleanup.callback(self._forget_if_untrained)
            require_base_model(spec.model)
            setup = TrainerSetup(
                replica_spec=spec.as_replicas(),
                devices=plan.devices,
                memory=plan.memory._replace(host_bytes=plan.memory.host_bytes // len(plan.devices)),
                is_compiled=plan.request.options.compile,
                replica_steps=self.saved_steps * len(plan.devices),
                start_rows=self._start_rows,
            )
            self._peers = Peers(setup, plan.data, blobs) if len(plan.devices) > 1 else None
            if self._peers:
                cleanup.callback(self._peers.close)
            self._trainer = DeviceTrainer(setup, plan.read_corpus(), blobs)
            self._start_rows = self._trainer.start_rows
            if self._peers:
                self._peers.join()
            # A stopped run's result is still usable, so it stays until the model has loaded.
            self._folder.delete_result()
            self._cleanup = cleanup.pop_all()
        self._save_at = time.monotonic() + _SAVE_SECONDS
        self._show = show
        self._warnings: tuple[str, ...] = ()  # Set on divergence. `output.run_warnings` adds all other warnings.
        self._pace = PaceEstimator(spec.step_tokens)

    @property
    def steps(self) -> int:
        """The steps of this run that are done."""
        return self._trainer.state.replica_steps // self.spec.parallelism.devices

    @property
    def _previous_steps(self) -> int:
        """The steps before the newest round. Only a run's last round can be shorter than the others."""
        return (self.steps - 1) // self._round_steps * self._round_steps

    @property
    def is_finished(self) -> bool:
        """Whether all steps are done."""
        return self.steps == self.spec.training.steps

    def train(self) -> Iterator[TrainProgress]:
        """Train the remaining steps, and yield the progress before the first and after each.

        Raises:
            DivergedError: A step gave NaN or Inf, or the run is damaged. `write_result` still writes the steps so far.
            ProcessFailedError: The process of another device has failed.
        """
        if self._is_evaluation_due():
            self._evaluate(self._trainer.state.to_blobs())
        yield self._read_progress(self.steps, self.metrics)
        while not (self.is_finished or self._harmful_rounds >= HARMFUL_ROUNDS):
            try:
                self._train_step()
            except NonFiniteError:
                step = self.spec.start.steps + self.steps + 1
                self._warnings = (f"Training diverged to NaN or Inf in step {step}, which was not applied.",)
                raise DivergedError(
                    f"training diverged to NaN or Inf in step {step}; "
                    "start again with a lower --learning-rate, in a new folder"
                ) from None
            is_evaluation_due = self._is_evaluation_due()
            if is_evaluation_due or time.monotonic() >= self._save_at:
                blobs = self._trainer.state.to_blobs()
                if is_evaluation_due:
                    self._evaluate(blobs)
                self._save_or_warn(blobs)
                del blobs  # They are as large as the optimizer state, so the next step must not hold them.
            yield self._read_progress(self.steps, self.metrics)
        if self._harmful_rounds >= HARMFUL_ROUNDS:
            step = self.spec.start.steps + self.steps
            reason = f"most steps failed the loss check in {HARMFUL_ROUNDS} rounds in a row, up to step {step}"
            self._warnings = (f"The run is damaged: {reason}.",)
            way_out = "a lower --learning-rate"
            if self.spec.training.local_steps < _STEADY_LOCAL_STEPS:
                way_out = f"--local-steps {_STEADY_LOCAL_STEPS}, because short rounds overshoot, or else with {way_out}"
            raise DivergedError(f"the run is damaged: {reason}; start again in a new folder with {way_out}")
        self._stop_training()

    @property
    def _harmful_rounds(self) -> int:
        """The newest round's `count_harmful_rounds`. It is among the metrics, so a resumed run has it too."""
        return int(self.metrics.get(self.steps - 1, {}).get(_HARMFUL_ROUNDS_METRIC, 0))

    def _is_evaluation_due(self) -> bool:
        """Return whether the newest checkpoint is to be evaluated, and has not been yet."""
        interval = self.spec.training.eval_steps
        # A round can jump over a multiple of the interval. Before the first round, `_previous_steps` is negative,
        # so the untrained model is evaluated too.
        is_planned = self.steps // interval > self._previous_steps // interval or self.is_finished
        return is_planned and all(point.steps != self.steps for point in self.validation)

    def write_checkpoint_if_due(self) -> None:
        """Write the newest checkpoint into a subfolder, if `save_steps` keeps it. A failure is only logged."""
        if not (self.steps and self.spec.count_saves(self._previous_steps, self.steps)):
            return
        step = self.spec.start.steps + self.steps
        target = self._folder.checkpoint_path(step)
        try:
            if not exists(target):
                with self._folder.scratch_folder() as scratch:
                    self._write_newest(scratch)
                    self._folder.add_checkpoint(scratch, step)
            if self._save_total_limit:
                self._folder.delete_old_checkpoints(self._save_total_limit)
        except SentinelError as error:
            log.warning("Saving %s has failed, and training continues: %s.", target, error)

    def write_result(self, *, merge: bool = False) -> RunRecord:
        """End the training, and write the newest checkpoint as a result. The run can resume until `delete_state`.

        Raises:
            ConfigError: No step is done, or the folder cannot be written.
        """
        if self.steps == 0:
            raise ConfigError("the run has not trained a step yet")
        self._stop_training()
        with self._folder.scratch_folder() as scratch:
            state = self._write_newest(scratch, merge=merge, with_best=True)
            self._folder.add_result(scratch, state)
        return read_record(self._folder.path)

    def delete_state(self) -> None:
        """Delete the saved state, so that the run cannot resume. Its result and its checkpoints stay."""
        self._folder.delete_state()

    def close(self) -> None:
        """Free the model, and release the lock. The last saved checkpoint stays."""
        self._stop_training()
        self._cleanup.close()

    def _stop_training(self) -> None:
        """Free the model on all devices. The newest checkpoint stays in memory."""
        if self._peers:
            self._peers.close()
        self._trainer.free_model()

    def _read_progress(self, steps: int, metrics: dict[int, StepMetrics]) -> TrainProgress:
        before = self.spec.start.steps
        progress = TrainProgress(steps=before + self.spec.training.steps, step=before + steps)
        progress = add_metrics(progress, self.spec, metrics, self.validation, source=self._source)
        return self._pace.add_pace(progress)

    def _restore(self, plan: LocalPlan) -> Sequence[Blob]:
        """Restore the progress of an interrupted run, if any. Return the blobs of the checkpoint to start from."""
        state = read_own_state(self._folder, plan)
        if state is None or not (state.steps and state.checkpoint):
            if plan.spec.start.checkpoint and not plan.start_blobs:
                raise ConfigError("the starting checkpoint is not on this machine; continue from its result folder")
            export_trained(plan.source.earlier_data, self._folder.trained_rows)
            # This keeps the planner's choices, even if the run is killed before its first checkpoint.
            self._folder.save(self._make_state(0, None))
            return plan.start_blobs

        # The plan was made before the folder was locked, so the state may have changed since.
        training = replace(resumed_training(state, plan), precision=self.spec.training.precision)
        if training != self.spec.training:
            raise ConfigError(f"another process has trained in {self._folder.path} meanwhile; repeat the command")
        blobs = self._folder.read_blobs(self.spec, state.checkpoint)
        self.metrics = state.metrics
        self._restore_harmful_rounds()
        self.validation = state.validation
        self.saved_steps = state.steps
        self._start_rows = state.start_rows
        return blobs

    def _restore_harmful_rounds(self) -> None:
        """Add the counts of harmful rounds that release 0.30 did not save.

        `count_harmful_rounds` weighs each update by its steps, which the metrics lack. Counting the updates gives the
        same result, because all updates have equal steps before a run's last round.
        """
        num_updates = self.spec.parallelism.replicas * self.spec.parallelism.devices
        harmful_rounds = 0
        for step, metrics in self.metrics.items():
            is_harmful = 2 * metrics.get(LEFT_OUT_UPDATES, 0) > num_updates
            harmful_rounds = harmful_rounds + 1 if is_harmful else 0
            if is_harmful:
                self.metrics[step] = {_HARMFUL_ROUNDS_METRIC: harmful_rounds, **metrics}

    def _forget_if_untrained(self) -> None:
        """Leave no state behind if the run ends before it has saved a step."""
        state = self._folder.read_state()
        if state and not state.steps:
            self.delete_state()

    def _train_step(self) -> None:
        """Train one step, or one round of local steps."""
        trainer = self._trainer
        batches = trainer.read_batches()
        step_numbers = count(self.steps + 1)

        def show(loss: float) -> None:
            step = next(step_numbers)
            self._show(self._read_progress(step, {step - 1: {"loss": loss}}))

        if self._peers:
            updates = self._peers.compute(trainer, batches[0], show)
        else:
            updates = [trainer.compute(batch, show) for batch in batches]
        # The metrics come first, so that Ctrl-C cannot leave a step without them.
        steps = min(self.steps + self._round_steps, self.spec.training.steps)
        self.metrics[steps - 1] = average_metrics([update.metrics for update in updates])
        harmful_rounds = self._harmful_rounds
        left_out = trainer.apply(batches, [update.gradients for update in updates])
        if left_out:
            log.warning("Left out %d of this round's updates, which failed the loss check.", len(left_out))
            update_steps = [batch.num_steps for batch in batches if isinstance(batch, LocalSteps)]
            harmful_rounds = count_harmful_rounds(harmful_rounds, left_out, update_steps)
            counts = {LEFT_OUT_UPDATES: len(left_out), _HARMFUL_ROUNDS_METRIC: harmful_rounds}
            self.metrics[steps - 1] = {**self.metrics[steps - 1], **counts}

    def _evaluate(self, blobs: Sequence[Blob]) -> None:
        """Evaluate the newest checkpoint, which has these blobs, on the validation data."""
        if not self.spec.training.eval_sequences:
            return
        trainer = self._trainer

        def measure() -> ValidationMetrics:
            batch = validation_batch(self.spec, trainer.corpus)
            return evaluate(trainer.stages, trainer.state.weights, batch, config=trainer.config)

        with suppress(NonFiniteError):
            metrics = trainer.run_with_fallback(measure)
            self.validation += (ValidationPoint(self.steps, digest_blob(blobs[-1]), **asdict(metrics)),)

    def _save_or_warn(self, blobs: Sequence[Blob]) -> None:
        start = time.monotonic()
        try:
            self._save(blobs)
        except OSError as error:
            log.warning("The checkpoint could not be saved (%s). Training continues.", error)
        now = time.monotonic()
        self._save_at = now + max(_SAVE_SECONDS, _TRAIN_TO_SAVE_RATIO * (now - start))

    def _save(self, blobs: Sequence[Blob]) -> RunState:
        """Save the progress and the newest checkpoint, which has these blobs. Raises OSError."""
        state = self._make_state(self.steps, digest_blob(blobs[-1]))
        new_blobs = () if self.saved_steps == self.steps else blobs
        self._folder.save(state, new_blobs)
        self.saved_steps = self.steps
        return state

    def _make_state(self, steps: int, checkpoint: str | None) -> RunState:
        return RunState(
            command=self._command,
            training=self.spec.training,
            compute_class=self.spec.compute_class,
            steps=steps,
            checkpoint=checkpoint,
            metrics=self.metrics,
            validation=self.validation,
            start_rows=self._start_rows,
            read_as=self._read_as,
            result_names=(),
        )

    def _write_newest(self, folder: Path, *, merge: bool = False, with_best: bool = False) -> RunState:
        """Write the newest checkpoint as a result into an empty folder, and return its saved state."""
        blobs = self._trainer.state.to_blobs()
        # The state is saved first, so a run that is killed while it writes resumes at this step, and writes again.
        state = self._save(blobs)
        source, base_folder = prepare_base(self.spec, self._source, merge=merge)
        best_steps = None
        if with_best:
            best_steps = self._write_best(folder / BEST_FOLDER, state, source=source, base_folder=base_folder)
        record = self._make_record(state, self.steps, checkpoint=digest_blob(blobs[-1]), source=source)
        is_merged = merge and self.spec.model.is_lora
        record = record.model_copy(update={"best_steps": best_steps, "merged": is_merged, "warnings": self._warnings})
        _write_checkpoint(folder, record, state, blobs=blobs, base_folder=base_folder)
        return state

    def _write_best(self, folder: Path, state: RunState, *, source: RunSources, base_folder: Path) -> int | None:
        """Write the best checkpoint and return its steps. Skip it if it is the newest, or worse than the start."""
        best = state.best
        if best is None or best.steps == self.steps:
            return None
        if is_worse(best, than=state.validation[0]):
            return None
        try:
            blobs = self._folder.read_blobs(self.spec, best.checkpoint)
        except ConfigError:
            log.warning("The best checkpoint is damaged or was not saved, so the result has only the last one.")
            return None
        record = self._make_record(state, best.steps, checkpoint=best.checkpoint, source=source)
        _write_checkpoint(folder, record, state, blobs=blobs, base_folder=base_folder)
        return best.steps

    def _make_record(self, state: RunState, steps: int, *, checkpoint: str, source: RunSources) -> RunRecord:
        spec = self.spec
        first = state.metrics[min(state.metrics)]
        last = state.metrics[steps - 1]
        num_replicas = spec.parallelism.replicas
        # The replicas take the steps in turn. A cursor counts the steps of one replica.
        cursors = [len(range(replica, steps, num_replicas)) for replica in range(num_replicas)]
        return RunRecord(
            spec=spec,
            source=source,
            folder_name=self._folder.path.resolve().name,
            end=spec.checkpoint_after(cursors, checkpoint),
            first_loss=first.get("loss"),
            last_loss=last.get("loss"),
            validation=tuple(point for point in state.validation if point.steps <= steps),
        )


def _write_checkpoint(
    folder: Path, record: RunRecord, state: RunState, *, blobs: Sequence[Blob], base_folder: Path
) -> None:
    for blob in blobs:
        write_blob(folder, blob)
    metrics = {position: values for position, values in state.metrics.items() if position < record.steps}
    write_result(folder, record, metrics, base_folder=base_folder)
