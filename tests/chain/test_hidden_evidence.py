"""A coordinator that hides or falsifies files, and seats that lie: real chain, real HTTP, real gRPC."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import json
import socketserver
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

from sentinel_market.chain.local import free_port
from sentinel_market.chain.violation_court import Case
from sentinel_market.court import sources
from sentinel_market.court.appeals import Appeals
from sentinel_market.court.arbitrator import Arbitrator
from sentinel_market.court.examine import Examiner
from sentinel_market.court.sources import Sources
from sentinel_market.errors import PeerGone, Rejected
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.http_client import CoordinatorClient
from sentinel_market.wire.parts import SERVICE
from tests.chain.test_arbitrate import ASK, coordinator, members, panel_net
from tests.chain.test_case_verbs import Home
from tests.support.localnet import Actor, LocalNet
from tests.support.models import corpus_for
from tests.support.trial import ACCUSED, SPEC, Trial
from verifier.agent import _announce
from verifier.links.file_server import FileServer

pytestmark = pytest.mark.chain
__all__ = ["coordinator", "members", "panel_net"]
SEEDS = itertools.count(300_000, 30)
Answer = Callable[[], Iterable[bytes]]
OK = b"HTTP/1.0 200 OK\r\n\r\n"


@pytest.fixture
def trial(panel_net: LocalNet) -> Trial:
    return Trial(panel_net, next(SEEDS))


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as one:
        yield one


@contextmanager
def honest_seat(trial: Trial, seat: int, home: Path) -> Iterator[None]:
    """Serves what is in ``home``, and announces where."""
    loop, serving = asyncio.new_event_loop(), AsyncExitStack()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    server = FileServer(home, SPEC, corpus_for(SPEC.model)).serve_files_only("127.0.0.1", 0)
    port = asyncio.run_coroutine_threadsafe(serving.enter_async_context(server), loop).result()
    trial.seats[seat].hot.seats.announce(trial.job_id, seat, f"127.0.0.1:{port}")
    yield
    asyncio.run_coroutine_threadsafe(serving.aclose(), loop).result()
    loop.call_soon_threadsafe(loop.stop)


@contextmanager
def lying_seat(answer: Answer, address: str = "127.0.0.1:0") -> Iterator[int]:
    """Gives the same answer for every digest; yields its port."""
    handler = grpc.unary_stream_rpc_method_handler(
        lambda *_: (pb.Part(data=data) for data in answer()), pb.FileQuery.FromString, pb.Part.SerializeToString
    )
    server = grpc.server(ThreadPoolExecutor(4), [grpc.method_handlers_generic_handler(SERVICE, {"Fetch": handler})])
    port = server.add_insecure_port(address)
    server.start()
    yield port
    server.stop(None)


@contextmanager
def lying_coordinator(answer: Answer) -> Iterator[CoordinatorClient]:
    """Gives the same bytes, with their status line, for every request."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError):
                self.request.recv(1 << 16)
                for data in answer():
                    self.request.sendall(data)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        with CoordinatorClient(f"http://127.0.0.1:{server.server_address[1]}", timeout=3600) as client:
            yield client
        server.shutdown()


def appealed(trial: Trial, home: Path) -> Case:
    """A true report whose evidence is only in ``home``. The time for serving it is over."""
    case_id = trial.report(*trial.evidence(home / "evidence" / "one", step=1, wrong=True))
    trial.accused.hot.court.appeal(case_id)
    trial.net.chain.warp(160)
    return trial.reader.court.case(case_id)


