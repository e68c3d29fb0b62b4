"""A step record counts when a quorum of distinct seats signed exactly it."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import fields, replace

import pytest

from sentinel_market.chain.eip712 import Domain
from sentinel_market.chain.signing import HotKey, sign
from sentinel_market.domain import step_record
from sentinel_market.domain.messages import StepRecord
from sentinel_market.errors import ProtocolError
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.records import body_of, check_quorum, make_record, signed_record
from sentinel_market.wire.signed import to_wire

JOB = 3
DOMAIN = Domain("JobMarket", "1", 31337, "0x" + "22" * 20)
KEYS = {f"0x{index:040x}": HotKey(hashlib.sha256(b"seat%d" % index).digest()) for index in range(1, 4)}
HOT = [key.address for key in KEYS.values()]
ACCOUNTS = sorted(KEYS)
STRANGER = HotKey(hashlib.sha256(b"stranger").digest())


def word(n: int) -> bytes:
    return n.to_bytes(32, "big")


PAY = {STRANGER.address: 7, HOT[0]: 2**96 - 1}
BODY = step_record.StepBody(
    work=(step_record.WorkDone(STRANGER.address, 1, (0, 2)),),
    new_weights=(word(10), word(11)),
    new_states=(word(20), word(21)),
)
RECORD = make_record(JOB, 5, BODY, PAY)


def signed(signers: list[str] | None = None, record: StepRecord = RECORD, domain: Domain = DOMAIN) -> pb.SignedRecord:
    keys = [KEYS[account] for account in (ACCOUNTS if signers is None else signers)]
    return signed_record([to_wire(sign(key, domain, record)) for key in keys], BODY, PAY)


def check(record: pb.SignedRecord, quorum: int = 2) -> StepRecord:
    return check_quorum(DOMAIN, JOB, record, HOT, quorum).record


def refused(record: pb.SignedRecord, quorum: int = 2) -> str:
    with pytest.raises(ProtocolError) as caught:
        check(record, quorum)
    return caught.value.code


def test_a_quorum_of_seats_makes_a_record() -> None:
    assert check(signed(ACCOUNTS[:2])) == RECORD
    assert check(signed(), quorum=3) == RECORD


def test_too_few_signatures_are_no_quorum() -> None:
    assert refused(signed([])) == "record"
    assert refused(signed(ACCOUNTS[:1])) == "record"
    assert refused(signed(ACCOUNTS[:2]), quorum=3) == "record"


def test_one_seat_twice_is_one_signature() -> None:
    record = signed(ACCOUNTS[:1])
    record.signed.append(record.signed[0])
    assert refused(record) == "record"


def test_somebody_without_a_seat_does_not_count() -> None:
    record = signed(ACCOUNTS[:1])
    record.signed.append(to_wire(sign(STRANGER, DOMAIN, RECORD)))
    assert refused(record) == "record"


def test_a_signature_for_another_chain_does_not_count() -> None:
    record = signed(ACCOUNTS[:1])
    record.signed.extend(signed(ACCOUNTS[1:2], domain=replace(DOMAIN, chain_id=1)).signed)
    assert refused(record) == "record"


def test_a_record_of_another_job_is_refused() -> None:
    assert refused(signed(record=replace(RECORD, job_id=JOB + 1))) == "record"


@pytest.mark.parametrize("name", [one.name for one in fields(StepRecord)])
def test_signatures_of_different_records_are_no_quorum(name: str) -> None:
    other = replace(RECORD, **{name: word(99) if isinstance(getattr(RECORD, name), bytes) else name == "last" or 99})
    record = signed(ACCOUNTS[:1])
    record.signed.extend(signed(ACCOUNTS[1:2], other).signed)
    assert refused(record) == "record"


@pytest.mark.parametrize(
    "change",
    [
        lambda r: r.new_weights.__setitem__(0, word(99)),
        lambda r: r.new_states.__setitem__(1, word(99)),
        lambda r: (r.new_weights.append(word(1)), r.new_states.append(word(1))),
        lambda r: r.new_weights.reverse(),
        lambda r: r.work[0].microbatches.append(1),
        lambda r: setattr(r.work[0], "account", HOT[0]),
        lambda r: setattr(r, "checkpoint", word(1)),
        lambda r: r.leaves.pop(),
        lambda r: r.leaves.__setitem__(0, b"x" * 20 + r.leaves[0][20:]),
        lambda r: r.leaves.__setitem__(0, b"x" * 33),
    ],
)
def test_what_was_changed_after_signing_is_refused(change: Callable[[pb.SignedRecord], object]) -> None:
    record = signed()
    change(record)
    assert refused(record) == "record"


def test_weight_hashes_of_another_length_are_refused() -> None:
    for field in ("new_weights", "new_states"):
        record = signed()
        getattr(record, field)[0] = bytes(31)
        assert refused(record) == "record"


def test_lists_of_unequal_length_are_refused_and_raise_nothing_else() -> None:
    for field in ("new_weights", "new_states"):
        record = signed()
        getattr(record, field).append(word(1))
        assert refused(record) == "record"


@pytest.mark.parametrize("spoiled", [b"short", b"", signed().signed[0][:-1], signed().signed[0][:-65] + bytes(65)])
def test_one_malformed_signature_cannot_spoil_a_quorum(spoiled: bytes) -> None:
    record = signed(ACCOUNTS[1:])
    record.signed.insert(0, spoiled)
    assert check(record).step == 5


def test_an_empty_record_is_refused() -> None:
    assert refused(pb.SignedRecord()) == "record"


def test_the_cheque_has_all_pay_and_the_signatures_by_seat() -> None:
    record = signed(ACCOUNTS[:0:-1])
    cheque = check_quorum(DOMAIN, JOB, record, HOT, 2)
    assert (cheque.amounts, body_of(record)) == (PAY, BODY)
    assert cheque.signatures == {2: record.signed[0][-65:], 1: record.signed[1][-65:]}


def test_a_signed_record_that_the_escrow_would_not_take_is_refused() -> None:
    assert refused(signed(record=replace(RECORD, total=1))) == "record"
    nobody = {**PAY, "0x" + "00" * 20: 1}
    assert refused(signed_record(signed(record=make_record(JOB, 5, BODY, nobody)).signed, BODY, nobody)) == "record"
