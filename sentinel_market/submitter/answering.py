"""Answer a GRPO job's questions with the user's own environment and rewards. `node.exchange` describes the exchange.

The feed is the only state. So a new process goes on where the last one has stopped, even in the middle of an episode.
"""

from __future__ import annotations

import logging
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NoReturn

from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.steps.episodes import NextParts, Responder, play_episodes
from sentinel_market.engine.steps.inputs import train_batch, validation_batch
from sentinel_market.engine.values.completions import Episode, LiveEpisodes, Prompts, join_parts
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.retry import WarningLog
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.node.exchange import Payload, PostedQuestion, digest_scores, read_exchange
from sentinel_market.node.feed import Feed
from sentinel_market.node.snapshot import JobSnapshot, poll_job
from sentinel_market.protocol.costs.storage import max_exchange_blob_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.messages import (
    AnswerMessage,
    ExchangeId,
    QuestionMessage,
    Task,
    UpdateMessage,
    digest_answer,
    encode_metrics,
    sign_message,
)
from sentinel_market.protocol.rounds import max_unrecorded_steps
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.train.rewards.responder import EnvironmentResponder
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError, RecoverableError, RewardError, TransactionRejectedError

log = logging.getLogger(__name__)

_POLL_SECONDS: Final = 1.0
_CACHED_BLOBS: Final = 128
_SPARE_BATCHES: Final = 4
"""Environments stay open for one batch of each replica, and for this many evaluations and abandoned batches."""


