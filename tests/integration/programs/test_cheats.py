"""Workers and verifiers that lie. No false update is paid, only a cheat is slashed, and the job goes on."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from click.testing import CliRunner

from sentinel_market.cli.case import read_cases
from sentinel_market.cli.main import cli
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.network.keys import Keystore
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import (
    AuditMessage,
    RoundMessage,
    RulingMessage,
    collect_drops,
    sign_message,
)
from sentinel_market.protocol.settlement import StepTotals
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.submitter.results.download import download_checkpoint
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.settings import Settings
from sentinel_market.verification.evidence_folder import FALSE_STEP_FILE
from testbed.market import STAKE, Market, make_spec, open_policy
from testbed.models import cpu_class, load_test_model, write_model
from tests.integration.programs.checks import assert_complete, assert_slashed, dropped_accounts, paid_steps
from tests.integration.programs.misbehavior import (
    frame_worker,
    lying_trainer,
    run_with_faulty_worker,
)
from tests.support.command_line import PASSWORD, CommandLine
from verifier.audits.background import replay_local_steps
from verifier.service import serve
from worker.trainer import StageTrainer

pytestmark = pytest.mark.chain


def open_command_line(market: Market, home: Path, monkeypatch: pytest.MonkeyPatch) -> CommandLine:
    """Return the commands of an admitted verifier whose key is named vera."""
    settings = Settings(home=home, network_file=market.directory / "network.json")
    replace(market.net.network, coordinator=market.coordinator.url).save(settings.network_file)
    market.net.chain.admit(market.net.network, Keystore(settings.keys_dir).create("vera", PASSWORD, light=True).account)
    monkeypatch.setenv("SENTINEL_NETWORK", str(settings.network_file))
    return CommandLine(home)


@pytest.mark.quick
@pytest.mark.live
@pytest.mark.usefixtures("reports_glitches")
def test_a_cheat_is_reported_slashed_and_replaced_and_anybody_can_replay_the_case(
    market: Market, model: ModelSection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trainer = lying_trainer("gradient", torch.neg, steps=range(2, 3))
    market.start_verifier()  # The judge.
    cheat, records = run_with_faulty_worker(market, make_spec(model, audit="all"), trainer=trainer)

    job_id, folder = records[0].job, tmp_path / "evidence"
    assert_slashed(market, job_id, cheat)
    assert paid_steps(records) == 2  # The false update of the second round is not recorded.
    (case,) = market.cases(job_id)
    assert case.slash.worker == cheat.account
    assert len(case.slash.countersigners) == 1

    history = JobHistory(market.chain, market.client, job_id)
    history.refresh()
    number = next(number for number, record in enumerate(records, 1) if record.dropped)
    *_, manifest = download_checkpoint(history, number)  # It was never uploaded, and is rebuilt from the updates.
    assert digest_blob(manifest) == records[number - 1].checkpoint

    sentinel = open_command_line(market, tmp_path / "home", monkeypatch)
    assert [(shown["id"], shown["outcome"]) for shown in sentinel.json("case", "list", "vera")] == [
        (case.id, "slashed")
    ]
    assert cheat.account in sentinel("case", "list", "vera").output
    assert case.id not in sentinel("network", "reports", "--key", "vera").output
    lazy = market.net.verifier()
    signature = lazy.key.sign(bytes.fromhex(case.id)).hex()
    blind = RulingMessage(
        job=job_id, case=case.id, verifier=lazy.account, outcome="upheld", reason="", signature=signature
    )
    with market.connect(lazy) as client:
        client.post_message(job_id, sign_message(lazy.key, blind).envelope)
    assert f"{lazy.account} signed blind" in sentinel("network", "reports", "--key", "vera").output
    sentinel("case", "pull", "vera", 1, "ab" * 32, folder, code=2)
    sentinel("case", "pull", "vera", 1, case.id, folder)
    sentinel("case", "replay", folder)
    other_class = CliRunner(env={"ONEDNN_MAX_CPU_ISA": "AVX2"}).invoke(cli, ["case", "replay", str(folder)])
    assert other_class.exit_code == 2
    assert cpu_class().id[:8] in other_class.output
    (folder / FALSE_STEP_FILE).write_bytes(b"damaged")
    assert "pull the evidence again" in sentinel("case", "replay", folder, code=2).output


@pytest.mark.soak
@pytest.mark.live
def test_a_verifier_that_frames_an_honest_worker_is_refused_by_the_judges(
    market: Market, model: ModelSection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    liar, spec = market.start_verifier().party, make_spec(model, steps=4)
    for _ in range(2):
        market.start_verifier()
    job_id = market.post(spec, liar)
    worker = market.start_worker().party
    market.wait_for_steps(job_id, 2)
    case_id = frame_worker(market, spec, job_id, liar)

    records = market.wait_for_end(job_id)
    market.wait_until(lambda: len(market.cases(job_id)[0].rulings) == 2)

    assert_complete(market, spec, records)
    assert not dropped_accounts(market, records)
    assert market.chain.vault.get_account(worker.account).stake == 5 * STAKE
    assert not market.chain.vault.get_account(worker.account).banned
    (shown,) = read_cases(market.chain, market.connect(market.net.owner), market.chain.market.get_job(job_id))
    assert shown.id == case_id
    assert shown.outcome == "refused"
    assert shown.report.reporter == liar.account
    assert all(ruling.proof is not None for ruling in shown.rulings)  # Both have replayed the update.

    sentinel = open_command_line(market, tmp_path / "home", monkeypatch)
    assert case_id[:8] in sentinel("network", "reports", "--key", "vera").output
    sentinel("case", "pull", "vera", 1, case_id, tmp_path / "evidence")
    sentinel("case", "replay", tmp_path / "evidence", code=6)


@pytest.mark.soak
def test_a_cheat_that_returns_after_its_first_false_update_is_slashed_for_the_second(
    market: Market, model: ModelSection
) -> None:
    spec = make_spec(model, audit="all", rounds=RoundsSection(steps=2, seconds=10))
    job_id = market.post(spec, market.start_verifier().party)
    market.start_verifier()  # The judge.
    trainer = lying_trainer("gradient", lambda gradient: gradient * 1.01, steps=range(1, 100))
    first = market.start_worker(trainer=trainer)
    market.wait_until(lambda: dropped_accounts(market, market.records(job_id)))
    first.stop()
    assert not market.cases(job_id)

    cheat = market.start_worker(first.party, trainer=trainer).party
    market.wait_until(lambda: market.chain.vault.get_account(cheat.account).banned)
    market.start_worker()

    records = market.wait_for_end(job_id)
    assert_complete(market, spec, records)
    assert [case.report.accused for case in market.cases(job_id)] == [LeaseId(0, 2)]
    assert market.chain.market.get_position(job_id, cheat.account).steps == StepTotals(released=paid_steps(records))


@pytest.mark.soak
@pytest.mark.usefixtures("reports_glitches")
def test_a_cheat_on_a_mixture_of_experts_is_slashed(market: Market, tmp_path: Path) -> None:
    base = write_model(tmp_path, "qwen3-moe", dtype=torch.bfloat16)
    model = load_test_model(base, target_modules=("experts", "q_proj"), trainable_tokens=(32,))
    trainer = lying_trainer("gradient", lambda gradient: gradient * 1.01, steps=range(2, 3))
    market.start_verifier()  # The judge.
    cheat, records = run_with_faulty_worker(market, make_spec(model, audit="all"), trainer=trainer)

    assert_slashed(market, records[0].job, cheat)
    assert paid_steps(records) == 2


@pytest.mark.soak
def test_a_gradient_that_overflows_in_the_stage_before_does_not_frame_it(market: Market, model: ModelSection) -> None:
    """The false gradient is the largest that can be coded, so the middle stage cannot code its own."""
    trainer = lying_trainer("input_gradient", lambda tensor: torch.full_like(tensor, 2.0**50), steps=range(1, 100))
    settings = {"batch_size": 8, "microbatch_size": 1, "activation_bits": 8, "rounds": RoundsSection(steps=1)}
    _, records = run_with_faulty_worker(
        market, make_spec(model, stages=3, steps=2, **settings), slot=2, trainer=trainer
    )

    rounds = [signed.message for signed in market.messages(records[0].job, RoundMessage)]
    assert "differs from the verifier's own" in collect_drops(rounds)[LeaseId(2, 1)].describe()


@pytest.mark.live
@pytest.mark.usefixtures("full_first_round")
def test_a_verifier_that_stops_with_held_pay_settles_it_after_the_refund(
    market: Market, model: ModelSection, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Liar(StageTrainer):
        def compute_pseudo_gradient(self, weights: torch.Tensor) -> torch.Tensor:
            return super().compute_pseudo_gradient(weights) * (0.5 if self.cursor == 2 else 1.0)

    def never_finish(*_: Any, cancelled: Any, **__: Any) -> None:
        cancelled.wait()

    def replaces_kept(*_: Any, **__: Any) -> bool:
        return True  # Each period keeps its newest update, and the cheat's newest update is false.

    spec = make_spec(model, steps=8, replicas=2, local_steps=2, eval_sequences=0, num_audits=0)
    monkeypatch.setattr("sentinel_market.verification.periods.replaces_kept", replaces_kept)
    monkeypatch.setattr("verifier.audits.auditor.replay_local_steps", never_finish)
    verifier = market.start_verifier()
    job_id = market.post(spec, verifier.party)
    cheat = market.start_worker(slot=0, trainer=Liar).party
    honest = market.start_worker(slot=1).party
    market.wait_for_end(job_id)
    verifier.stop()
    market.submitter.chain.market.refund_job(job_id)
    assert market.job(job_id).payroll.steps == StepTotals(held=8)

    monkeypatch.setattr("verifier.audits.auditor.replay_local_steps", replay_local_steps)
    market.start(verifier.party, lambda participant: serve(participant, open_policy()))
    market.start_verifier()  # The judge.

    market.wait_until(lambda: market.chain.vault.get_account(cheat.account).banned)
    market.wait_until(lambda: not (verifier.participant.directory / job_id).exists())
    assert sum(bool(proof.message.signature) for proof in market.messages(job_id, AuditMessage)) == 1
    assert market.chain.market.get_position(job_id, honest.account).steps == StepTotals(released=4)
    assert market.chain.market.get_position(job_id, cheat.account).steps == StepTotals(returned=4)
