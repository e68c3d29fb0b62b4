"""The submitter answers a GRPO job's questions. Neither a worker nor the submitter can harm the other through them."""

from __future__ import annotations

import math
import signal
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

from lab.attacks.completions import SAMPLING_ATTACKS
from lab.attacks.episodes import EPISODE_ATTACKS
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.inputs import validation_batch
from sentinel_market.engine.steps.step import evaluate
from sentinel_market.node.exchange import Payload, digest_scores
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import (
    AnswerMessage,
    CutMessage,
    QuestionMessage,
    UpdateMessage,
    ValidationLossMessage,
    digest_answer,
)
from sentinel_market.protocol.waits import awaits_submitter
from sentinel_market.train.rewards.environments import load_environment
from sentinel_market.train.rewards.responder import EnvironmentResponder
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import CoordinatorUnavailableError, RewardError
from testbed.agents import SEQ_LEN, Guess, guess_corpus, guess_settings, load_agent
from testbed.honest import train_on_records
from testbed.in_memory import CONTACT_SECONDS, JOB, MemoryCoordinator
from testbed.models import ANSWERING_KEY
from testbed.prompts import DIGITS_SAMPLING, digits_corpus
from testbed.scripted_job import (
    FIRST,
    ROUNDS,
    SMALL_LIE,
    ScriptedJob,
    StartJob,
    digest_checkpoint,
    overflow,
)
from tests.unit.worker.holder import Holder

REPLY_SECONDS = 20
MAX_OVERDUE_SECONDS = 90
"""This is shorter than the true limit, but longer than a worker's timeout and a swarm's round."""
PATIENCE = REPLY_SECONDS + MAX_OVERDUE_SECONDS
SHORT_ROUNDS = replace(ROUNDS, seconds=30, step_seconds=10, timeout_seconds=10, reply_seconds=REPLY_SECONDS)
SECOND = LeaseId(1, 1)


@pytest.fixture(scope="module")
def lora(tmp_path_factory: pytest.TempPathFactory) -> ModelSection:
    """The model of `start_job`."""
    return load_agent(tmp_path_factory.mktemp("agent"))


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("rounds.answers", "checkpoints.evaluation"):
        monkeypatch.setattr(f"verifier.{module}.MAX_OVERDUE_SECONDS", MAX_OVERDUE_SECONDS)


@pytest.fixture
def start(start_job: StartJob) -> StartJob:
    """Starts a job without an environment. Its steps ask one question."""
    settings = {"objective": "grpo", "sampling": replace(DIGITS_SAMPLING, max_tokens=2), "batch_size": 4}
    return partial(
        start_job, corpus=digits_corpus(seq_len=SEQ_LEN), rounds=SHORT_ROUNDS, make_responder=Ranking, **settings
    )


@pytest.fixture
def start_agent(start_job: StartJob) -> StartJob:
    return partial(start_job, corpus=guess_corpus(), rounds=SHORT_ROUNDS, make_responder=play(), **guess_settings())


class Ranking(EnvironmentResponder):
    """Gives each step a gradient, and skips one score."""

    def score(self, episodes: Any) -> Any:
        scores = super().score(episodes)
        scores[0, 0], scores[-1, 1] = 5, math.nan
        return scores


class Failing(Ranking):
    def score(self, _: Any) -> Any:
        raise RewardError("rewards.py, line 3")


class Varying(Guess):
    numbers = count()

    def reset(self, **_: object) -> str:
        super().reset()
        return str(next(self.numbers) % 997)


def play(environment: type = Guess) -> Any:
    return partial(EnvironmentResponder, environment=load_environment(environment))


def answer_with(job: ScriptedJob, make_responder: Any) -> None:
    job.make_responder = make_responder
    job.restart_submitter()


