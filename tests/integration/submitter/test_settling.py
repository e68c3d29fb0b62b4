"""What a submitter gets from a swarm whose pay is held. The chain is real, and the settlements are scripted."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from pathlib import Path
from unittest.mock import Mock

import pytest

from sentinel_market.engine.config.manifest import with_manifest
from sentinel_market.engine.models.layout import get_parameter_specs
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.stage import StageLayout
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.market import GAP, Settlement
from sentinel_market.protocol.messages import (
    Message,
    Reason,
    SettlementMessage,
    ValidationLossMessage,
    VoteMessage,
    sign_message,
)
from sentinel_market.protocol.settlement import Outcome
from sentinel_market.protocol.status import Status
from sentinel_market.submitter import JobProgress, NoSuccessError, Options
from sentinel_market.submitter.receipt import read_receipt
from sentinel_market.submitter.tune import train_on_network
from sentinel_market.submitter.verify import verify_result
from sentinel_market.train.terminal import Terminal
from testbed.jobs_on_chain import accept_job, close_round, make_report, settle_sample, slash
from tests.integration.submitter.test_client import FUNDS, Submitter, sentinel
from tests.integration.submitter.test_client import sam as sam  # noqa: PLC0414
from tests.unit.train.output.test_folder import forge_record

pytestmark = pytest.mark.chain
FOLDER = Path("model")


class EndedSwarm:
    """A swarm with four held samples of one step each. `losses` are the validation losses after 0 to 4 steps."""

    def __init__(self, sam: Submitter, losses: tuple[int, ...] = (9, 5, 6, 7, 8)) -> None:
        self.sam = sam
        self.quote = sam.quote(Options(steps=4, replicas=2, local_steps=1, keep_history=True))
        self.handle = sam.post(self.quote)
        self.id = self.handle.history().job.id
        accept_job(self.id, [sam.verifier])
        self.lease = sam.worker.chain.market.claim_slot(self.id, 0, sam.worker.account)
        model = self.quote.spec.model
        layout = StageLayout(model, 0, 1, get_parameter_specs(model, 0, 1))
        for steps, loss in enumerate(losses):
            with sam.market.connect(sam.verifier) as client:
                for blob in with_manifest([Checkpoint.initial(layout, seed=steps).to_bytes()]):
                    checkpoint = client.put_blob(self.id, blob)
            changes = {"checkpoint": checkpoint, "roster": (self.lease, GAP), "cursors": (steps, 0), "last": steps == 4}
            if not steps:
                changes["work"] = ()
            self.record = close_round(self.id, [sam.verifier], self.lease, 1, **changes)
            self.publish(ValidationLossMessage(job=self.id, checkpoint=checkpoint, steps=steps, loss=loss))

    def publish(self, message: Message) -> None:
        with self.sam.market.connect(self.sam.verifier) as client:
            client.post_message(self.id, sign_message(self.sam.verifier.key, message).envelope)

    def vote(self, failure: Reason | None) -> None:
        digest = bytes.fromhex(self.sam.market.chain.domain.record_digest(self.record))
        signature = self.sam.verifier.key.sign(digest).hex()
        self.publish(VoteMessage(job=self.id, record=self.record, signature=signature, failure=failure))

    def settle(self, *outcomes: Outcome) -> None:
        for number, outcome in enumerate(outcomes, start=1):
            settle_sample(self.id, [self.sam.verifier], number, outcome)

    def follow(self) -> Iterator[JobProgress]:
        """Yield a few reports, so that a wait for ever fails the test."""
        return islice(self.handle.follow(interval=0), 5)


def run_job_command(name: str, *, exit_code: int = 0) -> str:
    return " ".join(sentinel("job", name, "1", code=exit_code).split())


def test_a_result_is_no_success_before_its_last_settlement_and_a_slash_brings_another_refund(sam: Submitter) -> None:
    swarm = EndedSwarm(sam)
    chain, price = sam.market.chain, swarm.quote.terms.price
    reports = swarm.follow()
    assert "Settling" in next(reports).wait
    assert "not settled yet" in " ".join(swarm.handle.result("early").warnings)

    swarm.settle(Outcome.PASSED, Outcome.PASSED, Outcome.PASSED, Outcome.FAILED)
    (last,) = reports
    assert last.verdict.state == "success"
    assert "is frozen" in " ".join(last.notes)
    assert "not settled" not in " ".join(swarm.handle.result(FOLDER).warnings)
    receipt = read_receipt(FOLDER)
    books = receipt.statement.books
    assert (books.released, books.frozen) == (chain.vault.get_account(sam.worker.account).balance, price)
    assert books.verifiers == chain.vault.get_account(sam.verifier.account).balance
    assert sam.wallet() == FUNDS - books.budget + books.refunded
    assert receipt.audits[0].owed == 3
    assert "job close 1` again" in run_job_command("close")

    slash(make_report(swarm.id, sam.verifier, swarm.lease), sam.verifier, [sam.market.verifier()])
    assert swarm.handle.close().refunded
    final = swarm.handle.history().books
    assert (final.returned, final.frozen, final.unspent) == (price, 0, 0)
    assert final.refunded == final.budget - swarm.handle.cost().total >= books.refunded + price
    for folder in (Path("early"), FOLDER):
        assert "has moved on" in " ".join(verify_result(folder, chain).sentences)

    for statement, problem in (
        (replace(receipt.statement, books=replace(books, budget=books.budget + 1)), "do not balance"),
        (
            replace(receipt.statement, books=replace(books, budget=books.budget + 1, unspent=books.unspent + 1)),
            "the chain has other pay",
        ),
    ):
        receipt.model_copy(update={"statement": statement}).write(FOLDER)
        forge_record(FOLDER)
        assert problem in " ".join(verify_result(FOLDER, chain).problems)


def test_a_late_vote_of_damage_leads_to_the_best_checkpoint(sam: Submitter, monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = EndedSwarm(sam)
    for failure in (None, Reason(cause=Cause.DAMAGED), Reason.from_error("it takes that back")):
        swarm.vote(failure)
    swarm.settle(*[Outcome.PASSED] * 4)
    monkeypatch.setattr(sam.client, "post", Mock(return_value=swarm.handle))

    with pytest.raises(NoSuccessError, match="damaged"):
        train_on_network(sam.client, swarm.quote, FOLDER, terminal=Terminal())

    sam.market.wait_until(lambda: "damaged" in run_job_command("show"))
    for text in ((FOLDER / "README.md").read_text(), run_job_command("watch", exit_code=4), run_job_command("show")):
        assert "damaged" in text
        assert "after step 1" in text
    assert verify_result(FOLDER, sam.market.chain).confirmed_by_chain
    assert swarm.handle.fetch_checkpoint().start.steps == sam.client.read_checkpoint(FOLDER).start.steps == 1


@pytest.mark.parametrize(("num_passed", "best_steps"), [(3, 2), (1, 0)])
def test_cheap_weights_are_not_the_best_checkpoint_although_their_loss_is_lowest(
    sam: Submitter, num_passed: int, best_steps: int
) -> None:
    swarm = EndedSwarm(sam, losses=(9, 8, 7, 6, 5))
    swarm.settle(*[Outcome.PASSED] * num_passed, Outcome.DAMAGED)

    assert swarm.handle.result(FOLDER).best_steps == best_steps
    assert swarm.handle.fetch_checkpoint().start.steps == sam.client.read_checkpoint(FOLDER).start.steps == best_steps


def test_nobody_waits_for_a_settlement_that_will_not_come(sam: Submitter) -> None:
    swarm = EndedSwarm(sam)
    swarm.settle(*[Outcome.PASSED] * 3)

    def assert_gives_up(reason: str) -> None:
        with pytest.raises(NoSuccessError, match=reason):
            list(swarm.follow())

    sam.market.net.advance_time(600)
    assert_gives_up("in contact")

    with sam.market.connect(sam.verifier) as client:
        client.put_status(swarm.id, Status(role="verifier", account=sam.verifier.account, state="working"))
    assert len(list(swarm.follow())) == 5
    sam.market.net.advance_time(20_000)
    assert_gives_up("overdue")

    settlement = Settlement(job=swarm.id, sample=4, worker=sam.worker.account, steps=1, outcome=Outcome.PENDING)
    swarm.publish(SettlementMessage(job=swarm.id, settlement=settlement, signature=None, reason="its file is lost"))
    assert "its file is lost" in " ".join(next(swarm.follow()).notes)
    assert_gives_up("cannot replay")
