"""Workers that lie or stall: the right one is dropped, no false step is recorded, and the job goes on."""

from __future__ import annotations

import os
import threading
import time
from pathlib import Path
from typing import Any

import pytest
import torch

from sentinel_market.node.evidence import judge_folder, pull_evidence
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import FindingMessage, RulingMessage, TensorMessage, UpdateMessage, VoteMessage
from sentinel_market.train.compute.device import Devices
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.gradient import MicrobatchOutput
from sentinel_market.train.engine.tensors import NonFiniteError
from sentinel_market.train.models.store import add_base_model, store_folder
from tests.integration.programs.checks import assert_complete, assert_slashed, paid_steps
from tests.integration.programs.misbehavior import (
    hanging_trainer,
    lying_trainer,
    run_with_faulty_worker,
    tampering_client,
)
from tests.support.market import STAKE, Market, make_spec
from tests.support.models import load_test_model, write_model
from worker.trainer import StageTrainer

pytestmark = pytest.mark.chain

SHORT_TIMEOUTS = RoundsSection(steps=2, seconds=2, step_seconds=3, timeout_seconds=8)


def test_a_cheat_is_reported_ruled_on_slashed_and_banned(market: Market, model: ModelSection, tmp_path: Path) -> None:
    trainer = lying_trainer("gradient", torch.neg, steps=range(3, 4))
    cheat, records = run_with_faulty_worker(market, make_spec(model, audit="all"), verifiers=3, trainer=trainer)

    assert_slashed(market, records[0].job, cheat)
    assert paid_steps(records) == 2  # The false step has voided its round, which began with the third step.
    (case,) = market.cases(records[0].job)
    assert case.slash is not None
    assert (case.slash.worker, len(case.slash.countersigners)) == (cheat.account, 1)

    pull_evidence(market.chain, market.client, case.report, tmp_path / "evidence")
    ruling = judge_folder(tmp_path / "evidence", Devices())
    assert ruling.outcome == "upheld"
    assert {signed.message.result for signed in market.messages(records[0].job, RulingMessage)} == {ruling.result}


@pytest.mark.soak
def test_a_cheat_on_a_mixture_of_experts_is_slashed(market: Market, tmp_path: Path) -> None:
    base = write_model(tmp_path, "qwen3-moe", dtype=torch.bfloat16)
    model = load_test_model(base, target_modules=("experts", "q_proj"), trainable_tokens=(32,))
    trainer = lying_trainer("gradient", lambda gradient: gradient * 1.01, steps=range(3, 4))
    cheat, records = run_with_faulty_worker(market, make_spec(model, audit="all"), verifiers=3, trainer=trainer)

    assert_slashed(market, records[0].job, cheat)
    assert paid_steps(records) == 2


def test_noise_before_the_screen_is_warm_breaks_a_rule(market: Market, model: ModelSection) -> None:
    trainer = lying_trainer("gradient", lambda gradient: gradient + 300 * torch.randn_like(gradient), steps=range(1, 2))
    _, records = run_with_faulty_worker(market, make_spec(model, num_audits=0, steps=5), trainer=trainer)

    (finding,) = market.messages(records[0].job, FindingMessage)
    assert (finding.message.cause, finding.message.cursor, paid_steps(records)) == ("rule", 1, 1)
    assert finding.message.evidence is not None


def test_a_small_lie_is_found_before_the_record_even_without_a_draw(market: Market, model: ModelSection) -> None:
    trainer = lying_trainer("gradient", lambda gradient: gradient * 1.01, steps=range(4, 20))
    spec = make_spec(model, num_audits=0, steps=20, rounds=RoundsSection(steps=4))
    _, records = run_with_faulty_worker(market, spec, trainer=trainer)

    (finding,) = market.messages(records[0].job, FindingMessage)
    assert (finding.message.cause, paid_steps(records)) == ("random audit", 4)
    assert len(market.cases(records[0].job)) == 1
    votes = [signed.message for signed in market.messages(records[0].job, VoteMessage)]
    assert all(vote.audited for vote in votes if vote.record.work)


