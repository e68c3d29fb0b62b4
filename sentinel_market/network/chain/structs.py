"""Convert between the contracts' Solidity structs and the dataclasses of `protocol.market`.

A struct is a dict with Solidity's field names. Digests are bytes in a struct, and hex strings in a dataclass.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sentinel_market.protocol.market import Job, Lease, LeaseId, Report, RoundRecord, Slash, Slot, Terms, Work
from sentinel_market.utils.errors import ChainUnavailableError

Struct = dict[str, Any]


def encode_terms(terms: Terms) -> Struct:
    """Encode the struct `Terms`."""
    return {
        "jobFile": bytes.fromhex(terms.job_file),
        "stages": terms.stages,
        "replicas": terms.replicas,
        "steps": terms.steps,
        "threshold": terms.threshold,
        "deadline": terms.deadline,
        "auctionPeriod": terms.auction_period,
        "verifierPrice": terms.verifier_price,
        "openingPrice": terms.opening_price,
        "highestPrice": terms.highest_price,
        "startFee": terms.start_fee,
        "storageFee": terms.storage_fee,
        "stake": terms.stake,
        "deposit": terms.deposit,
        "verifiers": terms.verifiers,
        "allowedWorkers": terms.allowed_workers,
    }


def decode_terms(struct: Struct) -> Terms:
    """Decode the struct `Terms`."""
    return Terms(
        job_file=struct["jobFile"].hex(),
        stages=struct["stages"],
        replicas=struct["replicas"],
        steps=struct["steps"],
        threshold=struct["threshold"],
        deadline=struct["deadline"],
        auction_period=struct["auctionPeriod"],
        verifier_price=struct["verifierPrice"],
        opening_price=struct["openingPrice"],
        highest_price=struct["highestPrice"],
        start_fee=struct["startFee"],
        storage_fee=struct["storageFee"],
        stake=struct["stake"],
        deposit=struct["deposit"],
        verifiers=tuple(struct["verifiers"]),
        allowed_workers=tuple(struct["allowedWorkers"]),
    )


def decode_record(struct: Struct) -> RoundRecord:
    """Decode the struct `RoundRecord`."""
    return RoundRecord(
        job=struct["job"].hex(),
        parent=struct["parent"].hex(),
        work=tuple(_decode_work(work) for work in struct["work"]),
        checkpoint=struct["checkpoint"].hex(),
        roster=tuple(LeaseId(**member) for member in struct["roster"]),
        cursors=tuple(struct["cursors"]),
        dropped=tuple(LeaseId(**member) for member in struct["dropped"]),
        faulty=tuple(LeaseId(**member) for member in struct["faulty"]),
        last=struct["last"],
    )


def decode_lease(struct: Struct) -> Lease:
    """Decode the struct `Market.Lease`."""
    return Lease(
        job=struct["job"].hex(),
        id=LeaseId(**struct["id"]),
        worker=struct["worker"],
        key=struct["key"],
        price=struct["price"],
        ends_at=struct["endsAt"],
        claimed_at=struct["claimedAt"],
        earned=struct["earned"],
        dropped=struct["dropped"],
        burnt=struct["burnt"],
        slashed=struct["slashed"],
    )


def decode_job(result: Struct, *, job_id: str, block: int, time: int) -> Job:
    """Decode the result of `Market.getJob`. `block` is the block that was read, and `time` is its timestamp."""
    struct, terms = result["job"], decode_terms(result["terms"])
    if not 0 < len(result["slots"]) == terms.stages * terms.replicas:
        raise ChainUnavailableError("the RPC node describes a job whose slots do not fit its terms")
    return Job(
        id=job_id,
        number=struct["number"],
        submitter=struct["submitter"],
        terms=terms,
        slots=tuple(_decode_slot(slot) for slot in result["slots"]),
        posted_at=struct["postedAt"],
        accepted_at=struct["acceptedAt"],
        closes_at=struct["closesAt"],
        ends_at=struct["endsAt"],
        lacks_verifiers=struct["lacksVerifiers"],
        claimed=struct["claimed"],
        refunded=struct["refunded"],
        budget=struct["budget"],
        paid=struct["paid"],
        recorded_steps=struct["recordedSteps"],
        rounds=struct["rounds"],
        newest_record=struct["newestRecord"].hex(),
        newest_record_block=struct["newestRecordBlock"],
        block=block,
        time=time,
    )


def decode_slash(event: Mapping[str, Any]) -> Slash:
    """Decode the arguments of the event `Court.StakeSlashed`."""
    report = event["report"]
    return Slash(
        case=event["caseId"].hex(),
        report=Report(
            job=report["job"].hex(),
            accused=LeaseId(**report["accused"]),
            key=report["key"],
            reporter=report["reporter"],
            violation=report["violation"].hex(),
            evidence=report["evidence"].hex(),
        ),
        worker=event["worker"],
        countersigners=tuple(event["countersigners"]),
        amount=event["amount"],
    )


def _decode_work(struct: Struct) -> Work:
    return Work(
        slot=struct["slot"],
        lease=struct["lease"],
        steps=struct["steps"],
        newest_update=struct["newestUpdate"].hex(),
    )


def _decode_slot(struct: Struct) -> Slot:
    was_claimed = struct["newest"]["id"]["lease"] > 0
    newest = decode_lease(struct["newest"]) if was_claimed else None
    return Slot(vacant=struct["vacant"], price=struct["price"], newest=newest)
