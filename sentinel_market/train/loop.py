"""Trains a job in this process, and resumes it after a crash. `LocalClient` uses this module.

A local run has nobody to distrust, so it has no chain, no verifier and no price. It calls the functions of
`engine.step` as a worker and a verifier do, so in the same compute class it gives the bits of a network.
"""

from __future__ import annotations

import fcntl
import gc
import logging
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from pydantic import TypeAdapter, ValidationError

from sentinel_market.node import rank
from sentinel_market.node.memory import local_run_memory
from sentinel_market.protocol.job import JobSpec, RoundsSection, VerificationSection
from sentinel_market.submitter.progress import JobProgress, add_rewards
from sentinel_market.submitter.pull import prepare_base, write_files
from sentinel_market.submitter.quoting.quote import Quote, with_base_digest
from sentinel_market.submitter.receipt import BEST_FOLDER, JobSources, LocalRecord, ResultReceipt, read_receipt
from sentinel_market.submitter.records import HeldOutPoint
from sentinel_market.train.compute.classes import class_settings
from sentinel_market.train.compute.device import require_device
from sentinel_market.train.config.manifest import CheckpointManifest, with_manifest
from sentinel_market.train.config.options import Options, given_or
from sentinel_market.train.config.spec import ComputeClass
from sentinel_market.train.engine.checkpoint import Checkpoint
from sentinel_market.train.engine.inputs import held_out_batch, job_batch, read_corpus, training_config
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.engine.self_test import enter_implementation, require_implementation
from sentinel_market.train.engine.step import evaluate, step_loss, train_pipeline_step
from sentinel_market.train.engine.tensors import NonFiniteError
from sentinel_market.train.evaluation.rewards import SampledGroup, choose_group, is_sample_due
from sentinel_market.train.models.base_model import require_base_model
from sentinel_market.train.output.blobs import write_blob
from sentinel_market.train.output.folder import staging_folder
from sentinel_market.train.output.store import read_verified_file
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError, MalformedError
from sentinel_market.utils.files import write_atomically

log = logging.getLogger(__name__)

_SAVE_SECONDS: Final = 60
_TRAINING_PER_SAVING: Final = 50
"""Between two saves, a run trains for `_SAVE_SECONDS`, and at least this many times as long as a save takes."""
_MARKET_OPTIONS: Final = (
    *("budget", "opening_price", "highest_price", "verifier_price", "auction_seconds", "stake", "deadline_hours"),
    *("audit", "num_audits", "num_verifiers", "threshold", "keep_history", "checkpoint_steps"),
    *("round_steps", "round_seconds", "step_seconds", "timeout_seconds"),
)


@dataclass(frozen=True, kw_only=True)
class RunState:
    """What a run has done so far.

    Attributes:
        spec: Its job file.
        losses: The training loss of each step, in nats.
        checkpoint: The digest of the manifest of the checkpoint after those steps.
    """

    spec: JobSpec
    losses: tuple[float, ...]
    held_out: tuple[HeldOutPoint, ...]
    checkpoint: str

    @property
    def best(self) -> HeldOutPoint | None:
        """The trained checkpoint with the lowest held-out loss. In a tie it is the later one."""
        trained = (point for point in reversed(self.held_out) if point.steps)
        return min(trained, key=lambda point: point.loss, default=None)


_STATE_FILE: Final = TypeAdapter(RunState)


@dataclass(frozen=True)
class SavedRun:
    """A folder with the state of a run, and the blobs of its newest and its best checkpoint."""

    folder: Path

    def save(self, state: RunState, blobs: Sequence[bytes]) -> None:
        """Replace what was saved. The state is written last, so a crash leaves a complete checkpoint."""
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
        """Return the blobs of a checkpoint with the manifest last, or none if one is absent or damaged."""
        blobs = [read_verified_file(self.folder, digest) for digest in self._list_blobs(checkpoint)]
        return [] if None in blobs else [blob for blob in blobs if blob]

    def delete(self) -> None:
        """Make the next run of the same job start from the beginning."""
        shutil.rmtree(self.folder, ignore_errors=True)

    def _list_blobs(self, checkpoint: str) -> tuple[str, ...]:
        try:
            manifest = CheckpointManifest.from_bytes(read_verified_file(self.folder, checkpoint) or b"")
        except MalformedError:
            return ()
        return (*manifest.stages, checkpoint)