class Answerer:
    """Answers the open questions of one job, the oldest first. Only one process may answer a job at a time.

    Args:
        key: The job's answering key.
        corpus: The job's data with its private part.
        make_responder: Starts the user's environments and rewards for a batch, as in a local run.
    """

    def __init__(
        self,
        chain: ChainClient,
        job_id: str,
        spec: JobSpec,
        *,
        coordinator: CoordinatorClient,
        key: SigningKey,
        corpus: Corpus,
        make_responder: Callable[[Prompts, SamplingSection, int], EnvironmentResponder],
    ) -> None:
        assert spec.training.sampling is not None
        self._chain = chain
        self._job_id = job_id
        self._spec = spec
        self._sampling = spec.training.sampling
        self._coordinator = coordinator
        self._key = key
        self._corpus = corpus
        self._make_responder = make_responder
        self._feed = Feed(coordinator, job_id)
        self._snapshot: JobSnapshot | None = None
        self._warnings = WarningLog(log)
        self._read_payload = lru_cache(_CACHED_BLOBS)(self._download_payload)
        self._responders: dict[str | None, EnvironmentResponder] = {}  # By the digest of each one's last answer.
        self._errors: dict[str, RewardError] = {}  # The key is the `digest` of a question on which the code failed.
        self._refused: set[str] = set()  # The digests of the signed questions that this process has refused.
        self._unsent: tuple[AnswerMessage, bytes] | None = None

    def serve(self, seconds: float) -> None:
        """Answer questions in this thread for about this long, and at least once. Outages are logged.

        Raises:
            RewardError: The user's code has failed on a question, and the verifiers have confirmed its tokens.
        """
        deadline = time.monotonic() + seconds
        while True:
            pause = min(_POLL_SECONDS, max(0, deadline - time.monotonic()))
            try:
                if not self._answer_open_questions():
                    self._feed.poll(pause)
            except (RecoverableError, TransactionRejectedError) as error:
                self._warnings.warn(error)
                time.sleep(pause)
            if time.monotonic() >= deadline:
                return

    def close(self) -> None:
        """Close the environments of all unfinished episodes."""
        self._close_responders(num_kept=0)

    def _answer_open_questions(self) -> bool:
        """Answer or refuse each open question. Return whether anything was posted."""
        snapshot = self._snapshot = poll_job(self._chain, self._job_id, self._spec, previous=self._snapshot)
        self._feed.forget_recorded(snapshot.plan.cursors)
        self._send_response()
        exchanges = (read_exchange(self._feed, self._spec, *asked) for asked in self._list_allowed(snapshot))
        open_exchanges = [questions for questions in exchanges if questions and questions[-1].answer is None]
        askers: dict[str, set[str]] = defaultdict(set)
        has_posted = False
        for questions in sorted(open_exchanges, key=lambda questions: self._feed.find_rank(questions[-1].signed)):
            signed, refusal = questions[-1]
            digest = signed.message.digest
            error = self._errors.get(digest)
            # A refused question is tried again after a restart, and when a verifier repeats it with its blobs.
            if refusal is None or signed.digest not in self._refused:
                self._unsent = self._respond(questions)
                self._send_response()
                has_posted = True
            # False tokens from a worker could make the user's code fail. So an error is raised only after a threshold
            # of verifiers has asked the same question.
            askers[digest].add(signed.signer)
            is_confirmed = snapshot.count_verifiers(askers[digest]) >= snapshot.job.terms.threshold
            if is_confirmed and error:
                raise error
        return has_posted

    def _list_allowed(self, snapshot: JobSnapshot) -> Iterator[tuple[str, ExchangeId]]:
        """Yield the (key, exchange) pairs that may ask now.

        A worker may ask only about its next batch, and a verifier about any batch.
        """
        max_steps = max_unrecorded_steps(self._spec) if self._spec.round_kind.runs_ahead else 1
        for plan in snapshot.plan.replicas:
            lease = snapshot.leases[plan.members[0]]
            for cursor in range(plan.cursor, self._spec.training.steps)[:max_steps]:
                if not self._feed.find_step_message(
                    UpdateMessage, lease, plan.run, replica=plan.replica, cursor=cursor
                ):
                    yield lease.key, plan.exchange(cursor)
                    break
        for signed in self._feed.messages(QuestionMessage):
            if signed.message.previous is None and snapshot.is_verifier(signed.signer):
                yield signed.signer, signed.message.exchange

    def _respond(self, questions: Sequence[PostedQuestion]) -> tuple[AnswerMessage, bytes]:
        """Return the response to an exchange's open question, and the blob to upload.

        The blob is empty for a refusal, and for a copy of an earlier answer.
        """
        question = questions[-1].signed.message
        refusal = AnswerMessage(job=self._job_id, exchange=question.exchange, question=question.digest, blob=None)
        for signed in self._feed.messages(AnswerMessage):
            earlier = signed.message
            if signed.signer == self._key.address and earlier.question == refusal.question and earlier.blob:
                return earlier.model_copy(update={"exchange": question.exchange}), b""
        if question.digest not in self._errors:
            try:
                blob, metrics = self._compute_answer(questions)
                return refusal.model_copy(
                    update={"blob": digest_blob(blob), "metrics": encode_metrics(metrics)[1]}
                ), blob
            except RewardError as error:
                self._errors[question.digest] = error
                log.warning("A batch cannot be answered. The verifiers check whether its tokens are true.")
            except MalformedError as error:
                log.warning("A question was refused: %s.", error)
        self._refused.add(questions[-1].signed.digest)
        return refusal, b""

    def _send_response(self) -> None:
        """Post the unsent response, and read the feed. A failed post may have arrived, so it is repeated unchanged."""
        if self._unsent is not None:
            message, blob = self._unsent
            if blob:
                self._coordinator.put_blob(self._job_id, blob)
            else:  # A refusal or a copied answer can be rebuilt from the feed, so it is not kept for a retry.
                self._unsent = None
            self._coordinator.post_message(self._job_id, sign_message(self._key, message).envelope)
            self._unsent = None
        self._feed.poll()

    def _compute_answer(self, questions: Sequence[PostedQuestion]) -> tuple[bytes, dict[str, float]]:
        """Run the user's code for an exchange's open question. Return the answer's blob and the batch's metrics.

        Raises:
            MalformedError: The question does not follow from the answers before it.
            RewardError: The user's code has failed.
        """
        question = questions[-1].signed.message
        prompts, group_size = self._read_prompts(question.exchange)
        transcript = _Transcript(self._spec, questions, self._read_payload, len(prompts.tokens) * group_size)
        *earlier_calls, open_call = transcript.list_calls()
        kept = self._responders.pop(question.previous, None)
        responder = kept or self._make_responder(prompts, self._sampling, group_size)
        try:
            if kept is None:  # After a restart or a change of workers, the earlier calls rebuild the environments.
                for call in earlier_calls:
                    self._run_call(responder, call)
            blob = self._run_call(responder, open_call).to_bytes()
        except BaseException:
            responder.close()
            raise
        if question.task == "score":
            return blob, responder.metrics
        self._responders[digest_answer(question, digest_blob(blob))] = responder
        self._close_responders(num_kept=self._spec.parallelism.replicas + _SPARE_BATCHES)
        return blob, {}

    def _run_call(self, responder: EnvironmentResponder, call: _Call) -> Payload:
        question = call.question
        if question.task == "reset":
            return Payload(parts=responder.reset())
        if question.task == "reply":
            replies = responder.reply(call.episodes)
            return Payload(parts=[replies.get(row, []) for row in call.episodes])
        episodes = list(call.episodes.values())
        scores = responder.score(episodes)
        digest = digest_scores(self._job_id, question.weights, question.exchange, episodes=episodes, scores=scores)
        # A skipped score is NaN, which becomes null in JSON.
        return Payload(scores=scores.tolist(), signature=self._key.sign(bytes.fromhex(digest)).hex())

    def _read_prompts(self, exchange: ExchangeId) -> tuple[Prompts, int]:
        """Return the prompts of an exchange, and the number of episodes for each prompt. Raises MalformedError."""
        spec = self._spec
        corpus = self._corpus
        start = exchange.validation_row
        if start is None:
            batch = train_batch(spec, corpus, exchange.replica, exchange.cursor, position=exchange.position)
        elif start < min(len(corpus.validation), spec.training.eval_sequences):
            rows = slice(start, start + spec.training.batch_size)
            batch = validation_batch(spec, corpus, rows, position=exchange.position)
        else:
            raise MalformedError(f"the validation set has no row {start}")
        assert batch.prompts is not None
        return batch.prompts, self._sampling.group_size if start is None else 1

    def _download_payload(self, digest: str) -> Payload:
        blob = self._coordinator.get_blob(self._job_id, digest, max_bytes=max_exchange_blob_bytes(self._spec))
        return Payload.from_bytes(blob or b"")

    def _close_responders(self, *, num_kept: int) -> None:
        """Close the least recently used responders, with their environments, until `num_kept` are left."""
        while len(self._responders) > num_kept:
            self._responders.pop(next(iter(self._responders))).close()


