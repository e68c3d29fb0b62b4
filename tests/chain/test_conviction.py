"""A certificate of the seats on a real chain, up to the slash."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from sentinel_market.chain.job_ports import ChainRoster
from sentinel_market.check.policy import check_policy
from sentinel_market.domain.messages import ViolationReport
from sentinel_market.wire import relay_pb2 as pb
from tests.support.localnet import TOKEN, LocalNet
from tests.support.mesh import MemoryBlobs
from tests.support.trial import ACCUSED, SPEC, Trial
from verifier.cases import prosecution
from verifier.cases.cosigner import BAD_COMPUTE
from verifier.cases.prosecution import Prosecution
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient

pytestmark = pytest.mark.chain
COMMITMENT, EVIDENCE = b"\x31" * 32, b"\x32" * 32
KEEP = 77


def convicted(trial: Trial) -> tuple[list[ChainRoster], list[SeatContext], pb.Quarantine, bytes]:
    """A worker that all four seats signed against: each seat's court and context, the certificate, the case's id."""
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
        slot=ACCUSED, nonce=nonce, keep=str(KEEP), commitment_hash=COMMITMENT, evidence_hash=EVIDENCE, deadline=deadline
    )
    for c in contexts:
        report = ViolationReport(case_id, c.account, KEEP, EVIDENCE, deadline)
        certificate.signatures.add(verifier=c.account, signature=c.sign(report).signature)
    return courts, contexts, certificate, case_id


@pytest.mark.parametrize("friend", ["has no free stake", "leaves a vote out", "complains first"])
def test_one_friendly_seat_keeps_no_convict_from_its_slash_and_no_voter_from_its_reward(
    net: LocalNet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, friend: str
) -> None:
    monkeypatch.setattr(prosecution, "TURN_SECONDS", 0.0)
    trial = Trial(net, 20_500 + 20 * sum(friend.encode()))
    courts, contexts, certificate, case_id = convicted(trial)
    if friend == "has no free stake":
        vault = trial.seats[0].cold.vault
        vault.request_unbond(vault.stake_of(trial.seats[0].account).free)
    elif friend == "leaves a vote out":
        trial.report(EVIDENCE, COMMITMENT, (0, 2, 3), keep=KEEP)
    else:
        trial.complain(bytes(32), COMMITMENT, trial.seats[0])
    told: list[str] = []

    async def hear(event: str, _: str) -> None:
        told.append(event)
        if event == "reported":
            await asyncio.to_thread(net.wait, "appeal")

    brings = Prosecution(contexts[1], PeerClient(contexts[1], lambda _: None), courts[1], tmp_path, MemoryBlobs())
    case = asyncio.run(brings.prosecute(certificate, hear))
    assert (case.case_id, case.state, case.outcome, case.voted) == (case_id, "executed", "upheld", (0, 1, 2, 3))
    assert told == ["reported", "executed", "bond settled"]
    assert asyncio.run(brings.slashed(certificate)) == 20 * TOKEN
    assert trial.reader.escrow.keep_of(trial.job_id, trial.accused.account).keep == KEEP
    assert trial.reader.vault.stake_of(trial.seats[1].account).credits > 0
