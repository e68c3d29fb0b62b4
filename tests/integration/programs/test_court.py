"""Countersigned slashes, false reports, attempts to jam the judges, and the removal of a verifier."""

from __future__ import annotations

import threading
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from click.testing import CliRunner

from sentinel_market.cli.main import cli
from sentinel_market.network.keys import Keystore
from sentinel_market.node.evidence import judge_folder, pull_evidence
from sentinel_market.protocol.market import LeaseId, Report
from sentinel_market.protocol.messages import EvidenceIndex, Signed, StepEvidence, UpdateMessage, sign_message
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.train.compute.device import Devices
from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.engine.inputs import training_config
from sentinel_market.utils.errors import ConfigError, FatalError, StoppedError
from sentinel_market.utils.settings import Settings
from sentinel_market.verification.claims import StepClaim, digest_claim, digest_update
from sentinel_market.verification.evidence import encode_evidence
from sentinel_market.verification.evidence_folder import FALSE_STEP_FILE, read_case_file
from tests.integration.programs.checks import assert_slashed, build_stages, compute_first_claims
from tests.integration.programs.misbehavior import hanging_trainer, lying_trainer, post_report
from tests.support.command_line import PASSWORD, CommandLine
from tests.support.market import STAKE, Market, make_spec
from tests.support.models import cpu_class

pytestmark = pytest.mark.chain

WORKER = LeaseId(0, 1)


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
        self.claims = compute_first_claims(spec)
        self._digest = partial(digest_claim, stage, config=training_config(spec), class_id=spec.compute_class.id)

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

    def upload(self, blob: bytes) -> str:
        with self.market.connect(self.verifier) as client:
            return client.put_blob(self.job_id, blob)


def test_a_report_is_upheld_only_if_a_qualified_worker_has_signed_a_step_that_two_replays_refute(
    market: Market, model: ModelSection, tmp_path: Path
) -> None:
    job, folder = FinishedJob(market, model), tmp_path / "evidence"
    first, second = (job.first, job.claims[0]), (job.signed, job.claims[1])
    false_first, false_second = job.falsify(0, job.worker.key), job.falsify(1, job.worker.key)
    first_result, second_result = (digest_update(claim.update) for claim in job.claims)
    attempts = [
        (first, false_second, second_result, "upheld", "200 % off"),
        (first, false_second, first_result, "undecided", "neither"),
        (false_first, false_second, second_result, "undecided", "qualifying step differs"),
        (second, false_first, first_result, "refused", "does not come before"),
        (first, job.falsify(1, job.worker.key, compute_class="ab" * 32), second_result, "refused", "abababab"),
        (first, job.falsify(1, job.verifier.key), second_result, "refused", "has not signed"),
        (first, (job.signed, false_second[1]), second_result, "refused", "does not match"),
        (first, (job.signed, b'"' * (1 << 20)), second_result, "refused", "too long a header"),
        (first, second, first_result, "refused", "equals the replay"),
    ]

    for qualifying, reported, result, outcome, reason in attempts:
        steps = {"qualifying_step": job.upload_step(*qualifying), "false_step": job.upload_step(*reported)}
        index = job.upload(EvidenceIndex(**steps, result=result).to_bytes())
        report = Report(
            job=job.job_id,
            accused=WORKER,
            key=job.worker.key.address,
            reporter=job.verifier.account,
            violation=reported[0].digest,
            evidence=index,
        )
        pull_evidence(market.chain, market.client, report, folder)
        ruling = judge_folder(folder, Devices())
        assert (ruling.outcome, reason in ruling.reason) == (outcome, True), ruling

    assert CliRunner().invoke(cli, ["case", "replay", str(folder)]).exit_code == 6
    other_class = CliRunner(env={"ONEDNN_MAX_CPU_ISA": "AVX2"}).invoke(cli, ["case", "replay", str(folder)])
    assert (other_class.exit_code, cpu_class().id[:8] in other_class.output) == (2, True)
    (folder / FALSE_STEP_FILE).write_bytes(b"damaged")
    with pytest.raises(ConfigError, match="pull the evidence again"):
        judge_folder(folder, Devices())