@pytest.mark.parametrize("answer", [b"HTTP/1.0 404 Not Found\r\n\r\n", OK + b"{}"], ids=["hidden", "falsified"])
def test_the_cheat_is_slashed_though_the_coordinator_serves_no_evidence_spec_data_or_verdict(
    trial: Trial, members: list[Actor], stack: ExitStack, tmp_path: Path, answer: bytes
) -> None:
    case = appealed(trial, tmp_path)
    stack.enter_context(honest_seat(trial, 3, tmp_path))
    liar = stack.enter_context(lying_coordinator(lambda: [answer]))
    network = dataclasses.replace(trial.net.network, coordinator=liar.url)
    people = {"anna": members[0], "bert": members[1]}
    home = Home(tmp_path / "home", LocalNet(trial.net.chain, network, trial.net.node), people)
    short = f"0x{case.case_id.hex()[:12]}"
    for name in people:
        assert "signed upheld" in home("arbitrate", name, short, "--out", tmp_path / name)
    assert "ruled upheld" in home("case", "rule", "anna", short, tmp_path / "anna", tmp_path / "bert")
    home("case", "execute", "anna", short)
    assert trial.reader.court.case(case.case_id).slashed == ASK


def test_a_member_on_watch_says_once_that_no_ruling_comes(
    trial: Trial, members: list[Actor], stack: ExitStack, tmp_path: Path
) -> None:
    case, said = appealed(trial, tmp_path), list[str]()
    stack.enter_context(honest_seat(trial, 0, tmp_path))
    liar = stack.enter_context(lying_coordinator(lambda: [OK + b"[]"]))
    member = Arbitrator(members[0].hot, members[0].hot_key, liar)
    member._advance(case, said.append)
    assert len(said) == 1 and "signed upheld" in said[0]
    trial.net.chain.warp(60)
    for _ in range(2):
        member._advance(case, said.append)
    assert len(said) == 2 and "no ruling has come" in said[1] and "--out" in said[1] and "case rule" in said[1]


def test_the_accused_gets_the_evidence_from_a_seat(
    trial: Trial, coordinator: CoordinatorClient, stack: ExitStack, tmp_path: Path
) -> None:
    trial.report(*trial.evidence(tmp_path / "evidence" / "one", step=1, wrong=True))
    stack.enter_context(honest_seat(trial, 2, tmp_path))
    said: list[str] = []
    Appeals(trial.accused.hot, coordinator, said.append).look_at_slot(trial.job_id, trial.slots[ACCUSED])
    assert "convicts, too" in said[0]


def test_a_vote_for_a_digest_at_which_honest_seats_fail_hides_no_other_bundle(
    trial: Trial, coordinator: CoordinatorClient, stack: ExitStack, tmp_path: Path
) -> None:
    """Seats serve the spec under its SHA-256, which is wrong bytes to somebody who expects a BLAKE3."""
    evidence, commitment = trial.evidence(tmp_path / "evidence" / "one", step=1, wrong=True)
    case_id = trial.report(SPEC.digest(), commitment)
    trial.report(evidence, commitment, (1,))
    stack.enter_context(honest_seat(trial, 1, tmp_path))
    assert Examiner(trial.reader, coordinator).examine(trial.reader.court.case(case_id)).ruling == "upheld"


def test_unserved_needs_a_network_that_works_and_wrong_bytes_are_no_evidence(
    trial: Trial, coordinator: CoordinatorClient, stack: ExitStack, tmp_path: Path
) -> None:
    case = appealed(trial, tmp_path)
    with CoordinatorClient(f"http://127.0.0.1:{free_port()}") as away, pytest.raises(PeerGone, match="does not answer"):
        Examiner(trial.reader, away).examine(case)
    port = stack.enter_context(lying_seat(lambda: [b"{}"]))
    trial.seats[0].hot.seats.announce(trial.job_id, 0, f"127.0.0.1:{port}")
    health = json.dumps(coordinator.health().model_dump()).encode()
    liar = stack.enter_context(lying_coordinator(lambda: [OK + health]))
    assert Examiner(trial.reader, liar).examine(case).ruling == "unserved"


