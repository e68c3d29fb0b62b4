"""The whole path of money through the Python client."""

import secrets

import pytest
from eth_typing import HexStr

from sentinel_market.protocol.market import GAP, LeaseId, Report, RoundRecord, Work
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import TransactionRejectedError
from testbed.jobs_on_chain import accept_job, close_round, make_report, make_terms, post_job, slash
from testbed.localnet import UNIT, WALLET, LocalNet, new_key

pytestmark = pytest.mark.chain


@pytest.mark.parametrize("decimals", [18, 6])
def test_a_job_pays_everybody_and_refunds_the_rest(localnet: LocalNet, decimals: int) -> None:
    net, unit = localnet.deploy(decimals=decimals), 10**decimals
    market, vault, token = net.reader.market, net.reader.vault, net.reader.token
    submitter, worker = net.party(), net.party(stake=3 * unit)
    verifier = net.verifier()
    assert net.reader.deployment.min_stake == 2 * unit

    terms, salt = make_terms(net, verifier), secrets.token_bytes(32)
    job_id = submitter.cold_chain.market.post_job(terms, salt)
    posted = market.get_job(job_id)
    assert posted.terms == terms
    assert posted.number == 1
    assert posted.submitter == submitter.account
    assert posted.budget == market.compute_budget(terms) == 1122 * unit // 1000
    assert show_amount(posted.budget) == "1.12 TEST"
    assert market.list_jobs() == [job_id] == [market.find_job_id(1)]
    assert market.find_job_id(2) is market.newest_record(posted) is posted.slots[0].newest is None

    acceptance = accept_job(job_id, verifier)
    claim = worker.chain.market.claim_slot(job_id, 0, worker.account)
    assert [held.id for held in market.list_held_leases(worker.account)] == [claim]
    assert vault.get_account(worker.account).free_stake == unit
    assert market.get_job(job_id).holders[claim].key == worker.key.address
    assert not market.get_job(job_id, block=posted.block).holders
    first = close_round(job_id, verifier, claim, 4)
    last = close_round(job_id, verifier, claim, 2, last=True)
    job = market.get_job(job_id)
    assert job.has_ended
    assert job.recorded_steps == 6
    assert market.newest_record(job) == last
    assert market.list_records(job) == [acceptance, first, last]
    assert market.list_records(job, after=last.parent) == [last]
    assert market.list_records(job, after=job.newest_record) == []

    submitter.chain.market.refund_job(job_id)
    worker.chain.vault.unbond(worker.account, 3 * unit)
    assert vault.get_account(worker.account).withdrawable(net.reader.head_time()) == 6 * unit // 10
    net.advance_time(net.reader.deployment.slashable_period)
    savings = new_key().address
    worker.cold_chain.vault.set_recipient(savings)
    for party in (submitter, worker, verifier):
        party.chain.vault.withdraw(party.account)

    fee = 132 * unit // 10_000
    assert token.balance_of(savings) == 3 * unit + 6 * unit // 10
    assert token.balance_of(verifier.account) == WALLET * unit + 6 * unit // 100
    assert token.balance_of(submitter.account) == WALLET * unit - 66 * unit // 100 - fee
    assert token.balance_of(vault.address) == vault.get_account(net.reader.deployment.coordinator).balance == fee
    assert market.list_jobs() == []


def test_a_slash_is_listed_after_its_slot_has_a_new_worker(localnet: LocalNet) -> None:
    net = localnet.deploy(countersignatures=2)
    worker, successor = net.party(stake=2 * UNIT), net.party(stake=2 * UNIT)
    reporter, *others = (net.verifier() for _ in range(3))
    job_id = post_job(net, successor, reporter)
    claim = worker.chain.market.claim_slot(job_id, 0, worker.account)
    report = make_report(job_id, reporter, claim)
    case_id = slash(report, reporter, sorted(others, key=lambda party: party.account.lower(), reverse=True))
    (found,) = net.reader.court.list_slashes(net.reader.market.get_job(job_id))
    assert found.case == case_id
    assert found.report == report
    assert found.worker == worker.account
    assert found.amount == UNIT
    receipt = net.reader.reader.provider.w3.eth.get_transaction_receipt(HexStr(found.transaction))
    assert "StakeSlashed" in [event.name for event in net.reader.reader.logs.decode(receipt["logs"])]
    assert set(found.countersigners) == {party.account for party in others}
    successor.chain.market.claim_slot(job_id, 0, successor.account)
    assert net.reader.court.list_slashes(net.reader.market.get_job(job_id)) == [found]
    account = net.reader.vault.get_account(worker.account)
    assert account.banned
    assert account.stake == UNIT
    assert account.reserved_stake == 0


def test_a_worker_leaves_and_the_submitter_closes(localnet: LocalNet) -> None:
    net = localnet.deploy(min_hold_period=600)
    party = net.party(stake=2 * UNIT)
    job_id = post_job(net, party, party)
    claim = party.chain.market.claim_slot(job_id, 0, party.account)
    with pytest.raises(TransactionRejectedError) as caught:
        party.chain.market.leave_slot(job_id, claim)
    assert caught.value.name == "TooEarlyToLeave"
    net.advance_time(600)
    party.chain.market.leave_slot(job_id, claim)
    assert party.chain.market.claim_slot(job_id, 0, party.account) == LeaseId(0, 2)
    party.chain.market.close_job(job_id)
    job = net.reader.market.get_job(job_id)
    assert job.is_closed
    assert not job.has_ended
    net.advance_time(net.reader.deployment.grace_period)
    party.chain.market.refund_job(job_id)
    assert net.reader.vault.get_account(party.account).balance == job.budget


def test_digests_equal_those_of_the_contracts(localnet: LocalNet) -> None:
    net = localnet.deploy()
    chain, party = net.reader, net.party(stake=4 * UNIT)
    job_id = post_job(net, party, party, replicas=2, accept=False)
    ids = {"job": job_id, "checkpoint": "03" * 32}
    empty = RoundRecord(**ids, parent=job_id, work=(), roster=(), cursors=(), dropped=(), last=False)
    party.chain.market.close_round(empty)
    assert chain.market.get_job(job_id).newest_record == empty.digest()

    leases = [party.chain.market.claim_slot(job_id, slot, party.account) for slot in range(2)]
    full = RoundRecord(
        **ids,
        parent=empty.digest(),
        work=tuple(Work(**vars(lease), steps=2 + lease.slot, newest_update="04" * 32) for lease in leases),
        roster=(LeaseId(65_535, 2**32 - 1), GAP),
        cursors=(5, 2**32 - 1),
        dropped=(leases[1],),
        faulty=(LeaseId(10, 11),),
        last=True,
    )
    party.chain.market.close_round(full)
    assert chain.market.get_job(job_id).newest_record == full.digest()

    addresses = {"key": new_key().address, "reporter": new_key().address}
    report = Report(job="01" * 32, accused=LeaseId(2, 3), violation="04" * 32, evidence="05" * 32, **addresses)
    on_chain = chain.reader.call(chain.court.functions.reportDigest(report.to_struct()))
    assert chain.domain.report_digest(report) == on_chain.hex()