@pytest.mark.slow
def test_junk_missing_evidence_and_endless_replays_do_not_jam_the_judge(
    market: Market, model: ModelSection, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """One verifier floods the only judge with cases. Another verifier's report still leads to a slash."""
    job = FinishedJob(market, model)
    jammer = market.programs[0]
    jammer.stop()
    report = partial(post_report, market, job.job_id, job.verifier, violation=job.signed.digest)
    step = StepEvidence(message=job.signed.envelope, tensors="0" * 64)
    index = EvidenceIndex(qualifying_step=step, false_step=step, result="0" * 64)
    missing, junk = report(evidence=job.upload(index.to_bytes())), report(evidence=job.upload(b'"' * 10_000))
    endless = {report(evidence=job.upload(bytes([number]))) for number in range(4)}
    is_jammed = threading.Event()

    def judge_slowly(folder: Path, *args: Any, stopping: threading.Event, **options: Any) -> Any:
        if read_case_file(folder).case in endless:
            is_jammed.set()
            stopping.wait()
            raise StoppedError("it was stopped")
        return judge_folder(folder, *args, stopping=stopping, **options)

    monkeypatch.setattr("verifier.judging.judge_folder", judge_slowly)
    monkeypatch.setattr("verifier.judging._MAX_TURN_SHARE", 1 / 2400)  # The jammer's turn to judge is a second.
    market.start_verifier()
    market.wait_until(is_jammed.is_set)
    cheated = market.post(make_spec(model, steps=2, audit="all"), [market.start_verifier().party])
    cheat = market.start_worker(trainer=lying_trainer("gradient", torch.neg, steps=range(1, 2))).party

    market.wait_until(lambda: market.chain.vault.get_account(cheat.account).banned)
    outcomes = {case.id: case.outcome for case in market.cases(job.job_id)}
    assert outcomes == {missing: "open", junk: "refused"} | dict.fromkeys(endless, "open")
    assert market.chain.vault.get_account(job.worker.account).free_stake == 5 * STAKE

    # The commands show all that to an admitted verifier.
    settings = Settings(home=tmp_path / "home", network_file=tmp_path / "network.json")
    replace(market.net.network, coordinator=market.coordinator.url).save(settings.network_file)
    market.net.chain.admit(market.net.network, Keystore(settings.keys_dir).create("vera", PASSWORD, light=True).account)
    sentinel = CommandLine(settings.home)
    monkeypatch.setenv("SENTINEL_NETWORK", str(settings.network_file))
    (slashed,) = market.cases(cheated)
    assert {case["id"]: case["outcome"] for case in sentinel.json("case", "list", "vera")} == outcomes | {
        slashed.id: "slashed"
    }
    assert junk[:8] in sentinel("network", "reports", "--key", "vera").output
    assert cheat.account in sentinel("case", "show", "vera", 2, slashed.id[:8]).output
    sentinel("case", "show", "vera", 2, junk, code=2)
    sentinel("case", "pull", "vera", 2, slashed.id, tmp_path / "evidence")
    sentinel("case", "replay", tmp_path / "evidence")


def test_a_cheat_that_has_left_and_unbonded_all_its_stake_is_still_slashed(market: Market, model: ModelSection) -> None:
    """No second verifier exists until the cheat has gone."""
    job_id = market.post(make_spec(model, steps=2, audit="all"), [market.start_verifier().party])
    cheat = market.start_worker(trainer=lying_trainer("gradient", torch.neg, steps=range(1, 2)))
    market.wait_until(lambda: market.cases(job_id) and not market.job(job_id).holders)
    cheat.stop()
    market.wait_until(lambda: any(record.dropped for record in market.records(job_id)))
    vault, account = cheat.party.cold_chain.vault, cheat.party.account
    vault.unbond(account, vault.get_account(account).stake)
    market.net.advance_time(market.chain.deployment.slashable_period // 2)

    market.start_verifier()

    assert_slashed(market, job_id, cheat.party)
    assert vault.get_account(account).stake == 0


@pytest.mark.usefixtures("frequent_maintenance")
def test_when_the_only_verifier_is_removed_the_job_ends_and_budget_and_deposit_return(
    market: Market, model: ModelSection
) -> None:
    wake, submitter = threading.Event(), market.submitter
    verifier, worker = market.start_verifier(), market.start_worker(trainer=hanging_trainer(2, wake))
    wallet = market.chain.token.balance_of(submitter.account)
    job_id = market.post(make_spec(model), [verifier.party])
    market.wait_for_steps(job_id, 2)

    market.net.remove(verifier.party)
    wake.set()

    verifier.thread.join(200)
    assert isinstance(verifier.error, FatalError)
    market.programs.remove(verifier)
    job = market.job(job_id)
    assert (job.has_ended, job.lacks_verifiers, job.recorded_steps) == (True, True, 2)
    assert market.chain.vault.get_account(worker.party.account).free_stake == 5 * STAKE
    submitter.chain.market.refund_job(job_id)
    submitter.chain.vault.withdraw(submitter.account)
    assert market.chain.token.balance_of(submitter.account) == wallet - job.paid - job.paid * 2 // 100
    market.wait_until(lambda: not (worker.participant.directory / job_id).exists())
