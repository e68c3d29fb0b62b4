"""What a submitter gets from a job whose pay is held. The chain is real, and the settlements are scripted."""

import json
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.engine.config.manifest import with_manifest
from sentinel_market.engine.models.layout import get_parameter_specs
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.protocol.messages import Message, RoundMessage, UpdateMessage, ValidationLossMessage, sign_message
from sentinel_market.protocol.rounds import plan_round
from sentinel_market.protocol.settlement import Outcome
from sentinel_market.protocol.signing import derive_key
from sentinel_market.protocol.status import State, Status
from sentinel_market.protocol.successor import derive_successor
from sentinel_market.submitter import Client, JobHandle, JobProgress, NoSuccessError, Options, Quote
from sentinel_market.submitter.results.receipt import read_receipt
from sentinel_market.submitter.results.verify import verify_result
from sentinel_market.submitter.tune import train_on_network
from sentinel_market.train.output.record import read_record
from sentinel_market.train.terminal import Terminal
from sentinel_market.verification.proofs import make_proof
from testbed.jobs_on_chain import accept_job, make_report, release_all, settle, slash
from tests.integration.submitter.test_client import FUNDS, TUNE, Submitter, sentinel
from tests.integration.submitter.test_client import sam as sam  # noqa: PLC0414
from tests.integration.submitter.test_history import CLAIM, make_lone_record
from tests.integration.submitter.test_pools import OPEN, fill, words
from tests.unit.train.output.test_folder import forge_record

pytestmark = pytest.mark.chain
FOLDER = Path("model")
AUDIT_KEY = derive_key(b"secret", "test")
PASSED, FAILED, _, DAMAGED = Outcome
JOB: dict[str, Any] = {"steps": 4, "replicas": 2, "local_steps": 1, "keep_history": True, "audit": "sample"}
FALSE_UPDATE = "1 update failed its replay"


class EndedJob:
    """A job whose steps are all recorded and held. Step N is in record N + 2.

    Args:
        losses: The validation losses after 0, 1, 2 and more steps. With fewer than five, the job ends early.
        left_out: The steps that the loss check has left out.
        proven: The steps whose replay the verifier proves.
        lost_flags: The count in the message of the last round.
    """

    def __init__(
        self,
        sam: Submitter,
        handle: JobHandle,
        *,
        losses: tuple[int, ...] = (9, 5, 6, 7, 8),
        left_out: tuple[int, ...] = (),
        proven: tuple[int, ...] = (),
        lost_flags: int = 0,
    ) -> None:
        self.sam = sam
        self.handle = handle
        self.id = handle.history().job.id
        self.worker = sam.market.party()
        spec = handle.history().spec
        accept_job(self.id, sam.verifier)
        self.lease = self.worker.chain.market.claim_slot(self.id, 0, self.worker.account)
        layout = StageLayout(spec.model, 0, 1, get_parameter_specs(spec.model, 0, 1))
        previous = None
        last_step = min(spec.training.steps, len(losses) - 1)
        for steps in range(last_step + 1):
            state = Checkpoint.initial(layout, seed=10 * handle.number + steps)
            with sam.market.connect(sam.verifier) as client:
                for blob in with_manifest([state.to_bytes()]):
                    checkpoint = client.put_blob(self.id, blob)
            changes: dict[str, Any] = {"checkpoint": checkpoint, "last": steps == last_step}
            if not steps:
                changes["work"] = ()
            record = make_lone_record(sam.market.job(self.id), self.lease, min(steps, 1), **changes)
            if steps in proven:
                run = plan_round(self.id, spec, previous, previous.digest()).replicas[0].run
                update = self._prove_update(run, cursor=steps - 1)
                record = replace(record, work=(replace(record.work[0], newest_update=update),))
            notes = {"left_out": (0,) if steps in left_out else (), "lost_flags": lost_flags if record.last else 0}
            self.publish(RoundMessage(job=self.id, record=record, **notes))
            previous = record
            sam.verifier.chain.market.close_round(record)
            self.publish(ValidationLossMessage(job=self.id, checkpoint=checkpoint, steps=steps, loss=losses[steps]))
        self._num_settled = 0

    def publish(self, message: Message) -> None:
        with self.sam.market.connect(self.sam.verifier) as client:
            client.post_message(self.id, sign_message(self.sam.verifier.key, message).envelope)

    def _prove_update(self, run: str, *, cursor: int) -> str:
        """Post the proof of the replay of a worker's update, and return the update's digest."""
        update = UpdateMessage(
            job=self.id,
            worker=self.lease,
            run=run,
            replica=0,
            cursor=cursor,
            previous=self.id,
            claim=CLAIM,
            blob=self.id,
            loss=1,
            compute_ms=1,
            audit_key=AUDIT_KEY.address,
        )
        signed = sign_message(self.worker.key, update)
        self.publish(make_proof(self.sam.verifier.account, signed, AUDIT_KEY))
        return signed.digest

    def set_status(self, state: State, reason: str = "") -> None:
        verifier = self.sam.verifier
        with self.sam.market.connect(verifier) as client:
            client.put_status(self.id, Status(role="verifier", account=verifier.account, state=state, reason=reason))

    def settle(self, *outcomes: Outcome, steps: int = 1) -> None:
        """Settle the next pay periods, each of `steps` steps."""
        for outcome in outcomes:
            first_round = self._num_settled + 3
            settle(
                self.id, self.sam.verifier, self.worker.account, outcome, steps=steps, first_merged_round=first_round
            )
            self._num_settled += steps

    def slash(self) -> None:
        verifier = self.sam.verifier
        slash(make_report(self.id, verifier, self.lease), verifier, [self.sam.market.verifier()])

    def follow(self) -> Iterator[JobProgress]:
        """Yield a few reports, so that a wait for ever fails the test."""
        return islice(self.handle.follow(interval=0), 5)


