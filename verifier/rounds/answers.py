"""Time the waits for the submitter's answers (see `node.exchange`), and suspend a job whose submitter does not answer.

1. While a worker's question is open, the worker's clock and the timer of a swarm's cut stand still.
2. A step may wait for `rounds.reply_seconds`. Longer waits add up over the steps.
3. When they reach `MAX_OVERDUE_SECONDS`, or the submitter refuses a question, the verifier samples the step itself.
   The question is *true* if it has the same tokens. If not, the worker loses its slot and deposit, and the job goes on.
4. The verifier repeats a true question under its own key, so that the question outlives the worker's lease.
   The job then *winds down*: a record pays the finished steps, and the job is suspended as in `verifier.rounds.shards`.
5. `verifier.jobs.table` resumes the job once the repeated questions are answered.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from sentinel_market.node.exchange import PostedQuestion
from sentinel_market.node.feed import Feed
from sentinel_market.node.outbox import SEND_ONCE
from sentinel_market.node.session import JobSession
from sentinel_market.protocol.limits import MAX_OVERDUE_SECONDS
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.messages import ExchangeId, QuestionMessage
from verifier.steps.tracker import ReplicaTracker

_MAX_SAMPLED: Final = 4
"""A swarm is suspended if its oldest few open questions are true. Sampling all could hold up its pay for hours."""


class AnswerCheck:
    """The open questions of one job's awaited steps. Call `observe` first in each iteration of the loop.

    Attributes:
        open_questions: The question for whose answer each replica waits.
        is_winding_down: Whether the job will be suspended once its finished steps are paid.
        is_suspended: Whether the workers may leave. A late answer does not reset this, as they may be leaving.
        paused_seconds: The time of this round in which any replica may have waited for an answer.
    """

    def __init__(self, session: JobSession) -> None:
        self.open_questions: dict[ReplicaTracker, PostedQuestion] = {}
        self.is_winding_down = _awaits_answers(
            session.feed, session.spec.answering_key, session.participant.key.address
        )
        self.is_suspended = False
        self.paused_seconds = 0.0
        self._session = session
        self._waited: dict[ExchangeId, float] = {}
        self._overdue_seconds = 0.0
        self._answers: set[str] = set()  # The digests of the awaited steps' answered questions.
        self._observed_at = session.participant.clock.now()

    @property
    def is_overdue(self) -> bool:
        """Whether a step has used up its time for answers, and still waits."""
        allowed = self._session.spec.rounds.reply_seconds
        return any(self._waited.get(tracker.exchange, 0) >= allowed for tracker in self.open_questions)

    @property
    def blocks_next_round(self) -> bool:
        """Whether the round has stopped waiting for some replica's answer, so that no further round should begin."""
        return self.is_suspended or (self.is_winding_down and bool(self.open_questions))

    def begin_round(self) -> None:
        """Reset `paused_seconds`."""
        self.paused_seconds = 0.0
        self._observed_at = self._session.participant.clock.now()

    def observe(self, trackers: Sequence[ReplicaTracker], job: Job) -> None:
        """Find the open questions. A closed job waits for no answer, or its pay would be too late."""
        if job.is_closed:
            self.is_winding_down = self.is_suspended = False
            trackers = ()
        was_waiting = bool(self.open_questions)
        self.open_questions = {}
        answers = set()
        for tracker in trackers:
            for posted in tracker.read_questions():
                if posted.answer:
                    answers.add(posted.signed.digest)
                elif tracker.is_open and not tracker.has_false_question:
                    self.open_questions[tracker] = posted
        self._waited = {tracker.exchange: self._waited.get(tracker.exchange, 0) for tracker in trackers}

        # A question may also have been asked and answered while this verifier was busy.
        now = self._session.participant.clock.now()
        if was_waiting or self.open_questions or answers - self._answers:
            self.paused_seconds += now - self._observed_at
        self._answers, self._observed_at = answers, now

    def add_wait(self, seconds: float) -> None:
        """Count the seconds in which this verifier has watched the open questions."""
        if self.is_overdue:
            self._overdue_seconds += seconds
        for tracker in self.open_questions:
            self._waited[tracker.exchange] = self._waited.get(tracker.exchange, 0) + seconds

    def sample_if_due(self) -> None:
        """Sample the turns of refused or overdue questions. If all are true, repeat them, and wind the job down.

        Raises:
            ProcessFailedError, CoordinatorUnavailableError: The call can be repeated.
        """
        is_time_over = self._overdue_seconds >= MAX_OVERDUE_SECONDS
        # An open question that has a response was refused.
        due = [tracker for tracker, posted in self.open_questions.items() if posted.response or is_time_over]
        if not due or self.is_winding_down:
            return
        # The submitter answers in the order of the feed, so a question that makes its code hang is the oldest.
        due.sort(key=lambda tracker: self._session.feed.find_rank(self.open_questions[tracker].signed))
        questions = []
        for tracker in due[:_MAX_SAMPLED]:
            questions += tracker.sample_questions()
            if tracker.has_false_question or tracker.failure:
                if len(self.open_questions) == 1:  # Other workers would give up if their wait began again.
                    self._overdue_seconds = 0.0
                return
        for question, blob in questions:
            self._session.publish(question, label=SEND_ONCE, blobs=[blob])
        self.is_winding_down = True


def can_resume(job: Job, *, feed: Feed, answering_key: str, asker: str, steps: int) -> bool:
    """Return whether a job that was suspended after `steps` has its answers, or has gone on without this verifier.

    Raises:
        CoordinatorUnavailableError: The coordinator does not answer.
    """
    feed.poll()
    return job.recorded_steps > steps or not _awaits_answers(feed, answering_key, asker)


def _awaits_answers(feed: Feed, answering_key: str, asker: str) -> bool:
    """Return whether a verifier's key has repeated a question of a step, and that question is still open."""
    for signed in feed.messages(QuestionMessage):
        question = signed.message
        if signed.signer == asker and question.exchange.validation_row is None:
            response = feed.find_response(answering_key, question)
            if response is None or not response.blob:
                return True
    return False