def cheat(job: ScriptedJob, attack: str) -> None:
    """Let the first replica take one step with an attack."""
    stage, forge = job._stages[0], {**SAMPLING_ATTACKS, **EPISODE_ATTACKS}[attack]
    honest = stage.compute_completions
    stage.compute_completions = lambda prompts, config, make_responder: forge(
        partial(honest, config=config), prompts, config.sampling, make_responder
    )
    job.train()
    del stage.compute_completions


def changing(kind: type, **fields: Any) -> Callable[[Any], Any]:
    return lambda message: message.model_copy(update=fields) if isinstance(message, kind) else message


def store(job: ScriptedJob, blob: bytes) -> str:
    job.storage.blobs[digest_blob(blob)] = blob
    return digest_blob(blob)


def post_answer(job: ScriptedJob, blob: bytes, **changes: Any) -> None:
    """Answer the newest question with any bytes."""
    question = job.messages(QuestionMessage)[-1]
    sender: Any = SimpleNamespace(key=ANSWERING_KEY, coordinator=MemoryCoordinator(job.storage, ""))
    exchange = question.exchange.model_copy(update=changes)
    job.post(sender, AnswerMessage(job=JOB, exchange=exchange, question=question.digest, blob=store(job, blob)))


def is_suspended(job: ScriptedJob) -> bool:
    return awaits_submitter(job.chain.get_job(), job.parties[0].coordinator.get_statuses(JOB), 10**6, ["suspended"])


def is_fined(job: ScriptedJob) -> bool:
    return job.chain.get_lease(JOB, FIRST).burnt


def assert_local_bits(job: ScriptedJob) -> None:
    local = train_on_records(job.spec, job.corpus, job.records, job.build_stages(), job.make_responder)
    assert job.records[-1].total_steps == job.spec.training.steps
    assert job.records[-1].checkpoint == digest_checkpoint(local)
    assert not job.dropped


# A worker forges something.


@pytest.mark.parametrize("attack", ["false-reward", "false-opening", "false-reply", "swapped-openings", "no-reply"])
def test_a_forged_answer_is_refused_in_its_step(start_agent: StartJob, attack: str) -> None:
    job = start_agent()
    job.train()
    cheat(job, attack)

    assert "has not signed" in job.findings[0].reason
    assert (job.paid_steps(), is_fined(job), job.reported) == (1, True, [])


@pytest.mark.parametrize("replicas", [1, 2])
def test_the_signature_of_another_step_or_replica_is_refused(start: StartJob, replicas: int) -> None:
    job = start(replicas=replicas)
    job.train(replica=replicas - 1)
    job.train(change=changing(UpdateMessage, scores_signature=job.messages(UpdateMessage)[0].scores_signature))

    assert job.records[-1].faulty == (FIRST,)


@pytest.mark.parametrize("field", [None, "job", "weights", "replica", "cursor"])
def test_the_same_scores_are_refused_if_they_were_signed_for_something_else(
    start: StartJob, monkeypatch: pytest.MonkeyPatch, field: str | None
) -> None:
    def digest_other(job: str, weights: str, step: Any, **content: Any) -> str:
        if field == "job":
            job = "f" * 64
        elif field == "weights":
            weights = "f" * 64
        elif field:
            step = step.model_copy(update={field: 7})
        return digest_scores(job, weights, step, **content)

    # The worker and the submitter agree on the other value. Only the verifier reads it from the update.
    monkeypatch.setattr("sentinel_market.node.exchange.digest_scores", digest_other)
    monkeypatch.setattr("sentinel_market.submitter.answering.digest_scores", digest_other)
    job = start()
    job.train()

    assert is_fined(job) == (field is not None)


def test_the_submitter_runs_an_environment_in_the_main_thread(start_agent: StartJob) -> None:
    class Signalling(Guess):
        def get_reward(self) -> float:
            signal.signal(signal.SIGUSR2, signal.getsignal(signal.SIGUSR2))
            return self.points

    job = start_agent(make_responder=play(Signalling))
    job.train()

    assert job.messages(UpdateMessage)


