"""Honest jobs from the claim of a slot to the payout."""

from __future__ import annotations

import threading

import pytest
import torch

from lab.harness.pipeline import evaluate_loss
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.messages import HeldOutLossMessage, UpdateMessage, VoteMessage
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.engine.inputs import held_out_batch, training_config
from tests.integration.programs.checks import assert_complete, assert_exact, build_stages, dropped_accounts
from tests.support.market import PRICE, STAKE, VERIFIER_PRICE, Market, make_spec
from tests.support.models import chats
from tests.support.streaming import stream_as_verifier
from worker.trainer import StageTrainer

pytestmark = pytest.mark.chain


@pytest.mark.usefixtures("frequent_maintenance")
def test_the_default_job_is_exact_and_everybody_gets_the_money(market: Market, model: ModelSection) -> None:
    verifier, worker = market.start_verifier(), market.start_worker()
    wallets = [market.chain.token.balance_of(program.party.account) for program in (worker, verifier)]
    spec = make_spec(model)
    job_id = market.post(spec, [verifier.party])

    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)
    market.wait_until(lambda: 10 in [signed.message.steps for signed in market.messages(job_id, HeldOutLossMessage)])
    losses = {signed.message.steps: signed.message.loss for signed in market.messages(job_id, HeldOutLossMessage)}
    assert list(losses) == [0, 6, 10]
    stages = build_stages(spec)
    weights = [state.weights for state in market.checkpoint(records[-1], stages)]
    expected = evaluate_loss(stages, weights, held_out_batch(spec, chats()), config=training_config(spec))
    assert losses[10] == round(expected * 1e6) < losses[0]

    assert market.chain.vault.get_account(worker.party.account).free_stake == 5 * STAKE
    market.wait_until(lambda: market.chain.token.balance_of(worker.party.account) == wallets[0] + 10 * PRICE)
    market.wait_until(lambda: market.chain.token.balance_of(verifier.party.account) == wallets[1] + 10 * VERIFIER_PRICE)


@pytest.mark.parametrize(
    ("stages", "replicas", "num_verifiers"), [(3, 1, 1), pytest.param(1, 3, 3, marks=pytest.mark.slow)]
)
def test_pipelines_and_replicas_are_exact(
    market: Market, model: ModelSection, stages: int, replicas: int, num_verifiers: int
) -> None:
    """test_random_weights has stages and replicas together."""
    verifiers = [market.start_verifier().party for _ in range(num_verifiers)]
    for slot in range(stages * replicas):
        market.start_worker(slot=slot)
    spec = make_spec(model, steps=20 if replicas > 1 else 10, stages=stages, replicas=replicas, bits=4)

    records = market.wait_for_end(market.post(spec, verifiers))

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)
    assert replicas == 1 or max(len(record.work) for record in records) > stages


@pytest.mark.soak
def test_a_verifier_that_streams_audits_workers_that_do_not(
    market: Market, model: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream_as_verifier(monkeypatch)
    verifier = market.start_verifier().party
    for slot in range(2):
        market.start_worker(slot=slot)
    spec = make_spec(model, steps=4, stages=2)

    records = market.wait_for_end(market.post(spec, [verifier]))

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)


def test_the_programs_serve_one_job_after_another_and_two_at_once(market: Market, model: ModelSection) -> None:
    verifier = market.start_verifier().party
    specs = [make_spec(model, steps=steps) for steps in (4, 5, 6)]
    job_ids = [market.post(spec, [verifier]) for spec in specs]
    market.start_worker()
    market.start_worker()

    for spec, job_id in zip(specs, job_ids, strict=True):
        assert_complete(market, spec, market.wait_for_end(job_id))


def test_a_worker_does_not_wait_for_checks_but_stops_at_a_fifth_of_the_job(market: Market, model: ModelSection) -> None:
    may_train = threading.Event()

    class Gated(StageTrainer):
        def load_weights(self, weights: torch.Tensor) -> None:
            if self.cursor is not None:
                may_train.wait()
            super().load_weights(weights)

    verifier = market.start_verifier()
    spec = make_spec(model, steps=25, rounds=RoundsSection(steps=2, step_seconds=60, timeout_seconds=60))
    job_id = market.post(spec, [verifier.party])
    market.start_worker(trainer=Gated)
    market.wait_until(lambda: market.job(job_id).rounds == 2)
    verifier.stop()
    may_train.set()

    market.wait_until(lambda: len(market.messages(job_id, UpdateMessage)) == 5)
    block = market.chain.block_number()
    market.wait_until(lambda: market.chain.block_number() > block + 2)
    assert len(market.messages(job_id, UpdateMessage)) == 5
    assert market.job(job_id).recorded_steps == 0

    market.start_verifier(verifier.party)
    assert_complete(market, spec, market.wait_for_end(job_id))


def test_a_worker_that_leaves_is_paid_for_all_its_updates_and_another_goes_on(
    market: Market, model: ModelSection
) -> None:
    spec = make_spec(model, steps=30)
    job_id = market.post(spec, [market.start_verifier().party])
    first = market.start_worker()
    market.wait_for_steps(job_id, 2)
    first.stop()
    updates = len(market.messages(job_id, UpdateMessage))
    market.start_worker()

    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)
    assert sum(work.steps for record in records for work in record.work if work.lease == 1) == updates < 30
    assert not dropped_accounts(market, records)


def test_a_closed_job_ends_with_a_record_that_pays_all_updates(market: Market, model: ModelSection) -> None:
    spec = make_spec(model, steps=1000, rounds=RoundsSection(steps=20))
    job_id = market.post(spec, [market.start_verifier().party])
    market.start_worker()
    market.wait_for_steps(job_id, 20)
    market.submitter.chain.market.close_job(job_id)

    records = market.wait_for_end(job_id)

    assert records[-1].last
    assert sum(records[-1].cursors) == len(market.messages(job_id, UpdateMessage)) < 1000
    assert_exact(market, spec, records)
    market.submitter.chain.market.refund_job(job_id)


@pytest.mark.parametrize("stages", [1, 2])
def test_a_job_that_diverges_ends_with_its_finite_steps_and_nobody_is_dropped(
    market: Market, model: ModelSection, stages: int
) -> None:
    spec = make_spec(
        model, steps=200, stages=stages, learning_rate=10.0, weight_decay=10.0, rounds=RoundsSection(steps=20)
    )
    job_id = market.post(spec, [market.start_verifier().party])
    for _ in range(stages):
        market.start_worker()

    records = market.wait_for_end(job_id)

    assert 0 < sum(records[-1].cursors) < 200
    assert not dropped_accounts(market, records)
    assert "diverged" in market.messages(job_id, VoteMessage)[-1].message.reasons[-1]
    assert_exact(market, spec, records)