def test_a_complaint_whose_evidence_nobody_serves_is_lost_unless_it_is_handed_over(
    trial: Trial, coordinator: CoordinatorClient, members: list[Actor], tmp_path: Path
) -> None:
    case_id = trial.complain(*trial.evidence(tmp_path / "one", step=1, wrong=True), trial.seats[0])
    trial.net.chain.warp(160)
    member, case = Arbitrator(members[0].hot, members[0].hot_key, coordinator), trial.reader.court.case(case_id)
    assert member.examiner.examine(case).ruling == "unserved"
    assert member.judge(case, tmp_path / "one").found.ruling == "upheld"


@pytest.mark.parametrize("lie", ["wrong", "endless", "slow", "silent"])
def test_after_a_lying_source_the_next_is_asked(
    trial: Trial, stack: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lie: str
) -> None:
    over, asked, clock = threading.Event(), list[str](), [0]

    def answer(head: bytes = b"") -> Iterator[bytes]:
        asked.append("coordinator" if head else "seat")
        if lie == "wrong":
            yield head + b"wrong"
        elif lie == "endless":
            yield from itertools.chain([head], itertools.repeat(bytes(1 << 16)))
        elif lie == "slow":  # of the coordinator not even the headers ever end
            yield head[:-2]
            clock[0] += 3600
            while not over.wait(0.01):
                yield b"x"
        else:
            clock[0] += 3600
            over.wait()

    liar = stack.enter_context(lying_coordinator(lambda: answer(OK)))
    trial.seats[0].hot.seats.announce(trial.job_id, 0, f"127.0.0.1:{stack.enter_context(lying_seat(answer))}")
    stack.enter_context(honest_seat(trial, 1, tmp_path))
    stack.callback(over.set)
    # Only a liar that stalls moves the clock, so no honest source runs out of time on a slow machine.
    monkeypatch.setattr(sources, "GRACE_SECONDS", 0.01)
    monkeypatch.setattr(sources, "time", SimpleNamespace(monotonic=lambda: clock[0]))
    monkeypatch.setattr(sources, "MAX_BLOB_BYTES", 1 << 22)
    found = Sources(trial.reader, liar, trial.job_id)
    assert found.spec() == SPEC
    with pytest.raises(PeerGone):
        found.get("00" * 32)  # a seat that lacks one file is still asked for others
    assert found.get(SPEC.data.digest) == corpus_for(SPEC.model).to_bytes()
    assert asked == ["coordinator", "seat"], "and a liar is not asked again"


def test_a_host_that_is_named_like_a_scheme_is_only_a_host(
    trial: Trial, stack: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sources, "GRACE_SECONDS", 2.0)
    stack.enter_context(lying_seat(lambda: [SPEC.canonical_json()], f"unix:{tmp_path}/7001"))
    trial.seats[0].hot.seats.announce(trial.job_id, 0, "unix:7001")
    with pytest.raises(PeerGone):
        Sources(trial.reader, stack.enter_context(lying_coordinator(lambda: [OK])), trial.job_id).spec()


def test_only_a_host_and_a_port_are_read_from_the_chain(trial: Trial) -> None:
    job_id, sender = trial.job_id, trial.seats[0].hot
    trial.seats[1].hot.seats.announce(job_id, 1, "[::1]:7001")
    for strange in (b"\xff\xfe:1", b"unix:/run/seat:1", b"seat:0", b"seat:65536", b"seat:1\n", b"seat"):
        sender.send("SeatRegistry", "announceEndpoint", job_id, 0, strange)
        assert trial.reader.seats.endpoints(job_id) == {1: "[::1]:7001"}, strange
    with pytest.raises(Rejected, match="too long"):
        sender.seats.announce(job_id, 0, "a" * 260)


def test_a_seat_announces_only_what_the_chain_lacks(trial: Trial, monkeypatch: pytest.MonkeyPatch) -> None:
    client, sent = trial.seats[2].hot, list[str]()
    announce = client.seats.announce
    monkeypatch.setattr(client.seats, "announce", lambda *args: (sent.append(args[2]), announce(*args)))
    for endpoint in ("seat:1", "seat:1", "seat:2"):
        _announce(client, trial.job_id, 2, endpoint)
    assert sent == ["seat:1", "seat:2"]