@dataclass(frozen=True)
class _Call:
    """A call of a `Responder`: the question that stands for it, and the episodes that it gets, by their rows."""

    question: QuestionMessage
    episodes: LiveEpisodes


class _OpenQuestionError(Exception):
    """A transcript has reached its open question."""


class _Transcript(Responder):
    """Replays an exchange through `play_episodes`.

    That loop decides when an episode ends, so the worker or verifier that asks cannot.
    """

    def __init__(
        self, spec: JobSpec, questions: Sequence[PostedQuestion], read: Callable[[str], Payload], num_episodes: int
    ) -> None:
        assert spec.training.sampling is not None
        self._spec = spec
        self._sampling = spec.training.sampling
        self._questions = questions
        self._read = read
        self._num_episodes = num_episodes
        self._calls: list[_Call] = []
        self._turns: list[list[int]] = []  # The turns since the last call.

    def list_calls(self) -> list[_Call]:
        """Return the call of each question. Raises MalformedError if `play_episodes` would ask other questions."""
        try:
            self.score(play_episodes(self._take_turns, self, self._sampling))
        except _OpenQuestionError:
            return self._calls

    def reset(self) -> list[list[int]]:
        if self._sampling.environment is None:
            return [[] for _ in range(self._num_episodes)]
        return self._add_call("reset", {})

    def reply(self, live: LiveEpisodes) -> NextParts:
        return dict(zip(live, self._add_call("reply", live), strict=True))

    def score(self, episodes: Sequence[Episode]) -> NoReturn:
        self._add_call("score", dict(enumerate(episodes)))
        raise AssertionError("the exchange has no open question")

    def _take_turns(self, live: LiveEpisodes) -> NextParts:
        payload = self._read(self._questions[len(self._calls)].signed.message.blob)
        if not payload.has_parts(len(live), self._spec):
            raise MalformedError("the turns do not fit the episodes or the vocabulary")
        turns = dict(zip(live, payload.parts, strict=True))
        for row, turn in turns.items():
            if not 0 < len(turn) <= self._sampling.max_tokens - len(join_parts(live[row])):
                raise MalformedError("a turn is empty or too long")
        self._turns = payload.parts
        return turns

    def _add_call(self, task: Task, episodes: LiveEpisodes) -> list[list[int]]:
        """Match a call with the next question, and return the parts of its answer."""
        posted = self._questions[len(self._calls)]
        question = posted.signed.message
        weights = self._questions[0].signed.message.weights
        blob = digest_blob(Payload(parts=self._turns).to_bytes())
        if (question.task, question.weights, question.blob) != (task, weights, blob):
            raise MalformedError("the question is not the next one of its exchange")
        self._turns = []
        self._calls.append(_Call(question, {row: list(parts) for row, parts in episodes.items()}))
        if posted.answer is None:
            raise _OpenQuestionError
        return self._read(posted.answer).parts
