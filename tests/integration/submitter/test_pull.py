"""Results of jobs that the real programs have run."""

import csv
from dataclasses import replace
from pathlib import Path

import pytest
from torch import Tensor

from lab.demo.report import write_report
from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.node.process.evidence import judge_folder, pull_evidence
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.status import Status
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.submitter.following.incidents import describe_incidents
from sentinel_market.submitter.results.pull import pull_result
from sentinel_market.submitter.results.receipt import read_receipt
from sentinel_market.submitter.results.verify import verify_result
from sentinel_market.train.output.blobs import read_checkpoint_blobs
from sentinel_market.train.output.record import RunSources, read_record
from sentinel_market.train.output.verify import find_changes
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import ConfigError
from testbed.jobs_on_chain import accept_job, training_losses
from testbed.market import Market, make_spec
from tests.unit.train.output.test_folder import forge_record
from worker.trainer import StageTrainer

pytestmark = [pytest.mark.chain, pytest.mark.live]


class HalvingCheat(StageTrainer):
    """It halves the change of its weights from its second round on."""

    def compute_pseudo_gradient(self, weights: Tensor) -> Tensor:
        return super().compute_pseudo_gradient(weights) * (0.5 if self.cursor else 1)


def follow(market: Market, job_id: str) -> JobHistory:
    """Read a job while it runs, up to its last validation loss and its last settlement."""
    history = JobHistory(market.chain, market.client, job_id)

    def is_done() -> bool:
        history.refresh()
        is_evaluated = any(point.steps == history.job.terms.steps for point in history.validation)
        return is_evaluated and history.job.is_settled

    market.wait_until(is_done)
    return history


def test_a_job_is_pulled_verified_and_continued(market: Market, base: ModelSection, tmp_path: Path) -> None:
    spec, verifier, folder = make_spec(base), market.start_verifier(), tmp_path / "result"
    market.start_worker()
    history = follow(market, market.post(spec, verifier.party))
    assert list(training_losses(history)) == [1, 3, 5, 7, 9]
    assert describe_incidents(history) == []
    assert sorted(history.notes) == list(range(2, history.job.rounds + 1))

    run = pull_result(history, folder, source=RunSources(model=base.name))
    receipt = read_receipt(folder)
    assert run.steps == 10
    assert list(receipt.records) == market.records(history.job.id)
    assert (run.first_loss, run.last_loss) == (training_losses(history)[1], training_losses(history)[9])
    assert run.validation_loss == history.validation[-1].loss
    rows = list(csv.DictReader((folder / "loss.csv").read_text().splitlines()))
    assert [float(row["train/loss"]) for row in rows[1:]] == list(training_losses(history).values())
    assert all(float(row["train/grad_norm"]) > 0 for row in rows[1:])
    assert float(rows[-1]["eval/loss"]) == run.validation_loss
    assert [int(row["step"]) for row in rows] == [0, 2, 4, 6, 8, 10]
    assert spec.compute_class.id[:8] in (folder / "README.md").read_text()
    check = verify_result(folder, market.chain)
    assert check.problems == ()
    assert check.confirmed_by_chain

    pull_result(history, folder, source=run.source, optimizer=True)
    start, blobs = run.end, read_checkpoint_blobs(folder, spec, run.checkpoint)
    second = replace(spec, start=start, training=replace(spec.training, steps=2))
    pull_result(
        follow(market, market.post(second, verifier.party, blobs=blobs)),
        tmp_path / "second",
        source=run.source,
    )
    assert verify_result(tmp_path / "second", market.chain).problems == ()
    assert read_record(tmp_path / "second").end.steps == 12

    # A forger can make a receipt that agrees with itself, but not one that agrees with the chain.
    other_rate = replace(spec, training=replace(spec.training, learning_rate=0.002))
    other_account = (replace(receipt.signers[0], account=verifier.party.account),)
    other_record = (*receipt.records[:-1], replace(receipt.records[-1], last=False))
    for forged, word in (
        ({"spec": other_rate}, "settings"),
        ({"signers": other_account}, "workers"),
        ({"records": other_record}, "records"),
    ):
        forged_receipt = receipt.model_copy(update=forged).with_proofs(receipt.proofs)
        forged_receipt.write(folder)
        forge_record(folder, spec=forged_receipt.spec.train_spec)
        assert find_changes(folder) == []
        assert verify_result(folder, market.chain).problems == (f"the job on the chain has other {word}",)


