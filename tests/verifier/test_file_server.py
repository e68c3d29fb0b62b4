"""A seat serves its evidence and its job by digest, whatever the coordinator does, and nothing else."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from blake3 import blake3

from sentinel_market.check import VerdictKind
from sentinel_market.config import load_settings
from sentinel_market.court.sources import Sources
from sentinel_market.errors import PeerGone, PeerSlow
from sentinel_market.evidence import fetch, replay_bundle
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.http_client import Refused
from tests.verifier.table import Material, Table
from verifier import agent
from verifier.links.file_server import DATA_FILE, stored_job
from verifier.links.worker_server import listen

REFUSES = Mock(side_effect=Refused(507, "full", "the coordinator refuses"))
HIDING: Any = SimpleNamespace(url="http://hiding", stream=REFUSES, spec=REFUSES, get=REFUSES)


def sources_at(port: int) -> Sources:
    client: Any = SimpleNamespace(seats=SimpleNamespace(endpoints=lambda _: {1: f"127.0.0.1:{port}"}))
    return Sources(client, HIDING, 1)


def test_a_voter_serves_a_bundle_that_the_coordinator_refused_also_after_a_restart(
    table: Table, frames: Material, monkeypatch: pytest.MonkeyPatch
) -> None:
    accuse, home = table.accusation(frames.offence), table.home
    monkeypatch.setattr(table.mesh.blobs, "put", REFUSES)
    monkeypatch.setattr("verifier.links.file_server.PART_BYTES", 1000)
    (home / "seat-1" / "secret").write_bytes(b"a key")

    async def story() -> None:
        for life in ("first", "second"):
            seat = table.seats[1] if life == "first" else table.mesh.seat(1)
            server, port = listen("127.0.0.1", 0)
            await seat.start(server, port)
            if life == "first":
                with pytest.raises(PeerGone):
                    await asyncio.to_thread(sources_at(port).get, accuse.evidence_hash.hex())
                await seat.cosigner.cosign(table.accounts[0], accuse)
            await asyncio.to_thread(fetch, accuse.evidence_hash, sources_at(port), home / life)
            for unknown in (blake3(b"a key").hexdigest(), b"secret".hex(), ""):
                with pytest.raises(PeerGone):
                    await asyncio.to_thread(sources_at(port).get, unknown)
            await seat.close()

    asyncio.run(story())
    assert replay_bundle(home / "second").verdict.kind is VerdictKind.VIOLATION


def agent_at(home: Path) -> Any:
    whatever: Any = SimpleNamespace()
    settings = load_settings({"SENTINEL_HOME": str(home)})
    return agent._Agent(settings, whatever, whatever, agent.VerifierOptions(name="v"), print, whatever)


def test_a_restart_needs_no_coordinator(table: Table, monkeypatch: pytest.MonkeyPatch) -> None:
    spec, program, home = table.mesh.spec, agent_at(table.home), table.home / "seat-1"
    monkeypatch.setattr(agent, "_seat_home", lambda *_: home)
    monkeypatch.setattr(program, "_get_ready", Mock())
    monkeypatch.setattr(agent, "SeatEvents", Mock())
    roster = Mock(job=lambda _: SimpleNamespace(spec_digest=spec.digest(), num_seats=0), seats=lambda _: ())
    place = asyncio.run(program._take_place(Mock(), roster, HIDING, 1))
    assert (place.spec, place.corpus.digest) == (spec, spec.data.digest)
    assert stored_job(home, bytes(32)) is None, "another job"
    (home / DATA_FILE).write_bytes(b"damaged")
    assert stored_job(home, spec.digest()) is None


def test_after_its_run_a_seat_with_evidence_serves_it_until_the_job_is_settled(
    table: Table, frames: Material, monkeypatch: pytest.MonkeyPatch
) -> None:
    accuse, program, served = table.accusation(frames.offence), agent_at(table.home), list[bytes]()
    voter, other = table.seats[1], table.mesh.seat(2)

    def settle_job(*_: object) -> bool:
        served.append(sources_at(program.port).get(accuse.evidence_hash.hex()))
        return len(served) == 3

    monkeypatch.setattr(agent, "settle_job", settle_job)
    monkeypatch.setattr(agent, "attempt", released := Mock(return_value=True))
    for name in ("SERVING_SECONDS", "SETTLE_SECONDS", "SETTLE_PATIENCE_SECONDS"):
        monkeypatch.setattr(agent, name, 0.0)

    async def story() -> None:
        async with voter.files.serve_files_only("127.0.0.1", 0) as program.port:
            table.mesh.endpoints[voter.context.account] = f"127.0.0.1:{program.port}"
            with pytest.raises(PeerGone) as caught:
                await other.peers.ask(voter.context.account, pb.SeatMessage(vote_query=pb.VoteQuery()))
            assert not isinstance(caught.value, PeerSlow), "the others do not wait for a seat that only serves files"
        await voter.cosigner.cosign(table.accounts[0], accuse)
        await program._settle(Mock(), 1, 1, Mock(), voter.files)

    asyncio.run(story())
    assert len(served) == 3 and released.call_count == 1


def test_a_seat_that_starts_again_takes_no_new_job_while_it_has_evidence_to_serve(tmp_path: Path) -> None:
    jobs = {1: Mock(state="closing"), 2: Mock(state="open", claim_deadline=10, seats_taken=0, num_seats=4)}
    client = Mock(address="me", label="here", now=lambda: 0, market=Mock(job_count=lambda: 2, job=jobs.get))
    client.seats.of_job = {1: [Mock(hot_key="me", index=3)], 2: []}.get
    assert agent._newest_job(client, (), tmp_path) == 2
    (bundle := tmp_path / "verifier" / "job-1-seat-3-here" / "evidence" / "one").mkdir(parents=True)
    (bundle / "manifest.json").touch()
    assert agent._newest_job(client, (), tmp_path) == 1
