"""A co-signature proves its signer's own recompute, and names the pay that its signer computed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
import torch

from lab.liars.framing_seat import false_offence
from sentinel_market.check.tolerance import Tolerance
from sentinel_market.domain.cross_audit import Fault, FaultKind
from sentinel_market.errors import ProtocolError
from sentinel_market.evidence.recompute import FrameContent
from sentinel_market.wire import relay_pb2 as pb
from tests.verifier.table import Material, Table
from verifier.audits.work_proof import proof_of, sign_proof
from verifier.cases import accusations


def signers(table: Table, frames: Material) -> list[int]:
    """Of the certificate that seat 0 gets against the wrong frame."""
    quarantine = asyncio.run(table.seats[0].accusations.convict(frames.offence))
    assert quarantine is not None
    table.seats[3].cosigner.check_certificate(quarantine)
    return sorted(table.accounts.index(one.verifier) for one in quarantine.signatures)


def proves_with(table: Table, proof: Callable[[bytes, dict[str, list[torch.Tensor]]], torch.Tensor]) -> None:
    """Seat 1 signs ``proof(evidence hash, the true proofs of all seats)``."""
    cosigner = table.seats[1].cosigner
    honest = cosigner._judge

    async def judge(accuser: str, accuse: pb.Accuse) -> tuple[torch.Tensor, bool]:
        await honest(accuser, accuse)
        return proof(accuse.evidence_hash, cosigner._proofs[accuse.evidence_hash]), True

    cosigner._judge = judge  # type: ignore[method-assign]


def test_one_question_to_each_seat_convicts(table: Table, frames: Material) -> None:
    assert signers(table, frames) == [0, 1, 2, 3]
    assert table.said == [(0, seat, "accuse") for seat in (1, 2, 3)]
    assert not any(table.faults)


@pytest.mark.parametrize("source", ["the accuser's recompute", "the input", "another seat's proof", "zeros"])
def test_a_lazy_cosigner_is_found_out_and_the_others_confirm_it(table: Table, frames: Material, source: str) -> None:
    lazy, offence = table.accounts[1], frames.offence
    given, _ = offence.held.given(1, pb.LOSS, table.seats[0].context.shapes)
    shown = {"the accuser's recompute": offence.recomputed.output, "the input": given, "zeros": 0 * given}.get(source)
    if shown is None:
        proves_with(table, lambda _, true: true[table.accounts[2]][0])
    else:
        proves_with(table, lambda evidence, _: proof_of(FrameContent(shown, None), lazy, evidence))
    assert signers(table, frames) == [0, 1, 2, 3], "the conviction stands"
    ((kind, account, step, subject, evidence),) = table.faults[0]
    assert (kind, account) == (FaultKind.RUBBER_STAMP, lazy)
    for seat in table.seats[2:]:
        assert asyncio.run(seat.audits._verify(Fault(kind, account, step, subject), evidence))


def test_a_cosigner_that_rounds_differently_is_not_at_fault(table: Table, frames: Material) -> None:
    """Its proof is from fp32, and further off than any honest machine was measured to be."""
    proves_with(table, lambda _, true: true[table.accounts[1]][0] * 1.001)
    assert signers(table, frames) == [0, 1, 2, 3]
    assert not any(table.faults)


def test_an_accuser_cannot_make_an_honest_cosigner_look_lazy(table: Table, frames: Material) -> None:
    accuse, liar = table.accusation(frames.offence), table.seats[0].context
    given, other = (asyncio.run(seat.cosigner.cosign(liar.account, accuse)) for seat in table.seats[1:3])
    work, signature = sign_proof(liar, 0, accuse.evidence_hash, torch.zeros(64))
    forged = [pb.Cosignature(work=work, work_signature=one) for one in (signature, given.work_signature)]
    fault = Fault(FaultKind.RUBBER_STAMP, table.accounts[1], 0, accuse.evidence_hash)
    for evidence in (b"", b"\xff", *(one.SerializeToString() for one in (given, other, *forged))):
        for seat in table.seats[2:]:  # one has recomputed the bundle, one has not
            assert not asyncio.run(seat.cosigner.is_rubber_stamp(fault, evidence))


@pytest.mark.parametrize("missing", ["signature", "work", "work_signature"])
def test_a_vote_without_a_signed_proof_is_left_out(table: Table, frames: Material, missing: str) -> None:
    async def hears(sender: str, message: pb.SeatMessage) -> pb.SeatMessage:
        reply = await table.seats[1].seat_messages.hear(sender, message)
        setattr(reply.cosignature, missing, b"")
        return reply

    table.hears[1] = hears
    assert signers(table, frames) == [0, 2, 3]


def test_an_accuser_cannot_choose_what_the_convict_keeps(table: Table, frames: Material) -> None:
    certificate = asyncio.run(table.seats[0].accusations.convict(frames.offence))
    assert certificate is not None and certificate.keep == "0"
    for keep in ("1", "", "00", "-0", "9" * 5000):
        certificate.keep = keep
        with pytest.raises(ProtocolError):
            table.seats[1].cosigner.check_certificate(certificate)
    table.seats[0].cosigner._keep = lambda *_: 1
    assert asyncio.run(table.seats[0].accusations.convict(frames.offence)) is None


@pytest.mark.parametrize("frame", range(3), ids=["forward", "loss", "backward"])
def test_who_accuses_a_right_frame_gets_no_vote_and_is_charged(table: Table, frames: Material, frame: int) -> None:
    assert asyncio.run(table.seats[0].accusations.convict(false_offence(frames.right[frame], Tolerance()))) is None
    for found in table.faults[1:]:
        assert [fault[:2] for fault in found] == [(FaultKind.FALSE_ALARM, table.accounts[0])]


@pytest.mark.parametrize("fate", ["away", "late"])
def test_a_seat_that_is_not_there_does_not_hold_up_the_others(
    table: Table, frames: Material, fate: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(accusations, "JUDGE_SECONDS", 3.0)
    if fate == "away":
        table.away.add(1)
    else:
        table.hears[1] = lambda *_: asyncio.Future()
    assert signers(table, frames) == [0, 2, 3]
