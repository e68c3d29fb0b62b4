"""From a cheque on disk to money, on the real chain and with no coordinator."""

from __future__ import annotations

import itertools
from dataclasses import replace
from pathlib import Path

import pytest

from sentinel_market.cashing import Cashier, load_cheque, store_cheque
from sentinel_market.chain.duties import end_case, settle_job
from sentinel_market.chain.job_ports import ChainRoster
from tests.support.localnet import TOKEN, Actor, LocalNet
from tests.support.trial import Trial

pytestmark = pytest.mark.chain
SEEDS = itertools.count(71_000, 20)


@pytest.fixture
def trial(net: LocalNet) -> Trial:
    return Trial(net, next(SEEDS))


def cashier_of(trial: Trial, who: Actor, path: Path) -> Cashier:
    return Cashier(who.hot, trial.job_id, who.account, path, print)


def left(cashier: Cashier, words: str) -> tuple[int, bool]:
    undrawn = cashier.undrawn()
    assert undrawn is not None and words in undrawn.reason
    return undrawn.amount, undrawn.lost


def test_one_cheque_on_one_disk_pays_everybody(trial: Trial, tmp_path: Path) -> None:
    holder, gone, _ = trial.workers
    path, late_path, balance = tmp_path / "cheque", tmp_path / "late", trial.reader.token.balance_of
    trial.post(trial.cheque(1, {holder.account: 3, gone.account: 4}))
    store_cheque(path, trial.cheque(2, {holder.account: 7, gone.account: 9}))
    cashier, sent = cashier_of(trial, holder, path), holder.hot.transaction_count()
    trial.net.wait("objectionWindow")
    assert not cashier.look() and holder.hot.transaction_count() == sent, "small pay is not worth gas during the run"

    trial.reader.market.close_job(trial.job_id)
    assert not cashier.look() and not cashier.look()
    assert balance(holder.account) == 3 and left(cashier, "step 2 pays in") == (4, False)
    trial.net.wait("evidenceTail")
    assert cashier.look() and cashier.look() and cashier.undrawn() is None
    assert (balance(holder.account), holder.hot.transaction_count()) == (7, sent + 3), "one post and two claims"

    assert settle_job(trial.reader, trial.job_id)
    late = cashier_of(trial, gone, late_path)
    assert late.look() and balance(gone.account) == 9
    store_cheque(late_path, trial.cheque(3, {gone.account: 11}))
    assert late.look() and left(late, "not posted in time") == (2, True)


def test_large_pay_is_drawn_during_the_run_and_a_convict_draws_only_its_keep(trial: Trial, tmp_path: Path) -> None:
    convict, balance = trial.accused, trial.reader.token.balance_of
    trial.post(trial.cheque(1, {convict.account: 60 * TOKEN}))
    case_id = trial.report(b"e" * 32, b"c" * 32, keep=TOKEN)
    trial.net.wait("appeal")
    cashier = cashier_of(trial, convict, tmp_path / "none")
    assert not cashier.look() and balance(convict.account) == TOKEN
    assert left(cashier, "is open") == (59 * TOKEN, False)
    end_case(trial.reader, trial.reader.court.case(case_id))
    assert cashier.draw() is None and left(cashier, "convicted") == (59 * TOKEN, True)


def test_a_smaller_leaf_is_drawn_when_a_false_record_took_the_rest(trial: Trial, tmp_path: Path) -> None:
    worker, thief, _ = trial.workers
    for step, amount in ((1, 3), (2, 10)):
        trial.post(trial.cheque(step, {worker.account: amount}))
    false = trial.post(trial.cheque(3, {thief.account: 6}, last=True))
    trial.net.wait("evidenceTail")
    trial.reader.escrow.claim(false, thief.account)
    assert settle_job(trial.reader, trial.job_id)
    cashier = cashier_of(trial, worker, tmp_path / "none")
    assert cashier.look() and left(cashier, "went to others") == (7, True)


@pytest.mark.parametrize("content", [b"", b"[]", b"\xff", b'{"amounts": 1}', b'{"amounts": {"x": "1"}}'])
def test_a_damaged_cheque_is_named(tmp_path: Path, content: bytes, caplog: pytest.LogCaptureFixture) -> None:
    (path := tmp_path / "cheque").write_bytes(content)
    assert load_cheque(path) is None and str(path) in caplog.text


def test_a_cheque_whose_amount_was_changed_counts_as_none(trial: Trial, tmp_path: Path) -> None:
    account = trial.accused.account
    store_cheque(tmp_path / "cheque", replace(trial.cheque(1, {account: 3}), amounts={account: 8}))
    assert load_cheque(tmp_path / "cheque") is None


def test_a_worker_closes_a_job_whose_verifiers_are_gone(trial: Trial, tmp_path: Path) -> None:
    trial.net.chain.rpc("evm_increaseTime", trial.reader.market.job(trial.job_id).deadline - trial.reader.now() + 1)
    trial.net.chain.rpc("evm_mine")
    cashier_of(trial, trial.accused, tmp_path / "none").look()
    assert trial.reader.market.job(trial.job_id).state == "closing"


def test_seats_know_only_claims_that_are_final(trial: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    roster, claim = ChainRoster(trial.reader), trial.reader.all_events("SlotClaimed")[-1]
    for block, known in ((claim.block - 1, False), (claim.block, True)):
        monkeypatch.setattr(trial.reader, "confirmed_block", lambda block=block: block)
        assert (claim.args["account"] in [one.account for one in roster.confirmed_slots(trial.job_id)]) == known