def test_a_token_that_is_forged_after_the_answers_is_reported_without_a_draw(start_agent: StartJob) -> None:
    job = start_agent()
    job.train()
    cheat(job, "false-token")

    assert job.findings[0].details == "the submitter has not signed its episodes and scores"
    assert [ruling.outcome for ruling in job.judge_reports()] == ["upheld"]


def test_false_tokens_with_signed_scores_fail_their_audit(start: StartJob) -> None:
    job = start(audit="all")
    job.train()
    cheat(job, "plant-phrase")

    assert job.findings[0].details == ""
    assert job.reported == [FIRST]


def test_a_swarms_sampled_steps_are_replayed_after_their_record(start: StartJob) -> None:
    job = start(replicas=2, steps=20, samples_per_record=2)
    job.train_round(lies={FIRST: SMALL_LIE[0]})

    assert job.reported == [FIRST]
    assert job.list_proven(SECOND) == [0]


def test_a_false_report_of_a_failure_is_tested_with_the_workers_answers(start: StartJob) -> None:
    job = start()
    job.train(lies={0: ("gradient", overflow)})

    assert job.records[-1].faulty == (FIRST,)
    assert len(job.messages(QuestionMessage)) == 1


# A worker asks junk.


@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize("submitter", ["refuses", "is away"])
def test_false_tokens_without_an_answer_cost_the_deposit_and_suspend_nothing(
    start: StartJob, replicas: int, submitter: str
) -> None:
    job = start(replicas=replicas)
    job.train(replica=replicas - 1)
    answer_with(job, Failing)
    if submitter == "is away":
        job.submitter = None
    cheat(job, "plant-phrase")
    if submitter == "is away":
        job.wait(PATIENCE + 2)

    assert [drop.cause for drop in job.last_vote.drops] == [Cause.FALSE_QUESTION]
    assert (is_fined(job), is_suspended(job), job.submitter_error) == (True, False, None)
    assert job.records[-1].total_steps == 1


JUNK = {
    "no JSON": b"junk",
    "too large": b" " * 10**5,
    "too few turns": Payload(parts=[[1]]).to_bytes(),
    "an empty turn": Payload(parts=[[]] * 4).to_bytes(),
    "a long turn": Payload(parts=[[9] * 3] * 4).to_bytes(),
    "a negative token": Payload(parts=[[-1]] * 4).to_bytes(),
    "a huge token": Payload(parts=[[10**30]] * 4).to_bytes(),
    "another spelling": Payload(parts=[[1]] * 4).to_bytes() + b" ",
}


@pytest.mark.parametrize("name", JUNK)
def test_a_malformed_question_runs_no_code_and_costs_the_deposit(start: StartJob, name: str) -> None:
    job = start(make_responder=pytest.fail)
    job.train(change=changing(QuestionMessage, blob=store(job, JUNK[name])))

    assert job.records[-1].faulty == (FIRST,)


def test_a_worker_cannot_have_its_episodes_scored_early(start_agent: StartJob) -> None:
    job = start_agent()
    job.train(change=lambda message: message.model_copy(update={"task": "score"}) if message.previous else message)

    assert [bool(answer.blob) for answer in job.messages(AnswerMessage)] == [True, False]
    assert job.records[-1].faulty == (FIRST,)


def test_only_one_question_for_each_turn_of_a_due_batch_is_answered_or_stops_the_clock(start: StartJob) -> None:
    job = start()
    job.train(change=lambda message: message if isinstance(message, QuestionMessage) else None)
    (first,), (answer,) = job.messages(QuestionMessage), job.messages(AnswerMessage)
    second = first.model_copy(update={"blob": store(job, Payload(parts=[[1]] * 4).to_bytes())})
    job.post(job.workers[FIRST], second)
    job.post(job.workers[FIRST], second.model_copy(update={"exchange": job.snapshot.plan.replicas[0].exchange(1)}))
    job.post(job.workers[FIRST], second.model_copy(update={"previous": digest_answer(first, answer.blob)}))
    job.post(job.add_participant(), second.model_copy(update={"worker": None}))

    assert job.wait_for_record(limit=100)
    assert job.last_vote.drops[0].cause is Cause.TOO_SLOW
    assert job.messages(AnswerMessage) == [answer]


