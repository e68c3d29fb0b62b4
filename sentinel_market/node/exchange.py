"""The *exchange* of questions and answers, through which a step of GRPO uses the submitter's environment and rewards.

    task     the question's blob          the answer's blob
    reset    nothing                      the opening of each episode
    reply    each live episode's turn     a reply to each turn, which is empty if the episode ends
    score    the turns not sent so far    the scores, and the signature that the update carries

A job without an environment asks only for scores. Each question names the answer before it, so an exchange is a hash
chain. `RemoteResponder` asks, `submitter.answering` answers, and `verifier.rounds.answers` times the waits.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Annotated, NamedTuple

from pydantic import Field
from torch import Tensor

from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.steps.episodes import NextParts, to_score_tensor
from sentinel_market.engine.values.completions import Episode, LiveEpisodes, Prompts
from sentinel_market.node.feed import Feed
from sentinel_market.node.outbox import SEND_ONCE
from sentinel_market.node.session import JobSession
from sentinel_market.protocol.costs.storage import max_exchange_blob_bytes
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import (
    AnswerMessage,
    ExchangeId,
    QuestionMessage,
    Signature,
    Signed,
    Task,
    UpdateMessage,
    digest_answer,
)
from sentinel_market.protocol.signing import is_signed_by
from sentinel_market.utils.blobs import JsonModel, digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError, RewardError
from sentinel_market.utils.mapped import Blob

_Tokens = Annotated[list[int], Field(fail_fast=True)]
_Scores = Annotated[list[float | None], Field(fail_fast=True)]

Ask = Callable[[QuestionMessage, bytes], Blob]
"""A function that takes a question with its blob, and returns the blob of the answer."""


class Payload(JsonModel):
    """The blob of a question or of an answer.

    Attributes:
        parts: The token ids of a turn, an opening or a reply for each live episode, in the order of their rows.
        scores: Each episode's score from each reward, or None where the reward is skipped.
        signature: The answering key's signature of `digest_scores`.
    """

    parts: list[_Tokens] = Field(default=[], fail_fast=True)
    scores: list[_Scores] = Field(default=[], fail_fast=True)
    signature: Signature | None = None

    def has_parts(self, count: int, spec: JobSpec) -> bool:
        """Return whether there are `count` parts, with only tokens of the job's model."""
        if len(self.parts) != count:
            return False
        vocabulary = range(spec.model.vocab_size)
        return all(token in vocabulary for part in self.parts for token in part)


class PostedQuestion(NamedTuple):
    """A question in the feed. `response` is its answer, its refusal if it has no answer, or None if it has neither."""

    signed: Signed[QuestionMessage]
    response: AnswerMessage | None

    @property
    def answer(self) -> str | None:
        """The digest of the answer's blob. While this is None, the question is *open*."""
        return self.response.blob if self.response else None


def read_exchange(feed: Feed, spec: JobSpec, asker: str, exchange: ExchangeId) -> list[PostedQuestion]:
    """Return the questions that a key has asked in an exchange. Only the last one can be open.

    If the key asks several questions after the same answer, all but the first are ignored. Scoring ends the exchange.
    """
    questions: list[PostedQuestion] = []
    signed = feed.find_question(asker, exchange, previous=None)
    while signed is not None:
        posted = PostedQuestion(signed, feed.find_response(spec.answering_key, signed.message))
        questions.append(posted)
        if posted.answer is None or signed.message.task == "score":
            break
        signed = feed.find_question(asker, exchange, previous=digest_answer(signed.message, posted.answer))
    return questions


def digest_scores(
    job: str, weights: str, step: ExchangeId | UpdateMessage, *, episodes: Sequence[Episode], scores: Tensor
) -> str:
    """Return the digest of a finished exchange: its weights, batch, turns, given tokens and scores (fp32, [C, R])."""
    content = ["sentinel-market/scores/v1", job, weights, step.replica, step.cursor, episodes, scores.tolist()]
    return digest_blob(json.dumps(content).encode())


def fetch_answer(session: JobSession, question: QuestionMessage) -> Blob | None:
    """Return the blob of a question's answer, or None while the question is open.

    A lost or oversized blob is returned as empty bytes.

    Raises:
        CoordinatorUnavailableError: The coordinator does not answer.
    """
    response = session.feed.find_response(session.spec.answering_key, question)
    if response is None or response.blob is None:
        return None
    blob = None
    with suppress(MalformedError):
        blob = session.fetch_blob(response.blob, max_bytes=max_exchange_blob_bytes(session.spec))
    return blob or b""