def post_job(sam: Submitter, **options: Any) -> tuple[Quote, JobHandle]:
    quote = sam.quote(Options(**JOB | options))
    return quote, sam.post(quote)


def end_pools_job(sam: Submitter, **script: Any) -> EndedJob:
    """Return the first job of a pool whose budget is mostly the workers' pay, so that returned pay buys steps."""
    sam.add_verifier()  # A pool's job needs a judge.
    options = {"price": "0.5", "verifier": sam.verifier.account, "schedule": "linear", "warmup_steps": 0}
    quote = sam.quote(Options(**JOB | OPEN | options))
    fill(sam, quote)
    return EndedJob(sam, sam.post(quote), **script)


def run_job_command(name: str, *arguments: str, job: int = 1, exit_code: int = 0) -> str:
    return words(sentinel("job", name, str(job), *arguments, code=exit_code))


def forge_receipt(sam: Submitter, **changes: Any) -> str:
    """Change the result's receipt, and return its problems. The genuine receipt is then restored."""
    receipt = read_receipt(FOLDER)
    receipt.model_copy(update=changes).write(FOLDER)
    forge_record(FOLDER)
    problems = verify_result(FOLDER, sam.market.chain).problems
    receipt.write(FOLDER)
    forge_record(FOLDER)
    return " ".join(problems)


def test_a_result_has_no_verdict_before_its_last_settlement_and_a_slash_brings_another_refund(sam: Submitter) -> None:
    quote, handle = post_job(sam)
    job = EndedJob(sam, handle)
    chain, price = sam.market.chain, quote.terms.price
    reports = job.follow()
    assert "Settling" in next(reports).wait
    assert "not settled yet" in " ".join(handle.result("early").warnings)

    job.settle(PASSED, PASSED, PASSED, FAILED)
    (last,) = reports
    assert last.verdict.state == "tainted"
    assert "is frozen" in " ".join(last.notes)
    assert "not settled" not in " ".join(handle.result(FOLDER).warnings)
    receipt = read_receipt(FOLDER)
    books = receipt.statement.books
    assert (books.released, books.frozen) == (chain.vault.get_account(job.worker.account).balance, price)
    assert books.verifier == chain.vault.get_account(sam.verifier.account).balance
    assert sam.wallet() == FUNDS - books.budget + books.refunded
    assert (receipt.audits.owed, receipt.audits.overdue) == (3, 3)
    assert "job close 1` again" in run_job_command("close")

    job.slash()
    assert handle.close().refunded
    final = handle.history().books
    assert (final.returned, final.frozen, final.unspent) == (price, 0, 0)
    assert final.refunded == final.budget - handle.cost().total >= books.refunded + price
    for folder in (Path("early"), FOLDER):
        sentences = " ".join(verify_result(folder, chain).sentences)
        assert "has moved on" in sentences
        assert f"By the chain, {FALSE_UPDATE} in job 1" in sentences

    unbalanced = replace(books, budget=books.budget + 1)
    richer = replace(unbalanced, unspent=books.unspent + 1)
    assert "do not balance" in forge_receipt(sam, statement=replace(receipt.statement, books=unbalanced))
    assert "the chain has other pay" in forge_receipt(sam, statement=replace(receipt.statement, books=richer))
    for record in (6, 99):
        assert "a trusted checkpoint" in forge_receipt(sam, trusted_record=record)


