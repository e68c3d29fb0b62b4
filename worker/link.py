"""A pipeline stage's link to its neighbours. Start at `PipelineSteps.run`.

For each local step, the stage exchanges tensors with its neighbours through the relay, signs their digests, and waits
until the step counts (`protocol.steps`). Only then does the stage apply the step. So all stages end the round with the
same number of steps.
"""

import logging
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Any, Final, NamedTuple, Self

from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.payloads import load_boundary, save_boundary
from sentinel_market.engine.steps.pipeline import (
    PipelineLink,
    boundary_shape,
    decode_input,
    encode_output,
    find_receiver,
    list_boundaries,
)
from sentinel_market.engine.steps.round import LocalUpdate, Update
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import run_loaded
from sentinel_market.engine.values.batches import Batch, LocalSteps
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.network.retry import WarningLog
from sentinel_market.network.transport.client import RequestRefusedError
from sentinel_market.node.job.session import RETRY_SECONDS, JobSession
from sentinel_market.protocol.market import Lease
from sentinel_market.protocol.messages import BoundaryDigests, LocalStepMessage, StopMessage
from sentinel_market.protocol.relay import TensorKey, join_digests, max_tensor_bytes
from sentinel_market.protocol.rounds import ReplicaPlan, number_step
from sentinel_market.protocol.steps import StepCounter
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError
from sentinel_market.verification.claims import digest_start
from worker.trainer import StageTrainer

log = logging.getLogger(__name__)

# The concurrent transfers in each direction. With two, data keeps flowing while one request waits for a round trip.
_TRANSFERS: Final = 2
_POLL_SECONDS: Final = 5.0
"""A request for a tensor waits this long at the relay."""
_PAUSE_SECONDS: Final = 0.01
_RESEND_SECONDS: Final = 3.0
"""A stage that has to wait asks this often whether the relay still has the stage's tensors."""


def message_fields(job_id: str, plan: ReplicaPlan, stage: int) -> dict[str, Any]:
    """Return the fields of a stage's `StepMessage` about the first step of a round."""
    worker = plan.members[stage]
    return {"job": job_id, "worker": worker, "run": plan.run, "replica": plan.replica, "cursor": plan.cursor}


class _StoppedError(Exception):
    """The current step can no longer count."""


class PipelineSteps:
    """A stage's part in the local steps of its replica.

    Args:
        members: The lease of each stage.
        stop_at: The clock's time at which this stage must begin its upload.
        is_leaving: Returns whether the worker wants to end the round early. Raises an error if the round is over.
        wait: Waits for a change in the session, and raises an error if the round is over.

    Attributes:
        newest_counted: The digest of this stage's message about the last applied step.
    """

    def __init__(
        self,
        session: JobSession,
        model: StageTrainer,
        plan: ReplicaPlan,
        members: Sequence[Lease],
        *,
        stop_at: float,
        is_leaving: Callable[[], bool],
        wait: Callable[[], None],
    ) -> None:
        self.newest_counted = ""
        self._session = session
        self._config = training_config(session.spec)
        self._model = model
        self._plan = plan
        self._fields = message_fields(session.job_id, plan, model.stage)
        self._stop_at = stop_at
        self._is_leaving = is_leaving
        self._wait_for_change = wait
        self._counter = StepCounter(plan, partial(session.feed.read_local_step, plan, members))
        self._step = 0  # The index of the current step.
        self._has_stopped = False

    def run(self, weights: Tensor, steps: LocalSteps) -> Update | None:
        """Take the steps that count, and return their update, or None if no step counts.

        A worker that has restarted begins again at the first step. The worker catches up if the relay still has the
        tensors.

        Args:
            weights: The stage's trained weights: fp32, shape [N].
            steps: The rows of all steps of the round.

        Raises:
            NonFiniteError: A step that counts cannot be applied, so this stage has no update.
        """
        model, config = self._model, self._config
        class_id = self._session.spec.compute_class.id
        self.newest_counted = digest_start(model, weights, steps, config, class_id=class_id)
        update = LocalUpdate(model, weights, config)
        for step_batch, lr in zip(steps.batches(config), steps.learning_rates(config), strict=True):
            try:
                update.apply_step(lr, self._run_step(step_batch))
            except _StoppedError:
                break
            except NonFiniteError as error:
                self._report_divergence(error)
                if self._step < self._counter.num_steps:
                    raise
                break
            self._step += 1
        return update.finish(with_secret=True) if update.num_steps else None

    def _run_step(self, batch: Batch) -> tuple[MicrobatchOutput, ...]:
        """Run the passes of the current step, sign their digests, and return the outputs once the step counts."""
        self._check()
        cursor = self._model.cursor = self._plan.cursor + self._step
        with RelayLink(
            self._session, self._model, batch, run=self._plan.run, cursor=cursor, check=self._check, wait=self._wait
        ) as link:
            outputs = run_loaded(self._model, batch, self._config, link)
            received, sent = link.finish()
            fields: dict[str, Any] = self._fields | {"cursor": cursor}
            message = LocalStepMessage(**fields, previous=self.newest_counted, received=received, sent=sent)
            signed = self._session.publish(message, label=self._plan.run)
            while self._counter.num_steps <= self._step:
                link.wait()
        self.newest_counted = signed.digest
        return outputs

    def _check(self) -> None:
        """Post a stop if a stop is due. Raise `_StoppedError` if the feed has a stop before the current step."""
        counter = self._counter
        is_due = self._is_leaving() or self._session.participant.clock.now() >= self._stop_at
        counter.update()
        if counter.is_final and self._step >= counter.num_steps:
            raise _StoppedError
        # A stop before the first step would only hide the stage that holds up the pipeline.
        if is_due and counter.num_steps:
            self._post_stop(has_diverged=False)

    def _wait(self) -> None:
        self._wait_for_change()
        self._check()

    def _report_divergence(self, error: NonFiniteError) -> None:
        """Stop the replica, and wait until the steps that count are final."""
        number = number_step(self._session.spec, self._plan.replica, self._plan.cursor + self._step)
        log.warning("Job %d: step %d has failed: %s.", self._session.snapshot.job.number, number, error)
        self._post_stop(has_diverged=True)
        while not self._counter.is_final:
            self._wait_for_change()
            self._counter.update()

    def _post_stop(self, *, has_diverged: bool) -> None:
        if not self._has_stopped and not self._counter.is_final:
            self._has_stopped = True
            message = StopMessage(**self._fields, has_diverged=has_diverged)
            self._session.publish(message, label=self._plan.run)