# The submitter is away, slow or broken.


@pytest.mark.parametrize(("replicas", "num_verifiers"), [(1, 1), (2, 3)])
def test_a_job_without_answers_pays_its_steps_and_waits_without_workers(
    start: StartJob, replicas: int, num_verifiers: int
) -> None:
    job = start(
        replicas=replicas,
        num_verifiers=num_verifiers,
        rounds=replace(SHORT_ROUNDS, seconds=900 if replicas == 1 else 30),
    )
    job.train(replica=replicas - 1)
    job.submitter = None
    job.train()
    job.wait(PATIENCE - 5)
    assert (is_suspended(job), job.records[-1].total_steps, job.messages(CutMessage)) == (False, 0, [])
    job.wait(15)
    assert (is_suspended(job), job.records[-1].total_steps) == (True, 1)

    for lease in job.workers:
        job.leave(lease)
    job.wait(CONTACT_SECONDS)
    assert not any(verifier.is_active for verifier in job.verifiers)
    can_resume = job.verifiers[0].loop.make_resume_check()
    job.clock.advance(3600)
    assert not can_resume(job.chain.get_job())
    job.restart_submitter()
    job.answer()
    assert can_resume(job.chain.get_job())
    assert not job.dropped


def test_a_restarted_verifier_keeps_a_job_suspended(start: StartJob) -> None:
    job = start(replicas=2)
    job.train(replica=1)
    answer_with(job, Failing)
    job.train()
    job.restart_verifier()
    job.settle()

    assert is_suspended(job)


