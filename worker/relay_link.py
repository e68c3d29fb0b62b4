"""A pipeline stage's connection to its neighbours in one local step. All tensors travel through the relay.

Threads get and decode the neighbours' tensors ahead of their use, and other threads encode and put the stage's outputs.
So the device does not wait for that work.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from http import HTTPStatus
from typing import Final, NamedTuple, Self

from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.payloads import load_boundary, max_output_bytes, save_boundary
from sentinel_market.engine.steps.pipeline import (
    PipelineLink,
    boundary_shape,
    decode_input,
    encode_output,
    find_receiver,
    list_boundaries,
)
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.network.retry import WarningLog
from sentinel_market.network.transport.client import RequestRefusedError
from sentinel_market.node.session import RETRY_SECONDS, JobSession
from sentinel_market.protocol.messages import BoundaryDigests
from sentinel_market.protocol.relay import TensorKey, join_digests
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError

log = logging.getLogger(__name__)

# The concurrent transfers in each direction. With two, data keeps flowing while one request waits for a round trip.
_TRANSFERS: Final = 2
_POLL_SECONDS: Final = 5.0
"""A request for a tensor waits this long at the relay."""
_PAUSE_SECONDS: Final = 0.01
_RESEND_SECONDS: Final = 3.0
"""A stage that has to wait asks this often whether the relay still has its tensors."""


class _Received(NamedTuple):
    digest: str
    values: Tensor


class RelayLink(PipelineLink):
    """The link of one local step. Use it as a context manager, and keep it open until the step counts.

    Args:
        run, cursor: The step, as in `TensorKey`.
        check: Is called after each pass. It raises an error to end the step.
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
        self._warnings = WarningLog(log)
        self._closed = threading.Event()
        self._encoder = ThreadPoolExecutor(1, "encode")
        self._uploader = ThreadPoolExecutor(_TRANSFERS, "put")
        self._outputs = [MicrobatchOutput()] * len(batch.microbatches)
        self._encodings: list[Future[None]] = []
        self._uploads: list[Future[None]] = []
        self._sent: dict[TensorKey, bytes] = {}
        self._received: dict[tuple[Direction, int], Future[_Received | None]] = {}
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
        self._encoder.shutdown(cancel_futures=True)
        self._uploader.shutdown(wait=False, cancel_futures=True)

    def receive(self, direction: Direction, index: int) -> Tensor | None:
        future = self._received[direction, index]
        received = future.result() if future.done() else None
        return None if received is None else received.values

    def send(self, direction: Direction, index: int, output: MicrobatchOutput) -> None:
        self._encodings.append(self._encoder.submit(self._encode, direction, index, output))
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

    def _wake(self, _: object) -> None:
        self._session.wake()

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
        """Wait for a neighbour's tensor, and decode it. A malformed tensor is treated as if it never arrived."""
        config = self._config
        shape = boundary_shape(self._model, self._batch.microbatches[key.microbatch])
        max_bytes = max_output_bytes(self._model, config)
        while not self._closed.is_set():
            try:
                data = self._coordinator.get_tensor(self._session.job_id, key, max_bytes=max_bytes, wait=_POLL_SECONDS)
                if data is not None:
                    codes = load_boundary(data, key.direction, shape, config)
                    return _Received(digest_blob(data), decode_input(codes, key.direction, shape, config))
                self._closed.wait(_PAUSE_SECONDS)
            except CoordinatorUnavailableError:
                self._closed.wait(RETRY_SECONDS)
            except MalformedError as error:
                log.warning("Stage %d has sent a malformed tensor: %s.", key.stage, error)
                return None
        return None
