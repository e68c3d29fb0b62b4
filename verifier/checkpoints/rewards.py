"""Measure the validation rewards of GRPO, which need the submitter's answers, without holding up the loop."""

from __future__ import annotations

import threading
from concurrent.futures import Future
from queue import SimpleQueue

from torch import Tensor

from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.objectives.grpo import compute_greedy_rewards
from sentinel_market.engine.values.completions import Prompts
from sentinel_market.node.exchange import RemoteResponder, ask_submitter
from sentinel_market.protocol.messages import ExchangeId, QuestionMessage
from sentinel_market.utils.errors import StoppedError
from sentinel_market.utils.mapped import Blob
from sentinel_market.verification.claims import digest_weights
from verifier.steps.context import JobContext


class RewardMeasurement:
    """The episodes of some validation prompts, which pause at each open question. Close an unfinished one.

    The turn loop has a thread of its own, but works like a generator: the thread runs only during `advance`.

    Args:
        weights: The trained weights of the checkpoint: fp32, shape [N].
        checkpoint, steps: The checkpoint's digest, and the steps that the job had done at it.

    Attributes:
        num_questions: The questions so far.
        paused_at: The clock's time when the thread last paused.
    """

    def __init__(self, context: JobContext, prompts: Prompts, weights: Tensor, *, checkpoint: str, steps: int) -> None:
        self.num_questions = 0
        self.paused_at = 0.0
        self._session = context.session
        self._model = context.stages[0]
        self._weights = weights
        self._exchange = ExchangeId(run=checkpoint, replica=0, cursor=steps, position=steps)
        self._ask_submitter = ask_submitter(context.session, self._pause)
        self._rewards: Future[Tensor] = Future()
        self._may_go_on: SimpleQueue[bool] = SimpleQueue()
        self._paused = threading.Semaphore(0)
        threading.Thread(target=self._play, args=(prompts,), name="validation rewards", daemon=True).start()
        self._paused.acquire()

    def advance(self) -> Tensor | None:
        """Play up to the next open question, while the caller holds the device.

        Returns:
            The result of `compute_greedy_rewards`, or None if a question is open.

        Raises:
            Exception: The error of the model or of `RemoteResponder`. The measurement is then over.
        """
        self._may_go_on.put(True)
        self._paused.acquire()
        return self._rewards.result() if self._rewards.done() else None

    def close(self) -> None:
        """End the thread."""
        self._may_go_on.put(False)

    def _play(self, prompts: Prompts) -> None:
        try:
            self._pause()
            self._model.load_weights(self._weights)
            config = training_config(self._session.spec)
            self._rewards.set_result(compute_greedy_rewards(self._model, prompts, config, self._make_responder))
        except Exception as error:  # noqa: BLE001 (`advance` raises it)
            self._rewards.set_exception(error)
        self._paused.release()

    def _pause(self) -> None:
        self.paused_at = self._session.participant.clock.now()
        self._paused.release()
        if not self._may_go_on.get():
            raise StoppedError("the evaluation is cancelled")

    def _make_responder(self, prompts: Prompts, sampling: SamplingSection, group_size: int) -> RemoteResponder:
        session = self._session
        weights = digest_weights(self._weights)
        exchange = self._exchange.model_copy(update={"validation_row": prompts.seeds[0]})  # A seed is the row's number.
        responder = RemoteResponder(session.job_id, session.spec, exchange, weights=weights, ask=self._ask)
        return responder.begin(prompts, sampling, group_size)

    def _ask(self, question: QuestionMessage, blob: bytes) -> Blob:
        self.num_questions += 1
        answer = self._ask_submitter(question, blob)
        self._model.load_weights(self._weights)  # An audit may have used the device in the meantime.
        return answer