def test_slow_answers_add_up_over_the_steps(start: StartJob) -> None:
    job = start()
    for _ in range(3):
        assert not is_suspended(job)
        job.restart_submitter()
        job.train()
        job.submitter = None
        job.train()
        job.wait(REPLY_SECONDS + MAX_OVERDUE_SECONDS // 3 + 3)

    assert (is_suspended(job), job.paid_steps(), job.dropped) == (True, 3, set())


def test_the_cut_waits_for_an_answer_that_a_busy_verifier_has_not_seen_open(start: StartJob) -> None:
    job = start(replicas=2)
    job.train(replica=1)
    job.clock.advance(100)
    job.train(change=lambda message: message if isinstance(message, QuestionMessage) else None)
    assert not job.messages(CutMessage)
    job.wait(2 * SHORT_ROUNDS.seconds)
    assert job.messages(CutMessage)


def test_an_answer_that_the_worker_cannot_see_starts_no_clock(start: StartJob) -> None:
    job = start()
    job.submitter = None
    job.train()
    post_answer(job, b"{}", run=JOB)

    assert job.wait_for_record(limit=100) is None


def test_a_failing_reward_suspends_the_job_until_it_is_corrected(start: StartJob) -> None:
    job = start(steps=2)
    job.train()
    answer_with(job, Failing)
    holder = Holder(job)
    holder.train(lambda: (job.wait(10), holder.presence.renew(), job.verifiers[0].presence.renew()))
    assert "rewards.py, line 3" in str(job.submitter_error)
    assert (holder.holds_slot, holder.lease_manager.num_unscored, job.paid_steps()) == (False, 1, 1)
    assert not any("rewards.py" in signed.envelope.text for signed in job.storage.feed)

    answer_with(job, Ranking)
    job.answer()
    job.claim()
    job.restart_verifier()
    job.settle()
    job.train()
    assert_local_bits(job)


def test_a_worker_that_has_left_waits_for_a_late_answer(start: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("verifier.rounds.answers.MAX_OVERDUE_SECONDS", 600)
    holder = Holder(job := start(steps=1))
    job.submitter = None
    job.chain.deployment.min_hold_period = holder.lease_manager._hold_ends_at = 0
    holder.lease_manager.leave(RuntimeError("it has better work"))
    waits = count()
    holder.train(lambda: (job.wait(50), next(waits) == 4 and job.restart_submitter()))
    job.settle()

    assert (job.paid_steps(), job.dropped) == (1, set())


def test_a_closed_job_waits_for_no_answer(start: StartJob) -> None:
    job = start(replicas=2)
    job.train(replica=1)
    job.submitter = None
    job.train()
    job.chain.close_job(JOB)

    assert job.wait_for_record(limit=100)
    assert (job.records[-1].last, job.paid_steps(SECOND), job.dropped) == (True, 1, set())


NONSENSE: dict[str, tuple[str, Callable[[Payload], Any]]] = {
    "no JSON": ("reset", lambda _: b"junk"),
    "too large": ("reset", lambda _: b" " * 10**5),
    "too few openings": ("reset", lambda true: {"parts": true.parts[1:]}),
    "a long opening": ("reset", lambda true: {"parts": [[1] * 32, *true.parts[1:]]}),
    "a token that the model lacks": ("reply", lambda true: {"parts": [[272], *true.parts[1:]]}),
    "padding": ("reply", lambda true: {"parts": [[-1], *true.parts[1:]]}),
    "too many scores": ("score", lambda true: {"scores": [[1.0, 2.0], *true.scores[1:]]}),
    "an infinite score": ("score", lambda true: {"scores": [[1e39], *true.scores[1:]]}),
    "unsigned scores": ("score", lambda true: {"scores": [[9.0], *true.scores[1:]]}),
}


@pytest.mark.parametrize("name", NONSENSE)
def test_nonsense_ends_the_job_and_fines_nobody(start_agent: StartJob, name: str) -> None:
    job = start_agent()
    job.train()
    (task, change), run_call = NONSENSE[name], job.submitter._run_call

    def falsify(responder: Any, call: Any) -> Any:
        true = run_call(responder, call)
        false = change(true) if call.question.task == task else {}
        return true.model_copy(update=false) if isinstance(false, dict) else SimpleNamespace(to_bytes=lambda: false)

    job.submitter._run_call = falsify
    Holder(job).train(partial(job.wait, 1))

    assert ("infinite" if "infinite" in name else "an answer of the submitter") in job.failure
    assert (job.records[-1].last, job.paid_steps(), job.dropped) == (True, 1, set())


@pytest.mark.parametrize("lies", [{}, {0: ("gradient", overflow)}], ids=["finished", "overflows"])
def test_two_answers_end_the_job_and_fine_nobody(start: StartJob, lies: Any) -> None:
    job = start()
    job.train(lies=lies, settle=False)
    post_answer(job, b"{}")
    job.settle()

    assert "two different answers" in job.failure
    assert (job.paid_steps(), job.dropped) == (0 if lies else 1, set())


def test_a_flood_of_answers_cannot_hide_a_broken_one(start: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job = start()
    job.submitter = None
    job.train()
    post_answer(job, b"junk")
    job.train(settle=False)
    monkeypatch.setattr("sentinel_market.node.feed._MAX_CACHED_BYTES", 10_000)
    for position in range(1, 40):
        post_answer(job, b"junk", position=position)
    job.settle()

    assert (job.records[-1].last, job.dropped) == (True, set())


# Everybody sees one history.


@pytest.mark.slow
def test_a_submitter_that_restarts_before_each_answer_reaches_the_local_bits(start_agent: StartJob) -> None:
    job = start_agent(steps=2, audit="all")
    Holder(job).train(lambda: (job.restart_submitter(), job.settle()))

    assert [question.task for question in job.messages(QuestionMessage)] == ["reset", "reply", "reply", "score"] * 2
    assert_local_bits(job)


def test_a_successor_gets_the_answers_of_its_predecessor(start_agent: StartJob) -> None:
    job = start_agent(make_responder=play(Varying), steps=1)
    job.train(change=changing(UpdateMessage, previous=JOB))
    successor = job.claim()
    answer_with(job, pytest.fail)
    job.settle()
    job.train()

    assert job.paid_steps(successor) == 1


def test_an_answer_whose_post_has_failed_is_repeated_unchanged(start_agent: StartJob) -> None:
    job = start_agent(make_responder=play(Varying))
    coordinator, delayed = job.submitter._coordinator, []

    def delay(*arguments: Any) -> None:
        del coordinator.post_message
        delayed.extend(arguments)
        raise CoordinatorUnavailableError("it has timed out")

    coordinator.post_message = delay
    job.train()
    coordinator.post_message(*delayed)

    assert len(job.messages(AnswerMessage)) == 1


@pytest.mark.slow
def test_an_exchange_starts_again_after_a_lost_feed(start_agent: StartJob) -> None:
    job = start_agent(make_responder=play(Varying), steps=1)
    waits = count()
    Holder(job).train(lambda: (next(waits) == 2 and job.storage.lose(), job.wait(1)))

    assert (job.paid_steps(), job.dropped) == (1, set())


# A party times or aims its messages.


@pytest.mark.parametrize(("replicas", "num_verifiers"), [(1, 1), (2, 1), pytest.param(1, 3, marks=pytest.mark.slow)])
def test_a_step_that_is_answered_after_the_suspension_is_paid(
    start: StartJob, replicas: int, num_verifiers: int
) -> None:
    job = start(replicas=replicas, num_verifiers=num_verifiers, make_responder=Failing)
    job.train_round()
    assert is_suspended(job)
    answer_with(job, Ranking)
    job.train(settle=False)
    post_answer(job, b"{}")
    job.settle()

    assert (job.records[-1].last, job.paid_steps(), job.dropped) == (True, 1, set())


def test_false_questions_do_not_prolong_the_wait_of_an_honest_worker(start: StartJob) -> None:
    job = start(replicas=2)
    job.submitter = None
    cheat(job, "plant-phrase")
    job.train(replica=1)
    job.wait(PATIENCE + 5)

    assert (is_suspended(job), job.dropped) == (True, {FIRST})


def test_one_verifier_cannot_choose_the_trainer_state_of_a_workers_scores(start: StartJob) -> None:
    class Curriculum(Ranking):
        def score(self, episodes: Any) -> Any:
            return super().score(episodes) - 100 * self._prompts.trainer_state.global_step

    def ask_first(message: Any) -> Any:
        if isinstance(message, QuestionMessage):
            exchange = message.exchange.model_copy(update={"position": 1})
            job.post(job.parties[0], message.model_copy(update={"worker": None, "exchange": exchange}))
        return message

    job = start(replicas=2, steps=2, make_responder=Curriculum)
    job.train(change=ask_first)

    assert dict(job.messages(UpdateMessage)[0].metrics)["reward"] > 0


@pytest.mark.parametrize("blob", [b"", b" " * 10**5, b"junk"], ids=["empty", "too large", "no JSON"])
def test_nonsense_for_one_replica_burns_no_deposit_and_counts_as_unscored(start: StartJob, blob: bytes) -> None:
    job = start(replicas=2, rounds=replace(SHORT_ROUNDS, seconds=120))
    job.train(replica=1)
    job.submitter._run_call = lambda *_: SimpleNamespace(to_bytes=lambda: blob)
    job.storage.uploads.add((ANSWERING_KEY.address, store(job, blob)))
    holder = Holder(job)
    holder.train(partial(job.wait, 5))

    assert (job.dropped, holder.lease_manager.num_unscored, job.paid_steps(SECOND)) == (set(), 1, 1)
    assert "an answer of the submitter" in job.failure


def test_one_refusal_does_not_make_the_verifiers_pay_for_a_record_in_each_step(start: StartJob) -> None:
    job = start(rounds=replace(SHORT_ROUNDS, seconds=900))
    job.train()
    answer_with(job, Failing)
    job.train(settle=False)
    job.verifiers[0].poll(0)
    answer_with(job, Ranking)
    for _ in range(4):
        job.train()

    assert [record.total_steps for record in job.records if record.work] == [1, 5]


# Validation.


def test_the_validation_reward_is_the_local_one_although_audits_come_between_its_turns(start_agent: StartJob) -> None:
    class Counting(EnvironmentResponder):
        def score(self, episodes: Any) -> Any:
            return super().score(episodes) + sum(sum(map(sum, episode)) for episode in episodes)

    job = start_agent(make_responder=partial(Counting, **play().keywords), steps=1, batch_size=4, eval_sequences=6)
    (state,) = job.train(settle=False)
    for _ in range(30):
        job.verifiers[0].stages[0].load_weights(state.weights + 1e30)
        job._poll(0)
    batch, config = validation_batch(job.spec, job.corpus), training_config(job.spec)
    local = evaluate(job.build_stages(), [state.weights], batch, config=config, make_responder=job.make_responder)

    assert job.messages(ValidationLossMessage)[1].to_point().reward == pytest.approx(local.reward, abs=1e-6)


@pytest.mark.parametrize("replicas", [1, 2])
def test_no_vote_waits_for_a_validation_reward(start: StartJob, replicas: int) -> None:
    threads = set(threading.enumerate())
    job = start(replicas=replicas, steps=3 * replicas, eval_steps=1, eval_sequences=2)
    job.submitter._coordinator.hides = lambda message: getattr(message, "worker", FIRST) is None
    for _ in range(3):
        job.train_round()
    assert job.records[-1].last

    job.wait(2 * PATIENCE + 10)
    assert [message.error for message in job.messages(ValidationLossMessage)] == [
        "",
        "the submitter has not answered in time",
    ]
    assert not job.verifiers[0].is_active
    for thread in set(threading.enumerate()) - threads:
        thread.join(10)
        assert not thread.is_alive()


def test_a_failure_on_a_validation_row_reaches_the_user_and_ends_nothing(start: StartJob) -> None:
    job = start(make_responder=Failing, eval_sequences=2)
    assert job.submitter_error
    answer_with(job, Ranking)
    job.settle()

    assert job.messages(ValidationLossMessage)[0].reward is not None


def test_nonsense_about_a_validation_row_ends_the_job(start: StartJob) -> None:
    job = start(make_responder=Failing, eval_sequences=2)
    post_answer(job, b"junk")
    job.settle()

    assert "an answer of the submitter" in job.failure


def test_one_verifier_of_three_cannot_stop_the_submitter(start: StartJob) -> None:
    job = start(num_verifiers=3)
    job.train()
    answer_with(job, Failing)
    junk = job.messages(QuestionMessage)[0].model_copy(update={"worker": None, "weights": JOB})
    for verifier in job.parties[:2]:
        assert job.submitter_error is None
        job.post(verifier, junk)
        job.settle()
    assert job.submitter_error


def test_a_question_whose_blob_was_lost_is_answered_when_a_verifier_repeats_it(start: StartJob) -> None:
    job = start()
    submitter, job.submitter = job.submitter, None
    job.train()
    (question,) = job.messages(QuestionMessage)
    blob = job.storage.blobs.pop(question.blob)
    job.submitter = submitter
    job.answer()
    store(job, blob)
    job.post(job.verifiers[0].participant, question.model_copy(update={"worker": None}))
    job.answer()
    assert [bool(answer.blob) for answer in job.messages(AnswerMessage)] == [False, True]


def test_a_verifier_cannot_choose_the_trainer_state_of_a_workers_answer(start: StartJob) -> None:
    job = start()
    job.train()
    (question,) = job.messages(QuestionMessage)
    for change, is_same in (({"run": "0" * 64}, True), ({"position": 9}, False)):
        other = question.model_copy(update={"exchange": question.exchange.model_copy(update=change)})
        assert (other.digest == question.digest) == is_same
