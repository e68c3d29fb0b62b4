"""Machines that differ without any fraud, and accusers who try to use that. Nobody is slashed."""

from __future__ import annotations

import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from sentinel_market.node import rank
from sentinel_market.node.evidence import judge_folder, pull_evidence
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import FindingMessage
from sentinel_market.train.compute.device import Devices
from sentinel_market.train.config.spec import ComputeClass, ModelSection
from tests.integration.programs.checks import assert_complete, dropped_accounts, paid_steps
from tests.integration.programs.misbehavior import (
    hanging_trainer,
    lying_trainer,
    run_with_faulty_worker,
    tampering_client,
)
from tests.support import hostile_code
from tests.support.market import STAKE, Market, make_spec
from tests.support.models import cpu_class

pytestmark = pytest.mark.chain

FIRST = LeaseId(0, 1)


def next_float(tensor: torch.Tensor) -> torch.Tensor:
    return torch.nextafter(tensor, 2 * tensor)


@pytest.mark.parametrize(("stages", "kind"), [pytest.param(1, "gradient", marks=pytest.mark.soak), (2, "activation")])
def test_a_machine_that_differs_from_the_start_is_dropped_in_its_first_step(
    market: Market, model: ModelSection, caplog: pytest.LogCaptureFixture, stages: int, kind: str
) -> None:
    spec = make_spec(model, steps=5, stages=stages)
    _, records = run_with_faulty_worker(market, spec, trainer=lying_trainer(kind, next_float))

    (finding,) = (signed.message for signed in market.messages(records[0].job, FindingMessage))
    assert (finding.cause, finding.cursor, finding.evidence) == ("first step", 0, None)
    assert (paid_steps(records), market.cases(records[0].job)) == (0, [])
    advised = {record.name for record in caplog.records if "sentinel doctor --device" in record.message}
    assert advised == {"worker.service", "verifier.loop"}


def test_a_step_that_is_signed_in_another_class_is_a_drop_and_no_violation(market: Market, model: ModelSection) -> None:
    """From its third step on, the worker has other bits and says so, as after an upgrade."""

    def upgrade(message: Any) -> Any:
        claim = replace(message.claim, compute_class="ab" * 32)
        return message.model_copy(update={"claim": claim}) if message.cursor >= 2 else message

    party, trainer = market.party(), lying_trainer("gradient", next_float, steps=range(2, 5))
    client = tampering_client(market, party, upgrade)
    spec = make_spec(model, steps=5, audit="all")
    _, records = run_with_faulty_worker(market, spec, party=party, client=client, trainer=trainer)

    (finding,) = market.messages(records[0].job, FindingMessage)
    assert "abababab" in finding.message.reason
    assert (paid_steps(records), market.cases(records[0].job)) == (2, [])


def test_a_worker_that_restarts_in_another_class_leaves_its_slot(
    market: Market, model: ModelSection, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    wake = threading.Event()
    spec = make_spec(model, steps=5, audit="all")
    job_id = market.post(spec, [market.start_verifier().party])
    crashed = market.start_worker(trainer=hanging_trainer(2, wake))
    try:
        market.wait_for_steps(job_id, 2)
        with monkeypatch.context() as patch:
            patch.setenv("ONEDNN_MAX_CPU_ISA", "AVX2")
            restarted = market.start_worker(crashed.party)
            market.wait_until(lambda: not market.job(job_id).holders)
            restarted.stop()
    finally:
        crashed.participant.stopping.set()
        wake.set()
    market.start_worker()
    records = market.wait_for_end(job_id)

    assert f"it needs the compute class {cpu_class()}" in caplog.text
    assert_complete(market, spec, records)
    assert dropped_accounts(market, records) <= {crashed.party.account}  # It cannot finish its round.
    assert not market.cases(job_id)


def test_a_step_that_is_not_deterministic_ends_the_job_and_blames_nobody(
    market: Market, model: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rank, "run_microbatches", hostile_code.run_microbatches)
    spec = replace(make_spec(model, audit="all"), seed=hostile_code.RANDOM_SEED)
    job_id = market.post(spec, [market.start_verifier().party])
    worker = market.start_worker().party

    records = market.wait_for_end(job_id)

    assert (records[-1].cursors, dropped_accounts(market, records), market.cases(job_id)) == ((1,), set(), [])
    assert market.chain.vault.get_account(worker.account).stake == 5 * STAKE


def test_a_stage_that_got_a_false_input_is_not_blamed_even_if_it_differs_too(
    market: Market, model: ModelSection
) -> None:
    """The second stage's bits differ on the crafted input only."""
    spec = make_spec(model, steps=5, stages=2, audit="all")
    job_id = market.post(spec, [market.start_verifier().party])
    market.start_worker(slot=0, trainer=lying_trainer("activation", next_float, steps=range(1, 2)))
    market.start_worker(slot=1, trainer=lying_trainer("gradient", next_float, steps=range(1, 2)))

    (case,) = market.wait_until(lambda: market.cases(job_id))
    assert {signed.message.accused for signed in market.messages(job_id, FindingMessage)} == {FIRST}
    assert case.report.accused == FIRST


def test_in_a_gpu_class_a_cheat_is_only_dropped_until_the_network_slashes_there(
    market: Market,
    model: ModelSection,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    gpu_class = replace(cpu_class(), kind="cuda")
    assert not market.net.network.slashes_in(gpu_class)
    assert market.net.network.slashes_in(replace(gpu_class, kind="portable"))  # The token is the test token.
    # This machine has no GPU, so its class is treated as one.
    monkeypatch.setattr(ComputeClass, "is_slashable", lambda self, named_ids, test_token: self.id in named_ids)
    spec, trainer = make_spec(model, steps=3, audit="all"), lying_trainer("gradient", torch.neg, steps=range(1, 2))
    _, records = run_with_faulty_worker(market, spec, trainer=trainer)
    assert not market.cases(records[0].job)
    for program in market.programs:
        program.stop()

    # A verifier that reports all the same does not move another one whose network does not slash there.
    market.start_verifier(market.programs[0].party)
    market.net.network = replace(market.net.network, slashing_classes=(cpu_class().id,))
    _, records = run_with_faulty_worker(market, spec, trainer=trainer)
    market.wait_until(lambda: any(case.rulings for case in market.cases(records[0].job)))
    (case,) = market.cases(records[0].job)
    pull_evidence(market.chain, market.client, case.report, tmp_path / "evidence")
    assert (case.outcome, judge_folder(tmp_path / "evidence", Devices()).outcome) == ("undecided", "upheld")