def test_a_job_with_a_false_update_is_nowhere_a_plain_success(sam: Submitter, monkeypatch: pytest.MonkeyPatch) -> None:
    quote, handle = post_job(sam, keep_history=False)
    EndedJob(sam, handle, losses=(9, 5, 6, 7, 8), left_out=(2, 4)).settle(PASSED, PASSED, FAILED, PASSED)
    for method, result in (("quote", quote), ("require_startable", None), ("post", handle)):
        monkeypatch.setattr(Client, method, Mock(return_value=result))

    tuned = sentinel(*TUNE, code=4)

    sam.market.wait_until(lambda: "left 2 recorded steps out" in run_job_command("show"), timeout=30)
    texts = {
        "tune": tuned,
        "watch": run_job_command("watch", exit_code=4),
        "watch --once": run_job_command("watch", "--once"),
        "show": run_job_command("show"),
        "pull": run_job_command("pull", "pulled"),
        "verify": sentinel("model", "verify", str(FOLDER), "--chain"),
        "run.json": " ".join(read_record(FOLDER).warnings),
        "card": (FOLDER / "README.md").read_text(),
        "a continued job": " ".join(handle.fetch_checkpoint().source.warnings),
    }
    for place, text in texts.items():
        assert "a success" not in text, place
        # The checkpoint after step 2 precedes the failed period too, but only the best one is kept.
        for phrase in (FALSE_UPDATE, "left 2 recorded steps out", "after step 1.", "job pull 1 FOLDER --record 3`"):
            assert phrase in words(text), place
        assert "finished but tainted" in words(text) or place == "a continued job", place
    assert [job["state"] for job in json.loads(sentinel("job", "list", "--json"))] == ["tainted"]
    assert handle.fetch_checkpoint().start.steps == 4

    trusted = " ".join(handle.result("trusted", record=3).warnings)
    assert "from before the first suspect update" in trusted
    assert "may hold false updates" not in trusted
    assert "left" not in trusted
    assert "NOT CHECKED: that its verifier" in " ".join(verify_result(Path("trusted"), sam.market.chain).sentences)

    sam.coordinator.stop()
    assert f"tainted, because {FALSE_UPDATE}" in run_job_command("show")


def test_damage_without_held_steps_leads_to_the_best_checkpoint(
    sam: Submitter, monkeypatch: pytest.MonkeyPatch
) -> None:
    quote, handle = post_job(sam)
    job = EndedJob(sam, handle, losses=(9, 5, 6, 7))
    settle(job.id, sam.verifier, job.worker.account, DAMAGED, steps=0)
    release_all(job.id, sam.verifier)
    monkeypatch.setattr(sam.client, "post", Mock(return_value=handle))

    with pytest.raises(NoSuccessError, match=r"damaged.*lower --learning-rate"):
        train_on_network(sam.client, quote, FOLDER, terminal=Terminal())

    sam.market.wait_until(lambda: "after step 1" in run_job_command("show"))
    for text in ((FOLDER / "README.md").read_text(), run_job_command("watch", exit_code=4), run_job_command("show")):
        assert "damaged" in text
        assert "after step 1" in text
    assert verify_result(FOLDER, sam.market.chain).confirmed_by_chain
    assert handle.fetch_checkpoint().start.steps == sam.client.read_checkpoint(FOLDER).start.steps == 1


@pytest.mark.parametrize(("num_passed", "best_steps"), [(3, 2), (1, 0)])
def test_cheap_weights_are_not_the_best_checkpoint_although_their_loss_is_lowest(
    sam: Submitter, num_passed: int, best_steps: int
) -> None:
    _, handle = post_job(sam)
    EndedJob(sam, handle, losses=(9, 8, 7, 6, 5)).settle(*[PASSED] * num_passed, DAMAGED)

    assert handle.result(FOLDER).best_steps == best_steps
    assert handle.fetch_checkpoint().start.steps == sam.client.read_checkpoint(FOLDER).start.steps == best_steps