def test_the_result_of_two_stages_with_two_replicas_names_each_workers_share(
    market: Market, base: ModelSection, localnet, tmp_path: Path
) -> None:
    spec = make_spec(base, steps=3, stages=2, replicas=2, rounds=RoundsSection(steps=1, keep_history=True))
    verifier = market.party()
    job_id = market.post(spec, verifier)
    accept_job(job_id, verifier)
    for slot in range(4):
        market.start_worker(slot=slot)

    def is_staffed() -> bool:
        client.put_status(job_id, Status(role="verifier", account=verifier.account, state="accepted"))
        return len(market.job(job_id).holders) == 4

    with market.connect(verifier) as client:
        market.wait_until(is_staffed)
    market.start_verifier(verifier)
    folder = tmp_path / "result"
    pull_result(follow(market, job_id), folder, source=RunSources(model=base.name), merge=True)
    assert sorted(read_receipt(folder).steps_by_account().values()) == [1, 1, 2, 2]
    assert (folder / "README.md").read_text().count("| 16.7 % |") == 2

    check = verify_result(folder, localnet.deploy().reader)
    assert check.problems == ()
    assert not check.confirmed_by_chain
    assert "does not have this job" in " ".join(check.sentences)


@pytest.mark.soak
def test_the_unaudited_steps_of_a_refuted_worker_are_named(market: Market, base: ModelSection, tmp_path: Path) -> None:
    verifier, cheat = market.start_verifier(), market.start_worker(trainer=HalvingCheat)
    market.start_verifier()
    # Each update is a pay period, unless the replays fall behind. After the drop, the next worker waits for a round.
    spec = make_spec(base, num_audits=5, rounds=RoundsSection(steps=2, seconds=15, keep_history=True))
    job_id = market.post(spec, verifier.party)
    market.wait_for_steps(job_id, 1)
    market.start_worker()
    history = follow(market, job_id)

    def is_ruled() -> bool:
        history.refresh()
        return [case.outcome for case in history.cases] == ["slashed"]

    market.wait_until(is_ruled)
    (unaudited,) = history.unaudited
    assert unaudited.account == cheat.party.account
    assert (0, 2) in unaudited.steps
    (_, clean_steps), *_ = unaudited.steps
    assert history.records[unaudited.record - 1].total_steps == clean_steps
    assert list(training_losses(history)) == [1, 3, 5, 7, 9]
    notes = "\n".join(describe_incidents(history))
    advice = f"pull 1 FOLDER --record {unaudited.record}"
    for words in ("The verifier refused", "was slashed by", advice):
        assert words in notes

    source = RunSources(model=base.name)
    assert unaudited.describe(1, history.spec) in pull_result(history, tmp_path / "last", source=source).warnings
    assert "**Warning.** " + unaudited.describe(1, history.spec) in (tmp_path / "last" / "README.md").read_text()
    assert unaudited.describe(1, history.spec) in verify_result(tmp_path / "last", market.chain).sentences
    pull_result(history, tmp_path / "clean", source=source, record=unaudited.record)
    assert read_receipt(tmp_path / "clean").unaudited == ()
    assert read_record(tmp_path / "clean").steps == clean_steps
    assert verify_result(tmp_path / "clean", market.chain).confirmed_by_chain
    with pytest.raises(ConfigError, match="record 99; name one from 2 to"):
        pull_result(history, tmp_path / "none", source=source, record=99)

    write_report(history, tmp_path / "report.html")
    page = (tmp_path / "report.html").read_text()
    for words in ("slashed and banned", "upheld", advice, show_amount(history.books.released)):
        assert words in page


@pytest.mark.soak
@pytest.mark.usefixtures("full_first_round", "reports_glitches")
def test_the_case_of_a_cheat_is_replayed_and_its_result_needs_no_history(
    market: Market, base: ModelSection, tmp_path: Path
) -> None:
    rounds = RoundsSection(steps=2, checkpoint_steps=6)
    verifier, _ = market.start_verifier(), market.start_worker()
    market.start_worker(trainer=HalvingCheat)
    spec = make_spec(base, steps=12, replicas=2, local_steps=2, audit="all", rounds=rounds)
    history = follow(market, market.post(spec, verifier.party))
    assert list(training_losses(history)) == [3, 5, 7, 9, 11]
    assert describe_incidents(history)[1].startswith(
        ("Update 5: The verifier refused", "Update 6: The verifier refused")
    )

    (case,) = market.wait_until(lambda: market.cases(history.job.id))
    pull_evidence(market.chain, verifier.participant.coordinator, case.report, tmp_path / "evidence")
    assert judge_folder(tmp_path / "evidence", Devices("cpu")).outcome == "upheld"
    pull_result(history, tmp_path / "result", source=RunSources(model=base.name))
    assert verify_result(tmp_path / "result", market.chain).confirmed_by_chain
