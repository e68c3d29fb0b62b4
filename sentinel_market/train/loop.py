"""The training loop of a local run: it evaluates, saves checkpoints, and resumes after a crash.

`device_trainer` computes the steps, and `data_parallel` shares them among several devices.
"""

from __future__ import annotations

import json
import logging
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from pydantic import TypeAdapter, ValidationError

from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.engine.config.metrics import StepMetrics, ValidationPoint, average_metrics, find_best
from sentinel_market.engine.config.rewards import TrainerState
from sentinel_market.engine.config.spec import Precision, SamplingSection, TrainSpec
from sentinel_market.engine.models.base_model import require_base_model
from sentinel_market.engine.steps.inputs import validation_batch
from sentinel_market.engine.steps.step import ValidationMetrics, evaluate
from sentinel_market.engine.values.completions import Completions, Prompts
from sentinel_market.engine.values.precision import DTYPES
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.train.data_parallel import Peers
from sentinel_market.train.device_trainer import DeviceTrainer, TrainerSetup
from sentinel_market.train.evaluation.groups import SampledGroup, is_sample_due, take_sample
from sentinel_market.train.evaluation.progress import PaceEstimator, TrainProgress, add_metrics
from sentinel_market.train.output.blobs import write_blob
from sentinel_market.train.output.folder import atomic_folder, prepare_base, staging_folder, write_result
from sentinel_market.train.output.record import BEST_FOLDER, CHECKPOINT_PREFIX, RunRecord, RunSources, read_record
from sentinel_market.train.output.rollouts import copy_rollouts
from sentinel_market.train.output.store import read_verified_file
from sentinel_market.train.planning.local import LocalPlan, plan_locally
from sentinel_market.train.planning.plan import PreparedRun
from sentinel_market.train.planning.prepare import with_base_digest
from sentinel_market.train.rewards.responder import EnvironmentResponder
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError, DivergedError, MalformedError, RewardError, SentinelError
from sentinel_market.utils.files import lock_file, write_atomically
from sentinel_market.utils.mapped import Blob

log = logging.getLogger(__name__)

_SAVE_SECONDS: Final = 60
_TRAINING_PER_SAVING: Final = 50
"""Between two saves, a run trains for `_SAVE_SECONDS`, and at least this many times as long as a save takes."""


@dataclass(frozen=True, kw_only=True)
class RunState:
    """The saved progress of a run.

    Attributes:
        metrics: The metrics of each step, or of each round of a swarm. See `LocalRun.metrics`.
        checkpoint: The digest of the manifest of the checkpoint after those steps.
    """

    spec: TrainSpec
    steps: int
    metrics: dict[int, StepMetrics]
    validation: tuple[ValidationPoint, ...]
    checkpoint: str

    @property
    def best(self) -> ValidationPoint | None:
        """The trained checkpoint with the best validation result."""
        return find_best(point for point in self.validation if point.steps)


_STATE_FILE: Final = TypeAdapter(RunState)


@dataclass(frozen=True)
class SavedRun:
    """A folder with the state of a run, and the blobs of its newest and its best checkpoint."""

    folder: Path

    def save(self, state: RunState, blobs: Sequence[Blob]) -> None:
        """Replace the saved state. The state is written last, so a crash leaves a complete checkpoint."""
        for blob in blobs:
            write_atomically(self.folder / digest_blob(blob), blob)
        write_atomically(self.folder / "state.json", _STATE_FILE.dump_json(state))
        needed = {"state.json", *self._list_blobs(state.checkpoint)}
        if state.best is not None:
            needed.update(self._list_blobs(state.best.checkpoint))
        for path in list(self.folder.iterdir()):
            if path.name not in needed:
                path.unlink()

    def read_state(self) -> RunState | None:
        """Return the state, or None if it is absent or damaged."""
        try:
            return _STATE_FILE.validate_json((self.folder / "state.json").read_bytes())
        except (FileNotFoundError, ValidationError):
            return None

    def read_blobs(self, checkpoint: str) -> list[bytes]:
        """Return the blobs of a checkpoint with the manifest last, or [] if any blob is absent or damaged."""
        blobs = [read_verified_file(self.folder, digest) for digest in self._list_blobs(checkpoint)]
        return [] if None in blobs else [blob for blob in blobs if blob]

    def delete(self) -> None:
        """Delete the state, so that the same run starts from the beginning."""
        shutil.rmtree(self.folder, ignore_errors=True)

    def _list_blobs(self, checkpoint: str) -> tuple[str, ...]:
        try:
            manifest = CheckpointManifest.from_bytes(read_verified_file(self.folder, checkpoint) or b"")
        except MalformedError:
            return ()
        return (*manifest.stages, checkpoint)


