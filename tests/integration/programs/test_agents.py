"""Live jobs whose model calls the tools of an environment that uses `random`."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest

from lab.attacks.trainers import make_cheating_trainer
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.protocol.messages import AuditMessage, FindingMessage, UpdateMessage, ValidationLossMessage
from sentinel_market.submitter.history import JobHistory
from sentinel_market.train.rewards.environments import load_environment
from sentinel_market.train.rewards.responder import EnvironmentResponder
from testbed.agents import Guess, guess_corpus, guess_settings, load_agent
from testbed.honest import build_stages, train_on_records
from testbed.market import STAKE, Market, make_spec
from tests.integration.programs.checks import assert_slashed, dropped_accounts, read_wait

pytestmark = pytest.mark.chain


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> ModelSection:
    return load_agent(tmp_path_factory.mktemp("agent"))


def play(environment: type = Guess) -> partial[EnvironmentResponder]:
    return partial(EnvironmentResponder, environment=load_environment(environment))


def assert_bits_of_a_local_run(market: Market, spec: JobSpec, records: Sequence[RoundRecord]) -> None:
    stages = build_stages(spec)
    (local,) = train_on_records(spec, guess_corpus(), records, stages, play())
    assert records[-1].total_steps == spec.training.steps
    assert market.checkpoint(records[-1], stages)[0].digest() == local.digest()


@pytest.mark.live
def test_a_job_has_the_bits_of_a_local_run_despite_three_cheats(market: Market, agent: ModelSection) -> None:
    spec = make_spec(agent, guess_corpus(), audit="all", steps=5, beta=0.04, **guess_settings())
    market.net.admit(market.start_verifier().party)  # It countersigns.
    job_id = market.post(spec, [market.start_verifier().party], corpus=guess_corpus())
    market.start_answering(job_id, spec, guess_corpus(), play())
    cheats = []
    # Each cheat takes one honest step, and lies in the next.
    for step, attack in enumerate(["false-reply", "false-reward", "false-token"], 2):
        cheats.append(market.start_worker(trainer=make_cheating_trainer(attack, step)).party)
        market.wait_until(lambda: len(market.messages(job_id, FindingMessage)) == len(cheats))
    market.start_worker()
    records = market.wait_for_end(job_id)

    assert_bits_of_a_local_run(market, spec, records)
    assert dropped_accounts(market, records) == {cheat.account for cheat in cheats}
    findings = [signed.message for signed in market.messages(job_id, FindingMessage)]
    assert [finding.cursor for finding in findings] == [1, 2, 3]
    assert [finding.evidence is None for finding in findings] == [True, True, False]
    assert_slashed(market, job_id, cheats[2])
    for cheat in cheats[:2]:
        account = market.chain.vault.get_account(cheat.account)
        assert account.stake + account.unbonding == 5 * STAKE - market.job(job_id).terms.deposit
    assert market.wait_until(lambda: market.messages(job_id, ValidationLossMessage))[0].message.reward is not None
    history = JobHistory(market.chain, market.client, job_id)
    history.refresh()
    assert [metrics["tools/call_frequency"] > 0 for metrics in history.metrics.values()] == [True] * 5


@pytest.mark.soak
def test_a_swarm_has_the_bits_of_a_local_run(market: Market, agent: ModelSection) -> None:
    spec = make_spec(agent, guess_corpus(), replicas=2, rounds=RoundsSection(steps=2), steps=6, **guess_settings())
    job_id = market.post(spec, [market.start_verifier().party], corpus=guess_corpus())
    market.start_answering(job_id, spec, guess_corpus(), play())
    for slot in range(2):
        market.start_worker(slot=slot)
    records = market.wait_for_end(job_id)

    assert not dropped_accounts(market, records)
    assert_bits_of_a_local_run(market, spec, records)


class Timed(Guess):
    def reset(self, **columns: object) -> str:
        super().reset()
        return str(time.time_ns() // 1000)[-3:]

    def get_reward(self) -> float:
        return self.points + time.time() % 1


@pytest.mark.soak
def test_an_environment_that_reads_the_clock_passes_all_audits(market: Market, agent: ModelSection) -> None:
    spec = make_spec(agent, guess_corpus(), audit="all", steps=4, **guess_settings())
    job_id = market.post(spec, [market.start_verifier().party for _ in range(3)], corpus=guess_corpus(), threshold=3)
    market.start_answering(job_id, spec, guess_corpus(), play(Timed))
    market.start_worker()
    records = market.wait_for_end(job_id)
    market.wait_until(lambda: len(market.messages(job_id, ValidationLossMessage)) == 3 * 2)

    assert records[-1].total_steps == 4
    assert not market.messages(job_id, FindingMessage)
    assert sum(bool(signed.message.signature) for signed in market.messages(job_id, AuditMessage)) == 3 * 4
    assert len({signed.message for signed in market.messages(job_id, ValidationLossMessage)}) == 2


@pytest.mark.soak
@pytest.mark.parametrize("replicas", [1, 2])
def test_a_submitter_dies_in_mid_episode_and_is_back_after_an_hour(
    quick_market: Market,
    agent: ModelSection,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    replicas: int,
) -> None:
    class Dying(EnvironmentResponder):
        def reply(self, live: Any) -> Any:
            if self._prompts.index == 3 and max(map(len, live.values())) == 4:
                market.programs.remove(submitter)
                raise SystemExit
            return super().reply(live)

    market = quick_market
    caplog.set_level("INFO", "verifier")
    monkeypatch.setattr("verifier.rounds.answers.MAX_OVERDUE_SECONDS", 10)
    rounds = RoundsSection(steps=2, reply_seconds=5)
    spec = make_spec(
        agent, guess_corpus(), replicas=replicas, rounds=rounds, steps=10, eval_sequences=0, **guess_settings()
    )
    job_id = market.post(spec, [market.start_verifier().party], corpus=guess_corpus())
    submitter = market.start_answering(job_id, spec, guess_corpus(), partial(Dying, **play().keywords))
    for slot in range(replicas):
        market.start_worker(slot=slot)
    market.wait_until(lambda: "submitter's data or rewards" in read_wait(market, job_id))
    market.net.advance_time(3600)
    market.wait_until(lambda: not market.job(job_id).holders)
    assert market.job(job_id).recorded_steps == len(market.messages(job_id, UpdateMessage)) >= 2
    # The new roster is a record without work, which follows the last one only after a round's time.
    market.wait_until(lambda: "waiting for the submitter." in caplog.text)
    market.net.advance_time(rounds.seconds)

    market.start_answering(job_id, spec, guess_corpus(), play())
    records = market.wait_for_end(job_id)
    assert not dropped_accounts(market, records)
    assert_bits_of_a_local_run(market, spec, records)