def test_nobody_waits_for_a_settlement_that_will_not_come(sam: Submitter) -> None:
    _, handle = post_job(sam)
    job = EndedJob(sam, handle)
    job.settle(PASSED, steps=3)

    def assert_gives_up(reason: str) -> None:
        with pytest.raises(NoSuccessError, match=reason):
            list(job.follow())

    sam.market.net.advance_time(600)
    assert_gives_up("out of contact")

    sam.market.net.advance_time(86_400 - 1200)
    job.set_status("working")
    assert len(list(job.follow())) == 5
    sam.market.net.advance_time(1200)
    assert_gives_up("overdue")

    job.set_status("refused", "its file is lost")
    assert_gives_up(r"has given up \(its file is lost\)")
    sam.market.net.remove(sam.verifier)
    assert_gives_up("has removed its verifier")


def test_a_job_of_one_replica_waits_for_its_last_settlement_and_gets_its_final_refund(sam: Submitter) -> None:
    _, handle = post_job(sam, replicas=1)
    job = EndedJob(sam, handle)
    reports = job.follow()
    waiting = next(reports)
    assert (waiting.step, waiting.verdict.state) == (4, "settling")
    assert "up to 100 % of the pay awaits its audits" in waiting.wait

    release_all(job.id, sam.verifier)

    assert [report.verdict.state for report in reports] == ["success"]
    assert sam.market.job(job.id).refunded
    assert sam.wallet() == FUNDS - job.handle.cost().total


def test_a_pool_whose_steps_were_all_recorded_goes_on_from_before_the_false_ones(sam: Submitter) -> None:
    """One account has sent three false updates, which have even lowered the loss."""
    first = end_pools_job(sam, losses=(9, 8, 7, 6, 5))
    first.settle(PASSED)
    first.settle(FAILED, steps=3)
    assert "try again once a slash" in run_job_command("continue", "--dry-run", exit_code=2)
    first.slash()
    assert "job continue 1` until" in run_job_command("show")

    pool = sam.client.pool(1)
    plan = pool.plan_successor()

    history = first.handle.history()
    assert plan.spec == derive_successor(history.spec, history.spec, history.records[2], steps=plan.terms.steps)
    assert plan.spec.start.steps == 1
    second = EndedJob(sam, pool.post_successor(plan, wait=False))
    release_all(second.id, sam.verifier)
    warnings = " ".join(second.handle.result(FOLDER).warnings)
    assert "Job 1: This model has only steps from before the first suspect update" in warnings
    assert second.handle.history().verdict.state == read_receipt(FOLDER).verdict.state == "success"
    assert "tainted" not in run_job_command("show", job=2)


def test_a_successor_that_goes_on_after_a_false_update_is_tainted_too(sam: Submitter) -> None:
    first = end_pools_job(sam, losses=(9, 8, 7, 6, 5))
    first.settle(PASSED, PASSED, PASSED, FAILED)
    first.slash()
    chain = sam.market.chain
    sam.market.net.chain.fund(chain.network, gas=[], amounts={sam.client.pool(1).read().account: FUNDS // 10})
    pool = sam.client.pool(1)
    assert pool.plan_successor(best=True).spec.start.steps == 3
    plan = pool.plan_successor()
    assert plan.spec.start.steps == 4
    assert "the run stays tainted" in str(plan)
    second = EndedJob(sam, pool.post_successor(plan, wait=False))
    release_all(second.id, sam.verifier)

    pulled = run_job_command("pull", str(FOLDER), job=2)

    card = (FOLDER / "README.md").read_text()
    verified = words(sentinel("model", "verify", str(FOLDER), "--chain"))
    for text in (pulled, card, verified, run_job_command("watch", job=2, exit_code=4), run_job_command("show", job=2)):
        assert f"finished but tainted, because {FALSE_UPDATE} earlier in its run" in text
        assert "a success" not in text
        assert "job pull 1 FOLDER --record 5`" in text or "`sentinel job show 1` names" in text

    assert [job["state"] for job in json.loads(sentinel("job", "list", "--json"))] == ["tainted", "tainted"]
    assert second.handle.fetch_checkpoint().start.false_updates == read_record(FOLDER).end.false_updates == 1

    read_receipt(FOLDER).model_copy(update={"predecessors": ()}).write(FOLDER)
    forge_record(FOLDER)
    assert f"By the chain, {FALSE_UPDATE} in job 1" in " ".join(verify_result(FOLDER, chain).sentences)