class LocalRun:
    """A run on this machine. Creating it downloads and builds the model, and loads a saved checkpoint. Close it.

    Args:
        runs_folder: The folder in which runs save their checkpoints.
        show: Called with the progress after each local step, because `train` yields only between a swarm's rounds.

    Attributes:
        metrics: The metrics of each step, by the number of steps before it. A swarm has those of each round, at the
            round's last step.

    Raises:
        ConfigError: Another process has the same run in progress, or the model does not fit in the free memory.
    """

    def __init__(
        self, plan: LocalPlan, runs_folder: Path, show: Callable[[TrainProgress], None] = lambda _: None
    ) -> None:
        self._saved = _find_saved_run(plan, runs_folder)
        self._rollouts = self._saved.folder.with_name("rollouts")
        self.metrics: dict[int, StepMetrics] = {}
        self.validation: tuple[ValidationPoint, ...] = ()
        with ExitStack() as cleanup:
            _lock_folder(self._saved.folder.parent, cleanup)
            self.spec = spec = with_base_digest(plan.spec, plan.source)
            self._source = plan.source
            self._round_steps = spec.parallelism.replicas * spec.training.local_steps
            self._new_responder = partial(EnvironmentResponder, graders=plan.graders, environment=plan.environment)
            self._responders: dict[int, EnvironmentResponder] = {}  # The key is `Prompts.index`.
            cleanup.callback(self._close_responders)
            require_base_model(spec.model)
            blobs, steps = self._restore(plan.start_blobs)
            setup = TrainerSetup(
                replica_spec=spec.as_replicas(),
                devices=plan.devices,
                memory=plan.memory._replace(host_bytes=plan.memory.host_bytes // len(plan.devices)),
                is_compiled=plan.request.options.compile,
                replica_steps=steps * len(plan.devices),
            )
            self._peers = Peers(setup, plan.data, blobs) if len(plan.devices) > 1 else None
            if self._peers:
                cleanup.callback(self._peers.close)
            self._trainer = DeviceTrainer(setup, plan.read_corpus(), blobs)
            if self._peers:
                self._peers.join()
            self._cleanup = cleanup.pop_all()
        self._save_at = time.monotonic() + _SAVE_SECONDS
        self._sample: SampledGroup | None = None
        self._show = show
        self._pace = PaceEstimator(spec.step_tokens)
        self._has_diverged = self._reward_failed = False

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
            DivergedError: A step gave NaN or Inf. `write_result` still writes the steps before it.
            RewardError: A reward has failed.
            ProcessFailedError: The process of another device has failed.
        """
        try:
            yield from self._train_steps()
        except RewardError:
            self._reward_failed = True
            raise
        self._stop_training()

    def _train_steps(self) -> Iterator[TrainProgress]:
        if self._is_evaluation_due():
            self._evaluate(self._trainer.state.to_blobs())
        yield self._read_progress(self.steps, self.metrics)
        while not self.is_finished:
            try:
                self._train_step()
            except NonFiniteError:
                self._has_diverged = True
                raise DivergedError(
                    f"training diverged to NaN or Inf in step {self.spec.start.steps + self.steps + 1}; "
                    "start again with a lower --learning-rate"
                ) from None
            is_evaluated = self._is_evaluation_due()
            if is_evaluated or time.monotonic() >= self._save_at:
                self._save(is_evaluated=is_evaluated)
            yield self._read_progress(self.steps, self.metrics)

    def _is_evaluation_due(self) -> bool:
        """Return whether the newest checkpoint is to be evaluated, and has not been yet."""
        interval = self.spec.training.eval_steps
        # A round can jump over a multiple of the interval. Before the first round, `_previous_steps` is negative,
        # so the untrained model is evaluated too.
        is_planned = self.steps // interval > self._previous_steps // interval or self.is_finished
        return is_planned and all(point.steps != self.steps for point in self.validation)

    def write_checkpoint_if_due(self, folder: Path) -> None:
        """Write the newest checkpoint into a subfolder, if `save_steps` keeps it. A failure is only logged."""
        target = folder / f"{CHECKPOINT_PREFIX}{self.spec.start.steps + self.steps}"
        is_due = self.steps and self.spec.count_saves(self._previous_steps, self.steps)
        if not is_due or target.exists():
            return
        # The state is saved first, so a run that is killed while it writes resumes at this step, and writes again.
        self._save(is_evaluated=False)
        try:
            with atomic_folder(target) as unfinished:
                self._write_newest(unfinished)
        except (SentinelError, OSError) as error:
            log.warning("%s is skipped, and training continues: %s.", target, error)

    def write_result(self, folder: Path, *, merge: bool = False) -> RunRecord:
        """End the training, and write the newest checkpoint as a result.

        If the run is complete or diverged, its saved state is deleted. Otherwise the same run resumes from this step.

        Raises:
            ConfigError: No step is done, or the folder cannot be written.
        """
        if self.steps == 0:
            raise ConfigError("the run has not trained a step yet")
        self._stop_training()
        is_complete = self.is_finished and not self._reward_failed  # A reward can fail in the last evaluation.
        may_resume = not (is_complete or self._has_diverged)
        if may_resume:
            self._save(is_evaluated=False)
        self._write_newest(folder, merge=merge, with_best=True)
        if not may_resume:
            self._saved.delete()
        return read_record(folder)

    def close(self) -> None:
        """Free the model, and release the lock. The last saved checkpoint stays."""
        self._stop_training()
        self._cleanup.close()

    def _make_responder(self, prompts: Prompts, sampling: SamplingSection, group_size: int) -> EnvironmentResponder:
        if prompts.index in self._responders:  # It is still open if the model has failed in mid-episode.
            self._responders[prompts.index].close()
        # The batch counts the steps of all devices, and the rewards get the steps that the user sees.
        before = self.spec.start.steps
        prompts = replace(prompts, trainer_state=TrainerState(before + self.steps, before + self.spec.training.steps))
        self._responders[prompts.index] = self._new_responder(prompts, sampling, group_size)
        return self._responders[prompts.index]

    def _close_responders(self) -> None:
        while self._responders:
            self._responders.popitem()[1].close()

    def _stop_training(self) -> None:
        """Free the model on all devices. The newest checkpoint stays in memory."""
        if self._peers:
            self._peers.close()
        self._trainer.free_model()

    def _read_progress(self, steps: int, metrics: dict[int, StepMetrics]) -> TrainProgress:
        before = self.spec.start.steps
        progress = TrainProgress(steps=before + self.spec.training.steps, step=before + steps, sample=self._sample)
        return self._pace.add_pace(add_metrics(progress, self.spec, metrics, self.validation))

    def _restore(self, start_blobs: Sequence[Blob]) -> tuple[Sequence[Blob], int]:
        """Restore an interrupted run's metrics and evaluations. Return the first checkpoint's blobs, and its steps."""
        state = _read_own_state(self._saved, self.spec)
        blobs = self._saved.read_blobs(state.checkpoint) if state else []
        if state and blobs:
            if state.spec.compute_class.id != self.spec.compute_class.id:
                log.warning(
                    "The run began with another device, library, number of threads or setting of --compile, so its "
                    "last bits will differ from an uninterrupted run's."
                )
            self.metrics = state.metrics
            self.validation = state.validation
            return blobs, state.steps
        if self._saved.folder.exists():
            log.warning(
                "The checkpoint in %s is damaged or belongs to other base weights, so the run starts at step 0.",
                self._saved.folder,
            )
        shutil.rmtree(self._rollouts, ignore_errors=True)  # An earlier run of the same command may have left some.
        return start_blobs, 0

    def _train_step(self) -> None:
        """Train one step, or one round of several replicas or of local steps."""
        trainer = self._trainer
        self._close_responders()
        batches = trainer.read_batches()
        show = partial(self._show_local_step, count(self.steps + 1))
        if self._peers:
            updates = self._peers.compute(trainer, batches, make_responder=self._make_responder, after_local_step=show)
        else:
            updates = [trainer.compute(batch, self._make_responder, show) for batch in batches]
        # The metrics come first, so that Ctrl-C cannot leave a step without them.
        steps = min(self.steps + self._round_steps, self.spec.training.steps)
        metrics = [update.metrics for update in updates] + [item.metrics for item in self._responders.values()]
        self.metrics[steps - 1] = average_metrics(metrics)
        left_out = trainer.apply(batches, [update.gradients for update in updates])
        if left_out:
            log.warning(
                "Left out %d of this round's updates, because the loss rose. "
                "If that keeps happening, lower --learning-rate.",
                len(left_out),
            )
        self._update_sample(batches[0].prompts, updates[0].completions)

    def _update_sample(self, prompts: Prompts | None, completions: Completions | None) -> None:
        """In GRPO, save the newest step's rollouts and choose a group to show, if a sample is due."""
        sampling, steps_before = self.spec.training.sampling, self.spec.start.steps
        if not (sampling and prompts and completions):
            return
        last_step = self._sample.step - steps_before if self._sample else 0
        if is_sample_due(self.spec, self.steps, last_step):
            self._sample = take_sample(
                prompts, completions, sampling, step=steps_before + self.steps, folder=self._rollouts
            )

    def _show_local_step(self, numbers: Iterator[int], loss: float) -> None:
        self._show(self._read_progress(next(numbers), {self.steps: {"loss": loss}}))

    def _evaluate(self, blobs: Sequence[Blob]) -> None:
        """Evaluate the newest checkpoint, which has these blobs, on the validation data."""
        if not self.spec.training.eval_sequences:
            return
        trainer = self._trainer

        def measure() -> ValidationMetrics:
            weights = [checkpoint.weights for checkpoint in trainer.state.checkpoints]
            batch = validation_batch(self.spec, trainer.corpus)
            return evaluate(trainer.stages, weights, batch, config=trainer.config, make_responder=self._make_responder)

        with suppress(NonFiniteError):
            metrics = trainer.run_with_fallback(measure)
            self.validation += (ValidationPoint(self.steps, digest_blob(blobs[-1]), **asdict(metrics)),)

    def _save(self, *, is_evaluated: bool) -> None:
        blobs = self._trainer.state.to_blobs()
        if is_evaluated:
            self._evaluate(blobs)
        start = time.monotonic()
        try:
            self._saved.save(self._make_state(blobs), blobs)
        except OSError as error:
            log.warning("The checkpoint could not be saved (%s). Training continues.", error)
        now = time.monotonic()
        self._save_at = now + max(_SAVE_SECONDS, _TRAINING_PER_SAVING * (now - start))

    def _make_state(self, blobs: Sequence[Blob]) -> RunState:
        checkpoint = digest_blob(blobs[-1])
        return RunState(
            spec=self.spec, steps=self.steps, metrics=self.metrics, validation=self.validation, checkpoint=checkpoint
        )

    def _write_newest(self, folder: Path, *, merge: bool = False, with_best: bool = False) -> None:
        blobs = self._trainer.state.to_blobs()
        state = self._make_state(blobs)
        source, base_folder = prepare_base(self.spec, self._source, merge=merge)
        with staging_folder(folder, allow_checkpoints=True) as staging:
            copy_rollouts(self._rollouts, staging)
            best_steps = None
            if with_best:
                best_steps = self._write_best(staging / BEST_FOLDER, state, source=source, base_folder=base_folder)
            changes = {"best_steps": best_steps, "merged": merge and self.spec.model.is_lora}
            record = _make_record(state, self.steps, state.checkpoint, source=source).model_copy(update=changes)
            _write_checkpoint(staging, record, state, blobs=blobs, base_folder=base_folder)

    def _write_best(self, folder: Path, state: RunState, *, source: RunSources, base_folder: Path) -> int | None:
        """Write the best checkpoint and return its steps. Skip it if it is the newest, or worse than the start."""
        best = state.best
        if best is None or best.steps == self.steps:
            return None
        if state.validation[0].merit > best.merit:
            return None
        blobs = self._saved.read_blobs(best.checkpoint)
        if not blobs:
            return None
        record = _make_record(state, best.steps, best.checkpoint, source=source)
        _write_checkpoint(folder, record, state, blobs=blobs, base_folder=base_folder)
        return best.steps


def _make_record(state: RunState, steps: int, checkpoint: str, *, source: RunSources) -> RunRecord:
    spec = state.spec
    first, last = state.metrics[min(state.metrics)], state.metrics[steps - 1]
    num_replicas = spec.parallelism.replicas
    cursors = [len(range(replica, steps, num_replicas)) for replica in range(num_replicas)]
    return RunRecord(
        spec=spec,
        source=source,
        end=spec.checkpoint_after(cursors, checkpoint),
        first_loss=first.get("loss"),
        last_loss=last.get("loss"),
        first_reward=first.get("reward"),
        last_reward=last.get("reward"),
        validation=tuple(point for point in state.validation if point.steps <= steps),
    )


def _write_checkpoint(
    folder: Path, record: RunRecord, state: RunState, *, blobs: Sequence[Blob], base_folder: Path
) -> None:
    for blob in blobs:
        write_blob(folder, blob)
    metrics = {at: values for at, values in state.metrics.items() if at < record.steps}
    write_result(folder, record, metrics, base_folder=base_folder)


def plan_or_resume(run: PreparedRun, runs_folder: Path) -> LocalPlan:
    """Plan a run. An interrupted run keeps its hyperparameters, because the defaults vary with the machine's load."""
    plan = plan_locally(run)
    saved = _find_saved_run(plan, runs_folder)
    if not saved.folder.exists():
        return plan
    state = _read_own_state(saved, with_base_digest(plan.spec, plan.source))
    if state is None:
        return plan
    training = state.spec.training
    microbatch_size = run.request.options.microbatch_size or training.microbatch_size
    sampling = run.request.sampling  # The user may have corrected a reward function since.
    if sampling and training.sampling:
        wave_size = run.request.options.wave_size or training.sampling.wave_size
        sampling = replace(sampling, wave_size=wave_size, stores_codes=training.sampling.stores_codes)
    training = replace(
        training,
        microbatch_size=microbatch_size,
        sampling=sampling,
        precision=plan.spec.training.precision,
        save_steps=plan.spec.training.save_steps,
    )
    steps = state.spec.start.steps + state.steps
    warning = (
        f"This run was interrupted, and resumes after step {steps:,}. "
        f"To start it from the beginning, delete {saved.folder}."
    )
    plan = plan_locally(replace(run, warnings=(*run.warnings, warning)), training)
    return replace(plan, is_resumed=True)


def _find_saved_run(plan: LocalPlan, runs_folder: Path) -> SavedRun:
    """Return where a run saves its checkpoints. Repeating a command gives the same place, on as many devices."""
    spec = plan.spec

    def locate(precision: Precision) -> SavedRun:
        request = [asdict(spec.model), spec.data.digest, spec.data.reward_digest, spec.start.checkpoint, precision]
        if plan.environment:  # Only its names count, so that the run resumes after a correction.
            request.append(str(plan.environment.spec))
        options = plan.request.options.result_values() | {"devices": spec.parallelism.devices}
        key = digest_blob(json.dumps([*request, options], sort_keys=True).encode())
        return SavedRun(runs_folder / f"{spec.name}-{key[:16]}" / "checkpoint")

    # The run may have begun on a device with another default precision.
    for precision in (spec.training.precision, *DTYPES):
        if locate(precision).folder.exists():
            return locate(precision)
    return locate(spec.training.precision)


def _read_own_state(saved: SavedRun, spec: TrainSpec) -> RunState | None:
    """Return the saved state, unless the weights in the base model's folder have changed since."""
    state = saved.read_state()
    return state if state is not None and state.spec.model.digest == spec.model.digest else None


def _lock_folder(folder: Path, cleanup: ExitStack) -> None:
    """Lock the folder until `cleanup` is closed. Raises ConfigError if another process holds the lock."""
    error = ConfigError(f"another process has the same run in progress in {folder}; wait for it, or stop it")
    cleanup.enter_context(lock_file(folder / "lock", refusal=lambda _: error))
