"""Jobs, records, settlements and slashes on a real chain, without any training."""

import secrets
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from sentinel_market.network.chain.abis import ZERO_ADDRESS, encode_call, load_contract
from sentinel_market.protocol.market import (
    GAP,
    NO_CHECKPOINT,
    Job,
    LeaseId,
    Report,
    RoundRecord,
    Terms,
    Work,
)
from sentinel_market.protocol.settlement import Outcome, Settlement
from sentinel_market.submitter.following.history import JobHistory
from testbed.localnet import Party, TestNetwork


def encode_calldata(contract: str, function: str, *args: Any) -> bytes:
    """Return calldata for a test that builds a request by hand."""
    return bytes(encode_call(load_contract(contract, ZERO_ADDRESS).functions[function](*args)))


def make_terms(net: TestNetwork, verifier: Party, **changes: Any) -> Terms:
    """Return terms of ten steps at 0.1 TEST, with 0.01 TEST for the verifier, a stake of 2 TEST, and no fees."""
    unit = 10**net.network.decimals
    terms = Terms(
        job_file="11" * 32,
        stages=1,
        replicas=1,
        steps=10,
        deadline=net.reader.head_time() + 86_400,
        verifier_price=unit // 100,
        price=unit // 10,
        start_fee=0,
        storage_fee=0,
        stake=2 * unit,
        deposit=net.reader.deployment.min_deposit,
        verifier=verifier.account,
    )
    return replace(terms, **changes)


def post_job(net: TestNetwork, submitter: Party, verifier: Party, *, accept: bool = True, **changes: Any) -> str:
    """Admit the verifier, post a job, accept it unless `accept` is false, and return its id."""
    net.admit(verifier)
    job_id = submitter.cold_chain.market.post_job(make_terms(net, verifier, **changes), secrets.token_bytes(32))
    if accept:
        accept_job(job_id, verifier)
    return job_id


def make_acceptance(job: Job) -> RoundRecord:
    return RoundRecord(
        job=job.id,
        parent=job.id,
        work=(),
        checkpoint=NO_CHECKPOINT,
        roster=(GAP,) * len(job.slots),
        cursors=(0,) * job.terms.replicas,
        dropped=(),
        last=False,
    )


def accept_job(job_id: str, verifier: Party) -> RoundRecord:
    record = make_acceptance(verifier.chain.market.get_job(job_id))
    verifier.chain.market.close_round(record)
    return record


def make_record(job: Job, worker: LeaseId, steps: int, **changes: Any) -> RoundRecord:
    record = RoundRecord(
        job=job.id,
        parent=job.newest_record,
        work=(Work(slot=worker.slot, lease=worker.lease, steps=steps, newest_update="22" * 32),),
        checkpoint=secrets.token_hex(32),
        roster=(worker,),
        cursors=(job.recorded_steps + steps,),
        dropped=(),
        last=False,
    )
    return replace(record, **changes)


def close_round(job_id: str, verifier: Party, worker: LeaseId, steps: int, **changes: Any) -> RoundRecord:
    """Record a lease's steps. If the job has only one replica, also release their pay."""
    job = verifier.chain.market.get_job(job_id)
    record = make_record(job, worker, steps, **changes)
    verifier.chain.market.close_round(record)
    if job.terms.replicas == 1:
        release_all(job_id, verifier)
    return record


def settle(job_id: str, verifier: Party, account: str, outcome: Outcome = Outcome.PASSED, **changes: Any) -> int:
    """Settle all held steps of an account, and return the number of the block. `changes` are fields of `Settlement`."""
    market = verifier.chain.market
    number = market.get_job(job_id).payroll.highest_settlement + 1
    steps = market.get_position(job_id, account).steps.held
    settlement = Settlement(number=number, worker=account, steps=steps, outcome=outcome)
    return market.settle(job_id, [replace(settlement, **changes)]).block


def release_all(job_id: str, verifier: Party) -> None:
    """Release all held pay of a job."""
    market = verifier.chain.market
    for position in market.list_job_positions(market.get_job(job_id)):
        if position.steps.held:
            settle(job_id, verifier, position.worker)


def make_report(job_id: str, reporter: Party, accused: LeaseId, **changes: Any) -> Report:
    key = reporter.chain.market.get_lease(job_id, accused).key
    report = Report(
        job=job_id, accused=accused, key=key, reporter=reporter.account, violation="33" * 32, evidence="44" * 32
    )
    return replace(report, **changes)


def slash(report: Report, reporter: Party, countersigners: Sequence[Party]) -> str:
    """Sign a report, send it to the court, and return the id of its case."""
    case_id = reporter.chain.domain.report_digest(report)
    digest = bytes.fromhex(case_id)
    countersignatures = {party.account: party.key.sign(digest) for party in countersigners}
    reporter.chain.court.slash(report, reporter.key.sign(digest), countersignatures)
    return case_id


def training_losses(history: JobHistory) -> dict[int, float]:
    """Return the training losses among a history's metrics, by position."""
    return {position: metrics["loss"] for position, metrics in history.metrics.items() if "loss" in metrics}
