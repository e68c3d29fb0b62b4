"""A submitter attacks the workers and verifiers who serve it, alone or with an admitted verifier."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import torch

from lab.harness.workloads import tiny_workload
from sentinel_market.node.participant import Participant
from sentinel_market.node.presence import Presence
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import GAP, LeaseId, RoundRecord
from sentinel_market.protocol.messages import TensorMessage, UpdateMessage, sign_message
from sentinel_market.train.config.manifest import CheckpointManifest
from sentinel_market.train.config.spec import ModelSection, StartSection
from sentinel_market.train.engine.checkpoint import Checkpoint
from sentinel_market.train.engine.gradient import MicrobatchOutput
from sentinel_market.train.engine.inputs import job_batch, training_config
from sentinel_market.train.engine.payloads import load_output, save_output
from sentinel_market.train.engine.step import train_step
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import TransactionRejectedError
from sentinel_market.verification.claims import StepClaim, digest_claim
from tests.integration.programs.checks import assert_complete, build_stages
from tests.support.jobs_on_chain import accept_job
from tests.support.market import STAKE, Market, make_spec
from tests.support.models import chats
from verifier.acceptance import Inspection, inspect_job

pytestmark = pytest.mark.chain

VICTIM = LeaseId(0, 1)


class HostileJob:
    """A job whose only verifier signs whatever the test says. An honest worker holds its first slot."""

    def __init__(self, market: Market, spec: JobSpec) -> None:
        self.market = market
        self.attacker = market.party()
        self.stages = build_stages(spec)
        self.id = market.post(spec, [self.attacker])
        accept_job(self.id, [self.attacker])
        market.start(self.attacker, self._stay_in_contact)
        self.worker = market.start_worker(slot=0)
        market.wait_until(lambda: market.job(self.id).claimed)

    def _stay_in_contact(self, participant: Participant) -> None:
        with Presence(participant, self.id, "verifier") as presence:
            presence.set("working")
            participant.stopping.wait()

    def record(self, roster: tuple[LeaseId, ...], cursor: int, *, seed: int = 0) -> None:
        """Close a round that pays nothing, with the first weights of a seed as its checkpoint."""
        client, chain = self.market.client, self.attacker.chain
        blobs = tuple(client.put_blob(self.id, Checkpoint.initial(model, seed).to_bytes()) for model in self.stages)
        record = RoundRecord(
            job=self.id,
            parent=self.market.job(self.id).newest_record,
            work=(),
            checkpoint=client.put_blob(self.id, CheckpointManifest(stages=blobs).to_bytes()),
            roster=roster,
            cursors=(cursor,),
            dropped=(),
            last=False,
        )
        chain.market.close_round(record, [self.attacker.key.sign(bytes.fromhex(chain.domain.record_digest(record)))])

    def has_lost_its_worker(self) -> bool:
        return VICTIM not in self.market.job(self.id).holders


def test_records_that_move_the_cursor_without_pay_lose_the_worker(market: Market, model: ModelSection) -> None:
    job = HostileJob(market, make_spec(model, steps=15))

    for cursor in (0, 3):
        job.record((VICTIM,), cursor)
        market.wait_until(lambda due=cursor + 3: len(market.messages(job.id, UpdateMessage)) == due)  # type: ignore[misc]
    job.record((VICTIM,), 6)

    market.wait_until(job.has_lost_its_worker)
    # It may begin the next three steps, because it trains on until the chain shows that it has left.
    assert 6 <= len(market.messages(job.id, UpdateMessage)) <= 9


def test_a_record_that_names_nobody_does_not_hold_the_worker(market: Market, model: ModelSection) -> None:
    job = HostileJob(market, make_spec(model))
    job.record((LeaseId(0, 99),), 0)

    market.wait_until(job.has_lost_its_worker)
    spec = make_spec(model, steps=2)
    assert_complete(market, spec, market.wait_for_end(market.post(spec, [market.start_verifier().party])))


def test_a_step_that_is_repeated_from_other_weights_gives_no_evidence(market: Market) -> None:
    """The attacker holds the second stage. It must not get the first activation signed with the later weights."""
    spec = make_spec(replace(tiny_workload(1).section, seq_len=16), stages=2, microbatch_size=4)
    job = HostileJob(market, spec)
    accomplice = job.attacker.chain.market.claim_slot(job.id, 1, job.attacker.account)
    job.record((VICTIM, accomplice), 1, seed=1)
    (forward,) = market.wait_until(lambda: market.messages(job.id, TensorMessage))
    job.record((VICTIM, GAP), 1)
    block = market.chain.block_number()
    market.wait_until(lambda: market.chain.block_number() > block + 3)
    job.record((VICTIM, accomplice), 1, seed=2)

    first_stage, config, batch = job.stages[0], training_config(spec), job_batch(spec, chats(), 0, 1)
    activation = load_output(
        market.blob(job.id, forward.message.blob), first_stage, batch.microbatches[0], config
    ).activation
    assert activation is not None
    gradient = torch.ones_like(activation)
    blob = save_output(MicrobatchOutput(input_gradient=gradient))
    changes = {"worker": accomplice, "direction": "backward", "blob": digest_blob(blob)}
    client = market.connect(job.attacker)
    client.put_blob(job.id, blob)
    client.post_message(job.id, sign_message(job.attacker.key, forward.message.model_copy(update=changes)).envelope)
    (signed,) = market.wait_until(lambda: market.messages(job.id, UpdateMessage))

    start = Checkpoint.initial(first_stage, 2)
    batch = replace(batch, microbatches=(replace(batch.microbatches[0], output_gradient=gradient),))
    _, update = train_step(first_stage, start, batch, config=config, position=1)
    assert not torch.equal(update.outputs[0].activation, activation)
    claim = StepClaim(start.weights, batch, update)
    assert signed.message.claim == digest_claim(first_stage, claim, config, class_id=spec.compute_class.id)


def test_a_submitter_gets_no_free_work_by_verifying_its_own_job(market: Market, model: ModelSection) -> None:
    """It cannot name itself. A verifier that is offline brings it no worker either."""
    submitter, spec = market.submitter, make_spec(model, steps=2)
    unaccepted = market.post(spec, [market.verifier()])
    own_terms = replace(market.job(unaccepted).terms, verifiers=(submitter.account,))
    with pytest.raises(TransactionRejectedError) as rejection:
        submitter.cold_chain.market.post_job(own_terms, bytes(32))
    assert rejection.value.name == "NotAdmitted"

    market.start_worker()
    assert_complete(market, spec, market.wait_for_end(market.post(spec, [market.start_verifier().party])))
    assert not market.job(unaccepted).claimed


def test_idle_jobs_do_not_fill_a_verifier_and_a_silent_claim_costs_its_deposit(
    quick_market: Market, model: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The verifier has room for one job. Eight others lack their data, their checkpoint, or a worker."""

    def inspect_as_large(*args: Any) -> Inspection:
        inspection = inspect_job(*args)
        return replace(inspection, demand=replace(inspection.demand, time_share=1.0))

    monkeypatch.setattr("verifier.jobs.inspect_job", inspect_as_large)
    market, spec = quick_market, make_spec(model, steps=2)
    verifier, attacker = market.start_verifier().party, market.party()
    for _ in range(3):
        market.post(replace(spec, data=replace(spec.data, digest="0" * 64)), [verifier])
    market.post(replace(spec, start=StartSection(checkpoint="0" * 64)), [verifier])
    idle = [market.post(make_spec(model, stages=2), [verifier], allowed_workers=(attacker.account,)) for _ in range(4)]
    for job_id in idle:
        market.wait_for_acceptance(job_id)
        attacker.chain.market.claim_slot(job_id, 0, attacker.account)
    attacker.chain.market.claim_slot(idle[0], 1, attacker.account)
    market.wait_until(lambda: market.job(idle[0]).rounds > 1)
    market.start_worker()

    records = market.wait_for_end(market.post(spec, [verifier]))

    assert_complete(market, spec, records)
    assert market.chain.vault.get_account(attacker.account).stake == 5 * STAKE - market.job(idle[0]).terms.deposit
    assert [market.job(job_id).rounds for job_id in idle] == [3, 1, 1, 1]
