"""Transactions that anyone may send once they are due: end a case, settle a job, release locks. Each function reads the
chain and does only what is still due, so it is safe to call it again, or from several programs at once."""

from __future__ import annotations

import logging
from collections.abc import Callable

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.seat_registry import TakenSeat
from sentinel_market.chain.transaction import Receipt
from sentinel_market.chain.violation_court import Case
from sentinel_market.errors import Rejected

log = logging.getLogger(__name__)
DECIDED = frozenset({"upheld", "overturned", "inconclusive"})
JOB_OVER = frozenset({"settled", "cancelled"})


def attempt(send: Callable[..., object], *args: object) -> bool:
    """Make a call to a contract. False if the contract refuses it: it was done already, or is not due yet."""
    try:
        send(*args)
    except Rejected as error:
        log.info("%s", error)
        return False
    return True


def end_case(client: ChainClient, case: Case, member: int | None = None) -> tuple[Case, bool]:
    """Execute a decided case, after the earlier ones that it waits for. Then settle its bonds, and the fee of one
    arbitrator. Returns the case as it stands, and whether nothing of that is left."""
    if case.state in DECIDED:
        end_earlier_cases(client, case)
    case = _execute_and_settle(client, case)
    # In an overturned case the arbitrators are paid from the bonds, so the bonds are settled first.
    return case, case.state == "executed" and not case.unsettled and _fee_settled(client, case.case_id, member)


def end_earlier_cases(client: ChainClient, case: Case) -> None:
    """End the cases that the court executes before this one, as far as they are decided."""
    earlier = []
    while case.previous and (case := client.court.case(case.previous)).state != "executed":
        earlier.append(case)
    for one in reversed(earlier):
        _execute_and_settle(client, one)


def _execute_and_settle(client: ChainClient, case: Case) -> Case:
    court = client.court
    if case.state in DECIDED:
        attempt(court.execute, case.case_id)
        case = court.case(case.case_id)
    if case.state != "executed" or not case.unsettled:
        return case
    for seat in case.unsettled:
        attempt(court.settle_bond, case.case_id, seat)
    return court.case(case.case_id)


def unpaid_members(client: ChainClient, case_id: bytes) -> list[int]:
    """Arbitrators who signed the ruling and can be credited with a part of the fee."""
    signed = client.arbitrator.dispute(case_id).signed
    return [member for member in signed if client.arbitrator.fee_due(case_id, member)]


def _fee_settled(client: ChainClient, case_id: bytes, member: int | None) -> bool:
    if member is None or member not in unpaid_members(client, case_id):
        return True
    return attempt(client.arbitrator.settle_fee, case_id, member)


def settle_job(client: ChainClient, job_id: int) -> bool:
    """Bring a job as near to its end as time allows: cancel or close it when that is due, and settle it after its
    evidence tail. Returns whether the job is over."""
    market, now = client.market, client.now()
    job = market.job(job_id)
    overdue = job.state == "active" and now >= min(job.deadline, market.closes_at(job_id) or job.deadline)
    if overdue or job.is_understaffed(now):
        attempt(market.push_timeout, job_id)
    elif job.state == "closing" and now >= job.closing_at + client.params.get(job.params_version).evidence_tail:
        prepare_settlement(client, job_id)
        attempt(market.settle_job, job_id)
    return market.job(job_id).state in JOB_OVER


def prepare_settlement(client: ChainClient, job_id: int) -> None:
    """End a job's decided cases, and send the claims that change how its money is divided.

    A claim for a convict sends what it may not keep to the refund: before the settlement, no fee is taken on that. And
    once a quorum is slashed, the job pays only up to the largest record that somebody has claimed from."""
    escrow = client.escrow
    accused = {end_case(client, case)[0].accused for case in client.court.cases(job_id)}
    active = [one for one in escrow.records(job_id) if one.state == "active" and one.amounts] if accused else []
    if not active:
        return
    largest = max(active, key=lambda record: record.total)
    returned = 0
    for account in sorted(accused & largest.amounts.keys()):
        cap = escrow.keep_of(job_id, account)
        if cap.convicted and largest.amounts[account] > max(cap.keep, escrow.claimed(job_id, account)) + cap.returned:
            attempt(escrow.claim, largest, account)
        returned += escrow.keep_of(job_id, account).returned
    if escrow.money(job_id).paid + returned < largest.total:
        attempt(escrow.claim, largest, min(largest.amounts))


def release_seat(client: ChainClient, job_id: int, seat: int) -> Receipt:
    """Release the lock of a seat, after settling the bonds that are pledged on it. Raises Rejected."""
    for case in client.court.cases(job_id):
        if case.state == "executed" and seat in case.unsettled:
            attempt(client.court.settle_bond, case.case_id, seat)
    return client.seats.release(job_id, seat)


def locked_seats(client: ChainClient, account: str) -> list[tuple[int, TakenSeat]]:
    """(job, seat) for each seat of an account whose lock is not released. A terminated seat can be among them."""
    jobs = {one.args["jobId"] for one in client.all_events("SeatTaken") if one.args["account"] == account}
    seats = [(job, seat) for job in sorted(jobs) for seat in client.seats.of_job(job) if seat.account == account]
    return [(job, seat) for job, seat in seats if client.vault.lock(seat.lock_id).live]


def release_due(client: ChainClient, account: str) -> list[str]:
    """Release every slot and seat of ``account`` whose time is over. Returns what was released."""
    done, now, market = [], client.now(), client.market
    for held in market.assignments(account):
        end = market.slot_duty_end(held.job_id, held.slot, held.nonce)
        if end is not None and end <= now and attempt(market.release_slot, held.job_id, held.slot, held.nonce):
            done.append(f"slot {held.slot} of job {held.job_id}")
    for job_id, seat in locked_seats(client, account):
        if settle_job(client, job_id) and attempt(release_seat, client, job_id, seat.index):
            done.append(f"seat {seat.index} of job {job_id}")
    return done