class _Received(NamedTuple):
    digest: str
    codes: Tensor


class RelayLink(PipelineLink):
    """The link of one local step. Use it as a context manager, and keep it open until the step counts.

    Threads get and decode the neighbours' tensors ahead of their use, and other threads encode and put the stage's
    outputs. So the device does not wait for that work. The link holds the codes of the whole step, but only about two
    groups of tensors in fp32 for each direction.

    Args:
        run, cursor: The step, as in `TensorKey`.
        check: A callback that runs after each pass, and raises an error to end the step.
        wait: Waits for a change in the session, and raises as `check` does.
    """

    def __init__(
        self,
        session: JobSession,
        model: Stage,
        batch: Batch,
        *,
        run: str,
        cursor: int,
        check: Callable[[], None],
        wait: Callable[[], None],
    ) -> None:
        self._session = session
        self._coordinator = session.participant.coordinator
        self._clock = session.participant.clock
        self._config = training_config(session.spec)
        self._model = model
        self._batch = batch
        self._run = run
        self._cursor = cursor
        self._check = check
        self._wait = wait
        # A future keeps its callbacks. A method would close a cycle, in which the step's codes await the collector.
        self._wake: Callable[[object], None] = lambda _: session.wake()
        self._warnings = WarningLog(log)
        self._closed = threading.Event()
        self._decoder = ThreadPoolExecutor(1, "decode")
        self._encoder = ThreadPoolExecutor(1, "encode")
        self._uploader = ThreadPoolExecutor(_TRANSFERS, "put")
        self._outputs = [MicrobatchOutput()] * len(batch.microbatches)
        self._encodings: list[Future[None]] = []
        self._uploads: list[Future[None]] = []
        self._sent: dict[TensorKey, bytes] = {}
        self._received: dict[tuple[Direction, int], Future[_Received | None]] = {}
        self._decoded: dict[tuple[Direction, int], Future[Tensor]] = {}
        self._num_decoded: dict[Direction, int] = {"forward": 0, "backward": 0}
        self._window = 2 * model.parallel_microbatches
        self._resend_at = self._clock.now() + _RESEND_SECONDS

    def __enter__(self) -> Self:
        for direction, sender in list_boundaries(self._model.num_stages):
            if find_receiver(sender, direction) == self._model.stage:
                downloads = ThreadPoolExecutor(_TRANSFERS, "get")
                for key in self._list_keys(sender, direction):
                    future = self._received[direction, key.microbatch] = downloads.submit(self._get, key)
                    future.add_done_callback(self._wake)
                downloads.shutdown(wait=False)
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self._decoder.shutdown(cancel_futures=True)
        self._encoder.shutdown(cancel_futures=True)
        self._uploader.shutdown(wait=False, cancel_futures=True)

    def receive(self, direction: Direction, index: int) -> Tensor | None:
        if self._find_codes(direction, index) is None:
            return None
        stop = min(index + self._window, len(self._batch.microbatches))
        for ahead in range(self._num_decoded[direction], stop):
            if self._find_codes(direction, ahead) is None:
                break
            self._decoded[direction, ahead] = self._decoder.submit(self._decode, direction, ahead)
            self._num_decoded[direction] += 1
        decoded = self._decoded.pop((direction, index), None)
        return self._decode(direction, index) if decoded is None else decoded.result()

    def send(self, direction: Direction, index: int, output: MicrobatchOutput) -> None:
        self._encodings.append(self._encoder.submit(self._encode, direction, index, output))
        if len(self._encodings) > self._window:
            self._encodings[-self._window - 1].exception()  # This waits. `flush` raises the error.
        self._check()

    def wait(self) -> None:
        self._wait()
        if self._clock.now() >= self._resend_at and not self._is_sending:
            self._resend_at = self._clock.now() + _RESEND_SECONDS
            self._start_upload(self._resend_lost)

    def flush(self) -> tuple[MicrobatchOutput, ...]:
        for future in self._encodings:
            future.result()
        return tuple(self._outputs)

    def finish(self) -> tuple[BoundaryDigests, BoundaryDigests]:
        """Wait until the relay has all outputs. Return the digests of the received and of the sent tensors."""
        while self._is_sending:
            self._wait()
        for upload in self._uploads:
            upload.result()  # After an unexpected error, the stage must not sign a tensor that it has not put.
        received, sent = {}, {}
        for direction, sender in list_boundaries(self._model.num_stages):
            keys = self._list_keys(sender, direction)
            if sender == self._model.stage:
                sent[direction] = join_digests(digest_blob(self._sent[key]) for key in keys)
            elif keys[0].receiver == self._model.stage:
                tensors = [self._received[direction, key.microbatch].result() for key in keys]
                received[direction] = join_digests(tensor.digest for tensor in tensors if tensor is not None)
        return BoundaryDigests(**received), BoundaryDigests(**sent)

    @property
    def _is_sending(self) -> bool:
        return not all(future.done() for future in (*self._encodings, *self._uploads))

    def _list_keys(self, stage: int, direction: Direction) -> list[TensorKey]:
        indices = range(len(self._batch.microbatches))
        return [TensorKey(self._run, self._cursor, stage, direction, index) for index in indices]

    def _find_codes(self, direction: Direction, index: int) -> Tensor | None:
        future = self._received[direction, index]
        received = future.result() if future.done() else None
        return None if received is None else received.codes

    def _decode(self, direction: Direction, index: int) -> Tensor:
        codes = self._find_codes(direction, index)
        assert codes is not None
        shape = boundary_shape(self._model, self._batch.microbatches[index])
        return decode_input(codes, direction, shape, self._config)

    def _encode(self, direction: Direction, index: int, output: MicrobatchOutput) -> None:
        encoded = encode_output(output, self._config)
        self._outputs[index] = MicrobatchOutput(losses=encoded.losses)
        codes = encoded.activation if direction == "forward" else encoded.input_gradient
        if codes is not None:  # The first stage sends no gradient.
            key = TensorKey(self._run, self._cursor, self._model.stage, direction, index)
            self._sent[key] = save_boundary(direction, codes)
            self._start_upload(lambda: self._put([key]))

    def _start_upload(self, upload: Callable[[], None]) -> None:
        future = self._uploader.submit(upload)
        future.add_done_callback(self._wake)
        self._uploads.append(future)

    def _put(self, keys: Iterable[TensorKey]) -> None:
        """Put tensors into the relay, and try again until the step is over."""
        for key in keys:
            while not self._closed.is_set():
                try:
                    self._coordinator.put_tensor(self._session.job_id, key, self._sent[key])
                    break
                except CoordinatorUnavailableError as error:
                    self._warnings.warn(error)
                    if isinstance(error, RequestRefusedError) and error.status == HTTPStatus.CONFLICT:
                        break  # A second copy of this worker's key has put another tensor.
                    self._closed.wait(RETRY_SECONDS)

    def _resend_lost(self) -> None:
        """Put the tensors again that a restart of the relay has lost."""
        with suppress(CoordinatorUnavailableError):
            digests = self._coordinator.get_relay_digests(self._session.job_id, self._run, self._cursor)
            self._put([key for key in list(self._sent) if not digests.find(key.stage, key.direction, key.microbatch)])

    def _get(self, key: TensorKey) -> _Received | None:
        """Wait for a neighbour's tensor.

        A malformed tensor is treated as if it never arrived, and is asked for again. After a restart of the relay,
        the sender can replace the tensor, and the verifier would then blame this stage for the stall.
        """
        config = self._config
        shape = boundary_shape(self._model, self._batch.microbatches[key.microbatch])
        max_bytes = max_tensor_bytes(self._session.spec)
        while not self._closed.is_set():
            try:
                data = self._coordinator.get_tensor(self._session.job_id, key, max_bytes=max_bytes, wait=_POLL_SECONDS)
                if data is not None:
                    return _Received(digest_blob(data), load_boundary(data, key.direction, shape, config))
                self._closed.wait(_PAUSE_SECONDS)
            except CoordinatorUnavailableError:
                self._closed.wait(RETRY_SECONDS)
            except MalformedError as error:
                self._warnings.warn(f"Stage {key.stage} has sent a malformed tensor: {error}")
                self._closed.wait(RETRY_SECONDS)
        return None
