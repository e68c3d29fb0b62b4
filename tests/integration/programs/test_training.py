"""Honest jobs from the claim of a slot to the payout."""

from dataclasses import replace

import pytest

from sentinel_market.engine.config.manifest import with_manifest
from sentinel_market.engine.config.spec import ModelSection, StartSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import validation_batch
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.messages import ValidationLossMessage
from sentinel_market.train.optimizer import with_moments
from sentinel_market.utils.blobs import digest_blob
from testbed.honest import build_stages, train_on_records
from testbed.market import PRICE, STAKE, VERIFIER_PRICE, Market, make_spec
from testbed.models import chats
from testbed.pipeline import evaluate_loss, padding_mask
from tests.integration.programs.checks import assert_complete, dropped_accounts
from tests.support.streaming import stream_as_verifier

pytestmark = pytest.mark.chain


@pytest.mark.usefixtures("frequent_maintenance")
@pytest.mark.soak
def test_the_default_job_is_exact_and_everybody_gets_the_money(market: Market, model: ModelSection) -> None:
    verifier, worker = market.start_verifier(), market.start_worker()
    wallets = [market.chain.token.balance_of(program.party.account) for program in (worker, verifier)]
    spec = make_spec(model)
    job_id = market.post(spec, verifier.party)

    records = market.wait_for_end(job_id)

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)
    market.wait_until(lambda: 10 in [signed.message.steps for signed in market.messages(job_id, ValidationLossMessage)])
    losses = {signed.message.steps: signed.message.loss for signed in market.messages(job_id, ValidationLossMessage)}
    assert list(losses) == [0, 6, 10]
    stages = build_stages(spec)
    weights = [state.weights for state in market.checkpoint(records[-1], stages)]
    expected = evaluate_loss(stages, weights, validation_batch(spec, chats()), config=training_config(spec))
    assert losses[10] == round(expected * 1e6) < losses[0]

    assert market.chain.vault.get_account(worker.party.account).free_stake == 5 * STAKE
    market.wait_until(lambda: market.chain.token.balance_of(worker.party.account) == wallets[0] + 10 * PRICE)
    market.wait_until(lambda: market.chain.token.balance_of(verifier.party.account) == wallets[1] + 10 * VERIFIER_PRICE)


@pytest.mark.live
@pytest.mark.parametrize("stages", [1, 2])
def test_a_round_may_have_a_single_step(market: Market, model: ModelSection, stages: int) -> None:
    verifier = market.start_verifier().party
    for slot in range(stages):
        market.start_worker(slot=slot)
    spec = make_spec(model, steps=3, stages=stages, rounds=RoundsSection(steps=1))

    records = market.wait_for_end(market.post(spec, verifier))

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)
    assert [record.total_steps for record in records if record.work] == [1, 2, 3]


@pytest.mark.soak
def test_a_verifier_that_streams_audits_workers_that_do_not(
    market: Market, model: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream_as_verifier(monkeypatch)
    verifier = market.start_verifier().party
    for slot in range(2):
        market.start_worker(slot=slot)
    spec = make_spec(model, steps=4, stages=2)

    records = market.wait_for_end(market.post(spec, verifier))

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)


@pytest.mark.soak
def test_the_programs_serve_one_job_after_another_and_two_at_once(market: Market, model: ModelSection) -> None:
    verifier = market.start_verifier().party
    specs = [make_spec(model, steps=steps) for steps in (1, 2, 3)]
    job_ids = [market.post(spec, verifier) for spec in specs]
    market.start_worker()
    market.start_worker()

    for spec, job_id in zip(specs, job_ids, strict=True):
        assert_complete(market, spec, market.wait_for_end(job_id))


@pytest.mark.live
def test_a_job_starts_from_the_checkpoint_of_a_local_run_without_rounds(market: Market, model: ModelSection) -> None:
    verifier = market.start_verifier().party
    for slot in range(2):
        market.start_worker(slot=slot)
    spec = make_spec(model, steps=8, replicas=2, audit="all")
    [stage] = build_stages(spec)
    start = with_moments(Checkpoint.initial(stage, spec.seed))
    start.first_moment.masked_fill_(~padding_mask(stage), 0.001)
    blobs = with_manifest([start.to_bytes()])
    spec = replace(spec, start=StartSection(checkpoint=digest_blob(blobs[-1])))

    records = market.wait_for_end(market.post(spec, verifier, blobs=[bytes(blob) for blob in blobs]))

    assert not dropped_accounts(market, records)
    assert sum(records[-1].cursors) == 8
    # AdamW's moments change no bit of the rounds.
    [expected] = train_on_records(replace(spec, start=StartSection()), chats(), records, [stage])
    assert market.checkpoint(records[-1], [stage])[0].digest() == expected.digest()
