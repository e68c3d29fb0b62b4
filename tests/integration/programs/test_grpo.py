"""Live jobs that sample."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from lab.attacks.completions import SAMPLING_ATTACKS
from lab.attacks.trainers import make_cheating_trainer
from sentinel_market.engine.config.rewards import Reward
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.protocol.causes import Trigger
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.protocol.messages import FindingMessage, ValidationLossMessage
from sentinel_market.submitter.history import JobHistory
from sentinel_market.submitter.progress import SampleReader
from sentinel_market.train.rewards.builtin import score_builtin
from sentinel_market.train.rewards.inputs import Completion
from testbed.localnet import Party
from testbed.market import Market, make_spec
from testbed.prompts import DIGITS_SAMPLING, digits_corpus
from tests.integration.programs.checks import (
    assert_complete,
    assert_slashed,
    dropped_accounts,
)

pytestmark = pytest.mark.chain

SETTINGS = {"objective": "grpo", "sampling": DIGITS_SAMPLING, "batch_size": 16, "microbatch_size": 16, "steps": 4}


def run_with_cheat(market: Market, spec: JobSpec, attack: str) -> tuple[Party, list[RoundRecord]]:
    """Let a worker cheat from its second step on, and an honest one finish the job."""
    job_id = market.post(spec, [market.start_verifier().party], corpus=digits_corpus())
    market.start_answering(job_id, spec, digits_corpus())
    cheat = market.start_worker(trainer=make_cheating_trainer(attack, 2)).party
    market.wait_until(lambda: market.job(job_id).claimed)
    market.start_worker()
    records = market.wait_for_end(job_id)
    assert dropped_accounts(market, records) == {cheat.account}
    assert_complete(market, spec, records)
    return cheat, records


@pytest.mark.soak
@pytest.mark.parametrize("attack", [name for name in SAMPLING_ATTACKS if name != "false-reward"])
def test_a_cheat_in_sampling_is_slashed(market: Market, model: ModelSection, attack: str) -> None:
    spec = make_spec(model, digits_corpus(), audit="all", **SETTINGS)
    market.net.admit(market.start_verifier().party)  # It countersigns.
    cheat, records = run_with_cheat(market, spec, attack)
    job_id = records[0].job

    assert_slashed(market, job_id, cheat)
    (finding,) = market.messages(job_id, FindingMessage)
    assert finding.message.cursor == 1
    assert finding.message.trigger is Trigger.RANDOM_AUDIT
    validation = market.wait_until(lambda: market.messages(job_id, ValidationLossMessage))[0].message
    assert validation.loss is None
    assert validation.reward is not None


@pytest.mark.soak
def test_steps_without_a_gradient_do_not_make_a_machine_slashable(market: Market, model: ModelSection) -> None:
    sampling = replace(DIGITS_SAMPLING, rewards=(Reward(kind="contains", text="no digit"),))
    spec = make_spec(model, digits_corpus(), num_audits=0, **(SETTINGS | {"sampling": sampling}))
    _, records = run_with_cheat(market, spec, "other-seed")

    (finding,) = market.messages(records[0].job, FindingMessage)
    assert finding.message.cursor == 1
    assert finding.message.trigger is Trigger.QUALIFYING_STEP
    assert finding.message.evidence is None


@pytest.mark.soak
def test_replicas_that_sample_are_merged(market: Market, model: ModelSection) -> None:
    spec = make_spec(model, digits_corpus(), replicas=2, rounds=RoundsSection(steps=2), **(SETTINGS | {"steps": 8}))
    job_id = market.post(spec, [market.start_verifier().party], corpus=digits_corpus())
    market.start_answering(job_id, spec, digits_corpus())
    for slot in range(2):
        market.start_worker(slot=slot)
    records = market.wait_for_end(job_id)

    assert not dropped_accounts(market, records)
    assert_complete(market, spec, records)


@pytest.mark.soak
def test_the_submitter_reads_sample_completions(market: Market, model: ModelSection, tmp_path: Path) -> None:
    corpus = digits_corpus()
    spec = make_spec(model, corpus, **SETTINGS)
    job_id = market.post(spec, [market.start_verifier().party], corpus=corpus)
    market.start_answering(job_id, spec, corpus)
    market.start_worker()
    history = JobHistory(market.chain, market.client, job_id)
    reader = SampleReader(
        lambda digest: corpus.to_bytes() if digest == corpus.digest else corpus.reward_data, tmp_path / "saved"
    )
    market.wait_for_end(job_id)
    history.refresh()

    sample = reader.read(history)
    assert sample is not None
    assert sample.step == 4
    assert len(sample.file.read_text().splitlines()) == 16
    assert all(metrics["entropy"] > 0 for metrics in history.metrics.values())
    for text, reward in (sample.best, sample.worst):
        completion = Completion(text=text, answer=text)
        assert reward == sum(score_builtin(item, completion, [sample.reference]) for item in DIGITS_SAMPLING.rewards)
