"""A certificate of the seats on a real chain, up to the slash."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from sentinel_market.chain.job_ports import ChainRoster
from sentinel_market.check.policy import check_policy
from sentinel_market.domain.messages import ViolationReport
from sentinel_market.ports import SignedReport
from sentinel_market.wire import relay_pb2 as pb
from tests.support.localnet import TOKEN, LocalNet
from tests.support.mesh import MemoryBlobs
from tests.support.trial import ACCUSED, SPEC, Trial
from verifier.cases import prosecution
from verifier.cases.cosigner import BAD_COMPUTE
from verifier.cases.prosecution import Prosecution
from verifier.context import SeatContext

pytestmark = pytest.mark.chain
COMMITMENT, EVIDENCE = b"\x31" * 32, b"\x32" * 32


def convicted(trial: Trial) -> tuple[list[ChainRoster], list[SeatContext], pb.Quarantine, bytes]:
    """A worker that all three seats signed against: each seat's court and context, the certificate, the case's id."""
    courts = [ChainRoster(seat.hot) for seat in trial.seats]
    contexts = [
        SeatContext(
            job_id=trial.job_id,
            spec=SPEC,
            key=seat.hot_key,
            deployment=court.deployment(),
            seats=court.seats(trial.job_id),
            slots=dict(enumerate(trial.slots)),
            quorum=SPEC.seats.quorum,
            me=index,
            policy=check_policy(SPEC),
        )
        for index, (seat, court) in enumerate(zip(trial.seats, courts, strict=True))
    ]
    nonce, deadline = trial.slots[ACCUSED].nonce, courts[0].now() + 3600
    case_id = courts[0].case_id(trial.job_id, ACCUSED, nonce, BAD_COMPUTE, COMMITMENT)
    certificate = pb.Quarantine(
        slot=ACCUSED, nonce=nonce, commitment_hash=COMMITMENT, evidence_hash=EVIDENCE, deadline=deadline
    )
    for c in contexts:
        report = ViolationReport(case_id, c.account, BAD_COMPUTE, COMMITMENT, EVIDENCE, deadline)
        certificate.signatures.add(verifier=c.account, signature=c.sign(report).signature)
    return courts, contexts, certificate, case_id


def test_a_signer_without_free_stake_keeps_no_convict_from_its_slash(
    net: LocalNet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prosecution, "TURN_SECONDS", 0.0)
    trial = Trial(net, 20_500)
    courts, contexts, certificate, case_id = convicted(trial)
    friend = int.from_bytes(case_id, "big") % 3  # whose vote is the first to be sent
    vault = trial.seats[friend].cold.vault
    vault.request_unbond(vault.stake_of(trial.seats[friend].account).free)
    honest = (friend + 1) % 3
    told: list[str] = []

    async def hear(event: str, _: str) -> None:
        told.append(event)
        if event == "reported":
            await asyncio.to_thread(net.wait, "appeal")

    brings = Prosecution(contexts[honest], courts[honest], tmp_path, MemoryBlobs())
    case = asyncio.run(brings.prosecute(certificate, hear))
    assert (case.state, case.outcome) == ("executed", "upheld")
    assert told == ["reported", "executed", "bond settled"]
    assert asyncio.run(brings.slashed(certificate)) == case.slashed > 0
    found = trial.reader.court.case(case_id)
    assert found.slashed == 20 * TOKEN
    assert set(found.voted) == {0, 1, 2} - {friend}


def test_a_case_that_a_liar_opened_with_an_honest_vote_keeps_no_convict_from_its_slash(
    net: LocalNet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prosecution, "TURN_SECONDS", 0.0)
    trial = Trial(net, 20_600)
    courts, contexts, certificate, case_id = convicted(trial)
    friend = 0  # accused the worker of an earlier wrong frame, to seat 1 alone, and opens a case with its vote
    del certificate.signatures[friend]
    earlier = b"\x41" * 32
    about = (trial.job_id, ACCUSED, certificate.nonce, BAD_COMPUTE, earlier)
    one, deadline = contexts[1], certificate.deadline
    vote = one.sign(ViolationReport(courts[0].case_id(*about), one.account, BAD_COMPUTE, earlier, EVIDENCE, deadline))
    courts[friend].report(
        *about, [SignedReport(seat=1, evidence_hash=EVIDENCE, deadline=deadline, signature=vote.signature)]
    )
    honest = (friend + 1) % 3
    told: list[str] = []

    async def hear(event: str, _: str) -> None:
        told.append(event)
        if event == "reported":
            await asyncio.to_thread(net.wait, "appeal")

    brings = Prosecution(contexts[honest], courts[honest], tmp_path, MemoryBlobs())
    case = asyncio.run(brings.prosecute(certificate, hear))
    assert (case.state, case.outcome) == ("executed", "upheld")
    assert told == ["reported", "executed", "bond settled"]
    assert asyncio.run(brings.slashed(certificate)) == case.slashed > 0
    found = trial.reader.court.case(case_id)
    assert found.slashed == 20 * TOKEN
    assert set(found.voted) == {0, 1, 2} - {friend}