@dataclass(frozen=True)
class _Trained:
    """The state of each stage, and the losses of the steps that led to it. Ctrl-C cannot separate the two."""

    checkpoints: Sequence[Checkpoint] = field(repr=False)
    losses: tuple[float, ...] = ()

    def to_blobs(self) -> list[bytes]:
        return with_manifest([checkpoint.to_bytes() for checkpoint in self.checkpoints])


class LocalRun:
    """One job in this process. Creating it downloads and builds the model, and loads what an earlier run has saved.

    Args:
        runs_folder: Where runs save their checkpoints.
        cleanup: The caller closes this stack to release the lock against a second run of the same job.

    Raises:
        ConfigError: Another process runs the same job, or the model does not fit in the free memory.
    """

    def __init__(self, quote: Quote, runs_folder: Path, cleanup: ExitStack) -> None:
        self._saved = _find_saved_run(quote.spec, runs_folder)
        _lock_folder(self._saved.folder.parent, cleanup)
        self.spec = spec = with_base_digest(quote)
        self._source = quote.source
        self._config = training_config(spec)
        self._corpus = read_corpus(spec, quote.data)
        require_base_model(spec.model)
        self._stages = _build_stages(spec, quote)

        self.held_out: tuple[HeldOutPoint, ...] = ()
        losses: tuple[float, ...] = ()
        blobs: Sequence[bytes] = quote.start_blobs
        state = _read_own_state(self._saved, spec)
        if state is not None and (saved_blobs := self._saved.read_blobs(state.checkpoint)):
            blobs, losses, self.held_out = saved_blobs, state.losses, state.held_out
            if state.spec.compute_class.id != spec.compute_class.id:
                log.warning(
                    "The run began in another compute class (%s), so its bits will differ from an uninterrupted run's.",
                    state.spec.compute_class,
                )
        elif self._saved.folder.exists():
            log.warning(
                "The checkpoint in %s is damaged or belongs to other base weights, so the run starts at step 0.",
                self._saved.folder,
            )
        self._trained = _Trained([self._load_checkpoint(stage, blobs) for stage in self._stages], losses)
        self._save_at = time.monotonic() + _SAVE_SECONDS
        self._sample: SampledGroup | None = None
        self._has_diverged = False

    @property
    def steps(self) -> int:
        """The steps of this job that are done."""
        return len(self._trained.losses)

    @property
    def losses(self) -> dict[int, float]:
        """The training loss of each step, by the number of steps before it."""
        return dict(enumerate(self._trained.losses))

    @property
    def is_finished(self) -> bool:
        """Whether all steps are done."""
        return self.steps == self.spec.training.steps

    def train(self) -> Iterator[None]:
        """Train the remaining steps, and yield after each step and each held-out loss. Raises NonFiniteError."""
        training = self.spec.training
        if self.steps == 0 and not self.held_out:
            self._evaluate(self._trained.to_blobs())
        yield
        while not self.is_finished:
            try:
                self._train_step()
            except NonFiniteError:
                self._has_diverged = True
                raise
            is_evaluated = self.steps % training.eval_steps == 0 or self.is_finished
            if is_evaluated or time.monotonic() >= self._save_at:
                self._save(is_evaluated=is_evaluated)
            yield
        self.free_model()

    def free_model(self) -> None:
        """Give the model's memory back. The result can still be written."""
        if self._stages:
            self._stages = []
            gc.collect()  # Their modules are reference cycles.

    def read_progress(self) -> JobProgress:
        """Return the progress, without `seconds_left`."""
        steps_before = self.spec.start.steps
        progress = JobProgress(
            steps=steps_before + self.spec.training.steps,
            step=steps_before + self.steps,
            recorded=steps_before + self.steps,
            loss=self._trained.losses[-1] if self.steps else None,
            held_out=tuple((steps_before + point.steps, point.loss) for point in self.held_out),
            accuracy=tuple(
                (steps_before + point.steps, point.accuracy) for point in self.held_out if point.accuracy is not None
            ),
        )
        return add_rewards(progress, self.spec, self.losses, self._sample)

    def write_result(self, folder: Path, *, merge: bool) -> ResultReceipt:
        """Write the newest checkpoint as a result. If the run cannot go on, this also deletes what it has saved.

        Raises:
            ConfigError: No step is done, or the folder cannot be written.
        """
        if self.steps == 0:
            raise ConfigError("the run has not trained a step yet")
        blobs = self._trained.to_blobs()
        state = self._describe(blobs)
        source, base_folder = prepare_base(self.spec, self._source, merge=merge)
        with staging_folder(folder) as staging:
            best_steps = self._write_best(staging / BEST_FOLDER, state, source=source, base_folder=base_folder)
            record = LocalRecord(steps=self.steps, checkpoint=state.checkpoint, best_steps=best_steps)
            receipt = _make_receipt(state, record, source, merged=merge and self.spec.model.method == "lora")
            _write_checkpoint(staging, receipt, state, blobs=blobs, base_folder=base_folder)
        if self.is_finished or self._has_diverged:
            self._saved.delete()
        return read_receipt(folder)

    def _load_checkpoint(self, stage: StageModel, blobs: Sequence[bytes]) -> Checkpoint:
        if not blobs:
            return Checkpoint.initial(stage, self.spec.seed)
        return Checkpoint.from_bytes(blobs[stage.stage], size=stage.size)

    def _train_step(self) -> None:
        batch = job_batch(self.spec, self._corpus, 0, self.steps)
        with class_settings(self.spec.compute_class.threads):
            checkpoints, update = train_pipeline_step(
                self._stages, self._trained.checkpoints, batch, config=self._config, position=self.steps
            )
        self._trained = _Trained(checkpoints, (*self._trained.losses, step_loss(update)))
        last_step = self._sample.step - self.spec.start.steps if self._sample else 0
        sampling = self.spec.training.sampling
        if sampling and batch.prompts and update.completions and is_sample_due(self.spec, self.steps, last_step):
            step = self.spec.start.steps + self.steps
            self._sample = choose_group(batch.prompts, update.completions, step=step, stop_tokens=sampling.stop_tokens)

    def _evaluate(self, blobs: Sequence[bytes]) -> None:
        """Measure the held-out loss of the newest checkpoint, which has these blobs."""
        if not self.spec.training.eval_sequences:
            return
        weights = [checkpoint.weights for checkpoint in self._trained.checkpoints]
        with class_settings(self.spec.compute_class.threads), suppress(NonFiniteError):
            metrics = evaluate(self._stages, weights, held_out_batch(self.spec, self._corpus), config=self._config)
            self.held_out += (HeldOutPoint(self.steps, digest_blob(blobs[-1]), metrics.loss, metrics.accuracy),)

    def _save(self, *, is_evaluated: bool) -> None:
        blobs = self._trained.to_blobs()
        if is_evaluated:
            self._evaluate(blobs)
        start = time.monotonic()
        try:
            self._saved.save(self._describe(blobs), blobs)
        except OSError as error:
            log.warning("The checkpoint could not be saved (%s). Training continues.", error)
        now = time.monotonic()
        self._save_at = now + max(_SAVE_SECONDS, _TRAINING_PER_SAVING * (now - start))

    def _describe(self, blobs: Sequence[bytes]) -> RunState:
        checkpoint = digest_blob(blobs[-1])
        return RunState(spec=self.spec, losses=self._trained.losses, held_out=self.held_out, checkpoint=checkpoint)

    def _write_best(self, folder: Path, state: RunState, *, source: JobSources, base_folder: Path) -> int | None:
        """Write the best checkpoint and return its steps, unless it is the newest or worse than the first."""
        best = state.best
        if best is None or best.steps == self.steps:
            return None
        if state.held_out[0].loss < best.loss or not (blobs := self._saved.read_blobs(best.checkpoint)):
            return None
        receipt = _make_receipt(state, LocalRecord(steps=best.steps, checkpoint=best.checkpoint), source)
        _write_checkpoint(folder, receipt, state, blobs=blobs, base_folder=base_folder)
        return best.steps


