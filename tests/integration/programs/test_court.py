"""False reports against an honest worker, and reports that nobody can decide."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from sentinel_market.arbitration.evidence_folder import FALSE_STEP_FILE, pull_evidence
from sentinel_market.arbitration.judge import judge_folder
from sentinel_market.cli.main import cli
from sentinel_market.config.device import Devices
from sentinel_market.config.job import ModelSection
from sentinel_market.protocol.market import CaseStatus, GenerationId, Report
from sentinel_market.protocol.messages import EvidenceIndex, Signed, StepEvidence, UpdateMessage, sign_message
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.training.checkpoint import Checkpoint
from sentinel_market.training.job import job_batch, training_config
from sentinel_market.training.step import train_step
from sentinel_market.utils.errors import ConfigError
from sentinel_market.verification.claims import StepClaim, digest_claim, digest_update
from sentinel_market.verification.evidence import encode_evidence
from tests.integration.programs.checks import build_stages
from tests.support.localnet import Party
from tests.support.market import STAKE, Market, make_spec
from tests.support.models import chats, cpu_class

pytestmark = pytest.mark.chain

WORKER = GenerationId(0, 1)


class FinishedJob:
    """An honest worker has done a job of two steps and gone home. Their messages and claims are at hand."""

    def __init__(self, market: Market, model: ModelSection) -> None:
        self.market = market
        spec = make_spec(model, steps=2)
        verifier, worker = market.start_verifier(), market.start_worker()
        self.verifier = verifier.party
        self.job_id = market.post(spec, [self.verifier])
        market.wait_for_end(self.job_id)
        worker.stop()
        self.worker = worker.party
        self.first, self.signed = market.messages(self.job_id, UpdateMessage)

        (stage,) = build_stages(spec)
        config, state = training_config(spec), Checkpoint.initial(stage, 0)
        self.claims = []
        for cursor in range(2):
            batch, weights = job_batch(spec, chats(), 0, cursor), state.weights
            state, update = train_step(stage, state, batch, config=config, position=cursor)
            self.claims.append(StepClaim(weights, batch, update))
        self._digest = partial(digest_claim, stage, config=config, class_id=spec.compute_class.id)

    def falsify(self, cursor: int, key: SigningKey, **digests: str) -> tuple[Signed[UpdateMessage], StepClaim]:
        """Return a step with the negative gradient, as this key signs it."""
        claim = self.claims[cursor]
        gradient = replace(claim.update.gradient, codes=-claim.update.gradient.codes)
        claim = replace(claim, update=replace(claim.update, gradient=gradient))
        message = (self.first, self.signed)[cursor].message
        return sign_message(key, message.model_copy(update={"claim": replace(self._digest(claim), **digests)})), claim

    def upload_step(self, signed: Signed[UpdateMessage], claim: StepClaim | bytes) -> StepEvidence:
        tensors = claim if isinstance(claim, bytes) else encode_evidence(claim)
        return StepEvidence(message=signed.envelope, tensors=self.upload(tensors))

    def report(self, reporter: Party, *, violation: str, evidence: str) -> str:
        report = Report(
            job=self.job_id, accused=WORKER, reporter=reporter.account, violation=violation, evidence=evidence
        )
        return reporter.chain.court.report_violation(report)

    def upload(self, blob: bytes) -> str:
        return self.market.client.put_blob(self.job_id, blob)


def test_a_report_is_upheld_only_if_a_qualified_worker_has_signed_a_step_that_two_replays_refute(
    market: Market, model: ModelSection, tmp_path: Path
) -> None:
    job, folder = FinishedJob(market, model), tmp_path / "evidence"
    case = market.chain.court.get_case(job.report(job.verifier, violation=job.signed.digest, evidence="0" * 64))
    first, second = (job.first, job.claims[0]), (job.signed, job.claims[1])
    false_first, false_second = job.falsify(0, job.worker.key), job.falsify(1, job.worker.key)
    first_result, second_result = (digest_update(claim.update) for claim in job.claims)
    attempts = [
        (first, false_second, second_result, "upheld", "200 % off"),
        (first, false_second, first_result, "undecided", "neither"),
        (false_first, false_second, second_result, "undecided", "qualifying step differs"),
        (second, false_first, first_result, "dismissed", "does not come before"),
        (first, job.falsify(1, job.worker.key, compute_class="ab" * 32), second_result, "dismissed", "abababab"),
        (first, job.falsify(1, job.verifier.key), second_result, "dismissed", "has not signed"),
        (first, (job.signed, false_second[1]), second_result, "dismissed", "does not match"),
        (first, (job.signed, b'"' * (1 << 20)), second_result, "dismissed", "too long a header"),
        (first, second, first_result, "dismissed", "equals the replay"),
    ]

    for qualifying, reported, result, outcome, reason in attempts:
        steps = {"qualifying_step": job.upload_step(*qualifying), "false_step": job.upload_step(*reported)}
        index = job.upload(EvidenceIndex(**steps, result=result).to_bytes())
        report = replace(case.report, violation=reported[0].digest, evidence=index)
        pull_evidence(market.chain, market.client, replace(case, report=report), folder)
        ruling = judge_folder(folder, Devices())
        assert (ruling.outcome, reason in ruling.reason) == (outcome, True), ruling

    assert CliRunner().invoke(cli, ["case", "replay", str(folder)]).exit_code == 6
    other_class = CliRunner(env={"ONEDNN_MAX_CPU_ISA": "AVX2"}).invoke(cli, ["case", "replay", str(folder)])
    assert (other_class.exit_code, cpu_class().id[:8] in other_class.output) == (2, True)
    (folder / FALSE_STEP_FILE).write_bytes(b"damaged")
    with pytest.raises(ConfigError, match="pull the evidence again"):
        judge_folder(folder, Devices())


def test_junk_costs_the_bond_and_missing_evidence_costs_nothing_and_blocks_nothing(
    market: Market, model: ModelSection
) -> None:
    job = FinishedJob(market, model)
    court, vault, deployment = market.chain.court, market.chain.vault, market.chain.deployment
    submitter = market.submitter
    submitter.cold_chain.vault.deposit(deployment.bond)
    missing = job.report(submitter, violation=job.signed.digest, evidence="0" * 64)
    junk = job.report(job.verifier, violation=job.signed.digest, evidence=job.upload(b'"' * 10_000))
    market.start_arbitrators()

    market.wait_until(lambda: court.get_case(junk).status is CaseStatus.DISMISSED)
    assert court.get_case(missing).status is CaseStatus.OPEN
    assert vault.get_account(job.verifier.account).free_stake == 5 * STAKE - deployment.bond

    market.net.advance_time(deployment.slashable_period + deployment.ruling_period)
    market.wait_until(lambda: court.get_case(missing).status is CaseStatus.EXPIRED)
    market.start_worker(job.worker)
    market.wait_until(lambda: vault.get_account(job.worker.account).free_stake == 5 * STAKE)
    assert vault.get_account(submitter.account).free_stake == deployment.bond