def ask_submitter(session: JobSession, wait: Callable[[], None]) -> Ask:
    """Return an `Ask` that posts each question, and calls `wait` until the answer has arrived.

    It raises CoordinatorUnavailableError if the coordinator loses the feed. The exchange must then start again.
    """
    feed_id = session.feed.id

    def ask(question: QuestionMessage, blob: bytes) -> Blob:
        session.publish(question, label=SEND_ONCE, blobs=[blob])
        while session.feed.id == feed_id:
            with suppress(CoordinatorUnavailableError):
                answer = fetch_answer(session, question)
                if answer:  # If the blob is lost, either a new feed follows, or the verifiers end the job.
                    return answer
            wait()
        raise CoordinatorUnavailableError("the coordinator has lost the questions and answers of a batch")

    return ask


class RemoteResponder:
    """A `Responder` that asks the submitter. Pass `begin` as a step's `make_responder`.

    Its methods raise RewardError for an answer that breaks the job's limits, and the errors of `ask`.

    Args:
        weights: The `digest_weights` of the weights that sample the turns.
        worker: The lease that asks, or None for a verifier.

    Attributes:
        signature: The submitter's signature of `digest_scores`, once the episodes are scored.
    """

    def __init__(
        self, job: str, spec: JobSpec, exchange: ExchangeId, *, weights: str, ask: Ask, worker: LeaseId | None = None
    ) -> None:
        self.signature: str | None = None
        self._job = job
        self._spec = spec
        self._exchange = exchange
        self._weights = weights
        self._ask = ask
        self._worker = worker

    def begin(self, prompts: Prompts, sampling: SamplingSection, group_size: int) -> RemoteResponder:
        """Start the exchange, and return this responder."""
        self._sampling = sampling
        self._num_episodes = len(prompts.tokens) * group_size
        self._unsent_turns: list[list[int]] = []
        self._previous: str | None = None
        return self

    def reset(self) -> list[list[int]]:
        if self._sampling.environment is None:
            return [[] for _ in range(self._num_episodes)]
        openings = self._request("reset", num_parts=self._num_episodes).parts
        _require(max(map(len, openings)) < self._sampling.max_tokens, "an opening leaves no room for a turn")
        return openings

    def note_turns(self, turns: NextParts) -> None:
        self._unsent_turns = list(turns.values())

    def reply(self, live: LiveEpisodes) -> NextParts:
        answer = self._request("reply", num_parts=len(live))
        return dict(zip(live, answer.parts, strict=True))

    def score(self, episodes: Sequence[Episode]) -> Tensor:
        answer = self._request("score", num_parts=0)
        row_lengths = [len(self._sampling.rewards)] * len(episodes)
        _require(list(map(len, answer.scores)) == row_lengths, "it lacks one score for each episode and reward")
        scores = to_score_tensor(answer.scores)
        _require(not scores.isinf().any(), "a score is infinite")
        digest = digest_scores(self._job, self._weights, self._exchange, episodes=episodes, scores=scores)
        _require(is_signed_by(self._spec.answering_key, digest, answer.signature or ""), "its signature is false")
        self.signature = answer.signature
        return scores

    def _request(self, task: Task, *, num_parts: int) -> Payload:
        blob = Payload(parts=self._unsent_turns).to_bytes()
        self._unsent_turns = []
        question = QuestionMessage(
            job=self._job,
            worker=self._worker,
            exchange=self._exchange,
            weights=self._weights,
            previous=self._previous,
            task=task,
            blob=digest_blob(blob),
        )
        answer_blob = self._ask(question, blob)
        self._previous = digest_answer(question, digest_blob(answer_blob))
        try:
            answer = Payload.from_bytes(answer_blob)
        except MalformedError:
            raise RewardError("an answer of the submitter cannot be read") from None
        _require(answer.has_parts(num_parts, self._spec), "its tokens do not fit the episodes or the vocabulary")
        return answer


def _require(is_valid: bool, problem: str) -> None:
    if not is_valid:
        raise RewardError(f"an answer of the submitter breaks the job's limits: {problem}")