def _build_stages(spec: JobSpec, quote: Quote) -> list[StageModel]:
    """Build all stages on the device. They stream their layers if the free or the quoted memory requires it."""
    device, num_stages = quote.options.local_device, spec.parallelism.stages
    quoted = local_run_memory(spec, quote.workload.machines).gpu_bytes
    if spec.compute_class.kind == "portable":
        with class_settings(spec.compute_class.threads):
            enter_implementation(device, require_implementation(device))
    # A verifier's estimate is the one that counts all stages.
    role: rank.Role = "worker" if num_stages == 1 else "verifier"
    group = rank.require_memory(spec, device, role=role, max_device_bytes=quoted).group
    with class_settings(spec.compute_class.threads):
        return [rank.make_stage(spec, stage, device, group=group) for stage in range(num_stages)]


def _make_receipt(state: RunState, record: LocalRecord, source: JobSources, *, merged: bool = False) -> ResultReceipt:
    return ResultReceipt(
        spec=state.spec,
        source=source,
        local=record,
        first_loss=state.losses[0],
        last_loss=state.losses[record.steps - 1],
        held_out=tuple(point for point in state.held_out if point.steps <= record.steps),
        merged=merged,
    )


def _write_checkpoint(
    folder: Path, receipt: ResultReceipt, state: RunState, *, blobs: Sequence[bytes], base_folder: Path
) -> None:
    for blob in blobs:
        write_blob(folder, blob)
    write_files(folder, receipt, dict(enumerate(state.losses[: receipt.steps])), base_folder=base_folder)