def test_after_any_fault_all_unrecorded_steps_of_the_worker_are_audited(market: Market, model: ModelSection) -> None:
    """The quiet lie of the second step passes. The fourth step is malformed, and the verifier goes back."""

    def spoil(message: Any) -> Any:
        return message.model_copy(update={"loss": 1}) if message.cursor == 3 else message

    party, trainer = market.party(), lying_trainer("gradient", torch.neg, steps=range(1, 2))
    spec = make_spec(model, num_audits=0, steps=25, rounds=RoundsSection(steps=5))
    client = tampering_client(market, party, spoil)
    _, records = run_with_faulty_worker(market, spec, party=party, client=client, trainer=trainer)

    findings = [signed.message for signed in market.messages(records[0].job, FindingMessage)]
    assert [(finding.cursor, finding.cause, bool(finding.evidence)) for finding in findings] == [
        (3, "rule", False),
        (1, "suspect", True),
    ]
    assert paid_steps(records) == 0


def test_a_restart_of_the_verifier_gives_a_cheat_no_second_first_step(market: Market, model: ModelSection) -> None:
    may_lie = threading.Event()

    class Patient(hanging_trainer(2, may_lie), lying_trainer("gradient", torch.neg, steps=range(2, 10))):
        """It is honest in its first round."""

    verifier = market.start_verifier()
    job_id = market.post(make_spec(model), [verifier.party])
    market.start_worker(trainer=Patient)
    market.wait_for_steps(job_id, 2)
    verifier.stop()
    market.start_verifier(verifier.party)
    may_lie.set()

    market.wait_until(lambda: market.cases(job_id))


@pytest.mark.parametrize(
    ("slot", "kind", "factor", "bits"),
    [(0, "activation", 30.0, 4), (2, "input_gradient", 100.0, None), (1, "activation", 1e37, None)],
    ids=["scaled activation", "scaled gradient", "overflow in the next stage"],
)
def test_in_a_pipeline_only_the_first_false_tensor_is_guilty(
    market: Market, model: ModelSection, slot: int, kind: str, factor: float, bits: int | None
) -> None:
    trainer = lying_trainer(kind, lambda tensor: tensor * factor, steps=range(6, 100))
    spec = make_spec(
        model, stages=3, steps=8, num_audits=0, microbatch_size=2, activation_bits=bits, rounds=RoundsSection(steps=1)
    )
    _, records = run_with_faulty_worker(market, spec, slot=slot, trainer=trainer)

    assert paid_steps(records, slot) == 6
    findings = [signed.message for signed in market.messages(records[0].job, FindingMessage)]
    assert {finding.accused for finding in findings} == {LeaseId(slot, 1)}
    if factor < 1e30:  # After an overflow the step is incomplete, and is never screened.
        assert findings[0].cause == "screen"
        assert "outside" in findings[0].details


@pytest.mark.soak
def test_a_gradient_that_overflows_in_the_stage_before_does_not_frame_it(market: Market, model: ModelSection) -> None:
    """The false gradient is the largest that can be coded, so the middle stage cannot code its own."""
    trainer = lying_trainer("input_gradient", lambda tensor: torch.full_like(tensor, 2.0**50), steps=range(1, 100))
    settings = {"batch_size": 8, "microbatch_size": 1, "activation_bits": 8, "rounds": RoundsSection(steps=1)}
    _, records = run_with_faulty_worker(
        market, make_spec(model, stages=3, steps=2, **settings), slot=2, trainer=trainer
    )

    findings = [signed.message for signed in market.messages(records[0].job, FindingMessage)]
    assert {(finding.accused, finding.cause) for finding in findings} == {(LeaseId(2, 1), "suspect")}


def test_a_cheat_among_replicas_loses_only_its_own_steps(market: Market, model: ModelSection) -> None:
    spec = make_spec(model, replicas=2, steps=12, audit="all")
    _, records = run_with_faulty_worker(market, spec, trainer=lying_trainer("gradient", torch.zeros_like))

    assert paid_steps(records) == 0


