"""A worker's connection to the neighbouring pipeline stages. All tensors travel through the coordinator.

Threads download and decode the neighbours' tensors ahead of their use, and another thread encodes and signs the
stage's outputs. So the device does not wait for that work.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, NamedTuple, Self

from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.payloads import load_output, max_output_bytes, save_output
from sentinel_market.engine.steps.pipeline import PipelineLink, boundary_shape, decode_input, encode_output
from sentinel_market.engine.steps.step import Update
from sentinel_market.engine.values.batches import Batch, Microbatch
from sentinel_market.engine.values.codecs.boundaries import get_codec
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.node.session import RETRY_SECONDS, JobSession
from sentinel_market.protocol.market import Lease
from sentinel_market.protocol.messages import ClaimDigests, TensorMessage
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError
from sentinel_market.utils.mapped import Blob
from sentinel_market.utils.text import short_address
from sentinel_market.verification.claims import StepClaim, digest_claim, digest_weights
from worker.pay_tracker import StepId
from worker.trainer import StageTrainer

log = logging.getLogger(__name__)

# The concurrent downloads in each direction. With two, data keeps flowing while one request waits for a round trip.
_DOWNLOADS: Final = 2


class _Received(NamedTuple):
    codes: Tensor
    values: Tensor


class StepLink(PipelineLink):
    """The link of one step. Use it as a context manager.

    Args:
        weights: The stage's weights in this step.
        senders: The worker from which the tensors of each direction come, if the stage has that neighbour.
        fields: The fields of a `StepMessage` about this step.
        wait: Waits for a change in the session, and raises an error if the run has ended.
    """

    def __init__(
        self,
        session: JobSession,
        model: StageTrainer,
        weights: Tensor,
        batch: Batch,
        *,
        senders: Mapping[Direction, Lease],
        fields: Mapping[str, Any],
        wait: Callable[[], None],
    ) -> None:
        self._session = session
        self._model = model
        self._weights = weights
        self._batch = batch
        self._senders = senders
        self._fields = fields
        self._step = StepId(fields["run"], fields["cursor"])
        self._wait = wait
        self._config = training_config(session.spec)
        self._closed = threading.Event()
        self._outputs = [MicrobatchOutput()] * len(batch.microbatches)
        self._sender = ThreadPoolExecutor(1, "send")
        self._weights_digest = self._sender.submit(digest_weights, weights)
        self._sent: list[Future[None]] = []
        self._received: dict[tuple[Direction, int], Future[_Received | None]] = {}

    def __enter__(self) -> Self:
        for direction in self._senders:
            downloads = ThreadPoolExecutor(_DOWNLOADS, "receive")
            for index in range(len(self._batch.microbatches)):
                future = self._received[direction, index] = downloads.submit(self._fetch, direction, index)
                future.add_done_callback(lambda _, session=self._session: session.wake())  # type: ignore[misc]
            downloads.shutdown(wait=False)
        return self

    def __exit__(self, *_: object) -> None:
        self._closed.set()
        self._sender.shutdown()  # Finished passes are published, even if the step has diverged since.

    def receive(self, direction: Direction, index: int) -> Tensor | None:
        received = self._find_received(direction, index)
        return None if received is None else received.values

    def send(self, direction: Direction, index: int, output: MicrobatchOutput) -> None:
        inputs = self._coded_inputs(index)
        if direction == "forward":
            # The claim of a forward pass has no output gradient, even if the next stage has sent it early.
            inputs = replace(inputs, output_gradient=None)
        self._sent.append(self._sender.submit(self._publish, direction, index, inputs, output))

    def wait(self) -> None:
        self._wait()

    def flush(self) -> tuple[MicrobatchOutput, ...]:
        for future in self._sent:
            future.result()
        return tuple(self._outputs)

    def digest_step(self, update: Update) -> ClaimDigests:
        """Return the digests of the claim about the whole step, once it is complete."""
        inputs = tuple(self._coded_inputs(index) for index in range(len(self._batch.microbatches)))
        return self._digest(inputs, update)

    def _digest(self, inputs: tuple[Microbatch, ...], update: Update) -> ClaimDigests:
        batch = replace(self._batch.take_steps(update.num_steps), microbatches=inputs)
        claim = StepClaim(self._weights, batch, update)
        class_id = self._model.process.spec.compute_class.id
        weights_digest = self._weights_digest.result()
        return digest_claim(self._model, claim, self._config, class_id=class_id, weights_digest=weights_digest)

    def _find_received(self, direction: Direction, index: int) -> _Received | None:
        future = self._received.get((direction, index))
        return future.result() if future is not None and future.done() else None

    def _coded_inputs(self, index: int) -> Microbatch:
        activation = self._find_received("forward", index)
        gradient = self._find_received("backward", index)
        return replace(
            self._batch.microbatches[index],
            activation=None if activation is None else activation.codes,
            output_gradient=None if gradient is None else gradient.codes,
        )

    def _publish(self, direction: Direction, index: int, inputs: Microbatch, output: MicrobatchOutput) -> None:
        """Encode the output of a pass, sign it, and queue its upload.

        A tensor that is in the feed from before a restart is never reused. It may come from other weights than the
        weights named in this claim, which would make the claim false.
        """
        sent = encode_output(output, self._config)
        if direction == "forward":
            self._outputs[index] = sent
        elif self._model.is_last or self._outputs[index].activation is not None:
            # The claim of a backward pass also covers the activation that was sent earlier.
            self._outputs[index] = replace(sent, activation=self._outputs[index].activation)
        else:
            return  # The activation could not be encoded, so there is no claim to sign.
        if direction == "backward" and self._model.is_first:
            return
        blob = save_output(sent)
        claim = self._digest((inputs,), Update((self._outputs[index],), None))
        message = TensorMessage(
            **self._fields, direction=direction, microbatch=index, claim=claim, blob=digest_blob(blob)
        )
        self._session.publish(message, label=self._step, blobs=[blob])

    def _fetch(self, direction: Direction, index: int) -> _Received | None:
        """Wait for a neighbour's tensor, and decode it. A malformed tensor is treated as if it never arrived."""
        sender = self._senders[direction]
        feed = self._session.feed
        step = self._step
        microbatch = self._batch.microbatches[index]
        replica = self._fields["replica"]
        part = (direction, index)
        try:
            while not self._closed.is_set():
                signed = feed.find_step_message(
                    TensorMessage, sender, step.run, replica=replica, cursor=step.cursor, part=part, wait=RETRY_SECONDS
                )
                if signed is None:
                    continue
                with suppress(CoordinatorUnavailableError):
                    max_bytes = max_output_bytes(self._model, self._config)
                    blob = self._session.fetch_blob(signed.message.blob, max_bytes=max_bytes)
                    if blob is not None:
                        return self._decode(blob, direction, microbatch)
                self._closed.wait(RETRY_SECONDS)
        except MalformedError as error:
            log.warning(
                "Worker %s sent a malformed tensor, and will be dropped: %s.", short_address(sender.worker), error
            )
        return None

    def _decode(self, blob: Blob, direction: Direction, microbatch: Microbatch) -> _Received:
        output = load_output(blob, self._model, self._config)
        shape = boundary_shape(self._model, microbatch)
        codes = output.activation if direction == "forward" else output.input_gradient
        codes = get_codec(self._config, direction).require_valid(codes, "the tensor", shape)
        return _Received(codes, decode_input(codes, direction, shape, self._config))