def make_local_options(options: Options) -> tuple[Options, tuple[str, ...]]:
    """Return the options without those of a market, and a note that names them if there were any.

    Raises:
        ConfigError: An option needs other machines, or the device does not work.
    """
    way_out = "remove that option, or start a network with `sentinel network up`"
    if options.verifiers or given_or(options.num_verifiers, 1) > 1 or options.allowed_workers:
        raise ConfigError(f"a local run has no verifiers and no workers to choose; {way_out}")
    if given_or(options.replicas, 1) > 1:
        raise ConfigError(f"replicas is {options.replicas}, and a local run is one process; {way_out}")
    require_device(options.local_device)
    unused = [name for name in _MARKET_OPTIONS if getattr(options, name) is not None]
    notes = (f"These options have no effect in a local run: {', '.join(unused)}.",) if unused else ()
    return replace(options, replicas=1, **dict.fromkeys(unused)), notes  # type: ignore[arg-type]


def resume_if_interrupted(quote: Quote, runs_folder: Path) -> Quote:
    """Return the quote with a note if the same run was interrupted. It keeps the microbatches, which decide bits."""
    saved = _find_saved_run(quote.spec, runs_folder)
    if not saved.folder.exists() or (state := _read_own_state(saved, with_base_digest(quote))) is None:
        return quote
    microbatch_size = quote.options.microbatch_size or state.spec.training.microbatch_size
    spec = replace(quote.spec, training=replace(quote.spec.training, microbatch_size=microbatch_size))
    note = (
        f"This run was interrupted, and resumes after step {spec.start.steps + len(state.losses):,}. "
        f"To start it from the beginning, delete {saved.folder}."
    )
    return replace(quote, spec=spec, notes=(*quote.notes, note))


def _find_saved_run(spec: JobSpec, runs_folder: Path) -> SavedRun:
    """Return where a run saves its checkpoints. Repeating a command gives the same place.

    The microbatch size and the rounds do not count, because they depend on the machine's load. Nor does the compute
    class, so a run can resume after an upgrade or with other threads.
    """
    stable_spec = replace(
        spec,
        training=replace(spec.training, microbatch_size=1),
        rounds=RoundsSection(steps=1),
        verification=VerificationSection(),
        compute_class=ComputeClass(id="0" * 64, name="any", kind="cpu"),
    )
    return SavedRun(runs_folder / f"{spec.name}-{stable_spec.digest()[:16]}" / "checkpoint")


def _read_own_state(saved: SavedRun, spec: JobSpec) -> RunState | None:
    """Return the saved state, unless the weights in the base model's folder have changed since."""
    state = saved.read_state()
    return state if state is not None and state.spec.model.digest == spec.model.digest else None


def _lock_folder(folder: Path, cleanup: ExitStack) -> None:
    """Lock the folder until `cleanup` is closed. Raises ConfigError if another process holds the lock."""
    folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    lock = cleanup.enter_context((folder / "lock").open("w"))
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise ConfigError(f"another process is running the same job in {folder}; wait for it, or stop it") from None