def test_a_false_report_of_divergence_does_not_end_the_job(market: Market, model: ModelSection) -> None:
    class Pessimist(StageTrainer):
        def compute_outputs(self, *args: Any) -> list[MicrobatchOutput]:
            if self.cursor == 2:
                raise NonFiniteError("NaN")
            return super().compute_outputs(*args)

    _, records = run_with_faulty_worker(market, make_spec(model, steps=5), trainer=Pessimist)

    assert paid_steps(records) == 2


@pytest.mark.parametrize("field", ["previous", "blob", "loss"])
def test_a_malformed_update_is_not_paid_and_not_reported(market: Market, model: ModelSection, field: str) -> None:
    spec = make_spec(model, steps=5)
    value = {"previous": "0" * 64, "blob": spec.data.digest, "loss": 1}[field]

    def spoil(message: Any) -> Any:
        return message.model_copy(update={field: value}) if message.cursor == 1 else message

    party = market.party()
    _, records = run_with_faulty_worker(market, spec, party=party, client=tampering_client(market, party, spoil))

    assert paid_steps(records) == 1
    assert not market.cases(records[0].job)


def test_a_stage_that_sends_junk_is_dropped_and_not_the_one_that_cannot_read_it(
    market: Market, model: ModelSection
) -> None:
    spec = make_spec(model, steps=4, stages=2)

    def spoil(message: Any) -> Any:
        is_due = isinstance(message, TensorMessage) and message.cursor == 1
        return message.model_copy(update={"blob": spec.data.digest}) if is_due else message

    party = market.party()
    run_with_faulty_worker(market, spec, party=party, client=tampering_client(market, party, spoil))


@pytest.mark.parametrize(("stages", "slot", "verifiers"), [(1, 0, 3), pytest.param(3, 1, 1, marks=pytest.mark.soak)])
@pytest.mark.slow
def test_silence_drops_the_stage_that_has_its_inputs_and_costs_only_the_deposit(
    quick_market: Market, model: ModelSection, stages: int, slot: int, verifiers: int
) -> None:
    wake = threading.Event()
    spec = make_spec(model, steps=10, stages=stages, rounds=SHORT_TIMEOUTS)
    try:
        party, records = run_with_faulty_worker(
            quick_market, spec, slot=slot, verifiers=verifiers, trainer=hanging_trainer(3, wake)
        )
    finally:
        wake.set()

    assert paid_steps(records, slot) == 3
    deposit = quick_market.job(records[0].job).terms.deposit
    assert quick_market.chain.vault.get_account(party.account).free_stake == 5 * STAKE - deposit


def test_a_worker_far_below_the_minimum_speed_is_dropped(quick_market: Market, model: ModelSection) -> None:
    class Slow(StageTrainer):
        """No single step reaches the timeout."""

        def compute_gradient(self, config: TrainingConfig) -> torch.Tensor:
            time.sleep(8)
            return super().compute_gradient(config)

    party = quick_market.net.party(stake=STAKE)  # Without its deposit it cannot claim again.
    spec = make_spec(model, steps=20, rounds=SHORT_TIMEOUTS)
    _, records = run_with_faulty_worker(quick_market, spec, party=party, trainer=Slow)

    assert paid_steps(records) < 20


def test_a_worker_with_a_damaged_base_claims_no_slot(
    market: Market, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folder = write_model(tmp_path / "model", "qwen3")
    section = load_test_model(folder)
    path = next((store_folder() / section.digest).glob("*down_proj*.safetensors"))
    with path.open("r+b") as file:
        file.seek(-4, os.SEEK_END)
        file.write(bytes(4))
    spec = make_spec(section, steps=2)
    job_id = market.post(spec, [market.start_verifier().party])

    first = market.start_worker()
    market.wait_until(lambda: "damaged" in caplog.text)
    assert not market.job(job_id).claimed

    add_base_model(folder)
    first.stop()
    market.start_worker(first.party)
    assert_complete(market, spec, market.wait_for_end(job_id))
    assert len(market.messages(job_id, UpdateMessage)) == 2
