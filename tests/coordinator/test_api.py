"""The routes: what they answer, and what they refuse of what a stranger can send."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from blake3 import blake3
from fastapi import FastAPI, Request
from fastapi.testclient import TestClient
from sqlalchemy import event

from sentinel_market.chain.signing import HotKey
from sentinel_market.coordinator import CoordinatorSettings, create_app, limits, views
from sentinel_market.coordinator.service import Refusal
from sentinel_market.domain.cheque import pack_leaves
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.wire import dto
from tests.coordinator.conftest import (
    CONTRACTS,
    NOW,
    SEAT_KEYS,
    SEATS,
    SPEC,
    STRANGER,
    SUBMITTER,
    WORKERS,
    FakeChain,
    address,
    down,
    metrics,
    sign,
    verdict,
)


def code(response: Any) -> tuple[int, str]:
    return response.status_code, response.json()["error"]["code"]


def post(http: TestClient, path: str, body: Any, key: Any = SEAT_KEYS[0], **options: Any) -> Any:
    content = body if isinstance(body, bytes) else body.model_dump_json().encode()
    return http.post(path, content=content, headers=sign(key, path, content, **options))


def batch(*events: dto.VerdictEvent) -> dto.VerdictBatch:
    return dto.VerdictBatch(job_id=1, events=list(events))


# --- specs and jobs


def test_a_full_disk_is_told_as_the_coordinators(http: TestClient, app: FastAPI) -> None:
    """SQLite says so itself, of a file that may not grow. Whose disk it is, and no path of it."""

    def full(connection: Any, *_: object) -> None:
        connection.execute("PRAGMA max_page_count=1")

    event.listen(app.state.service.store.engine, "checkout", full)
    answers = [http.post("/specs", content=replace(SPEC, seed=seed).canonical_json()) for seed in range(64)]
    assert code(answers[-1]) == (503, "disk")
    assert answers[-1].json()["error"]["message"] == "its disk: No space left on device"


def test_a_flood_of_job_files_pushes_out_none_that_its_submitter_hands_in_again_after_posting(
    settings: CoordinatorSettings, chain: FakeChain
) -> None:
    """As `sentinel job post` does. No later look at the chain is needed for the file to stay."""
    mine, *junk = (replace(SPEC, seed=100 + number) for number in range(5))
    clock = itertools.count(int(NOW)).__next__
    app = create_app(replace(settings, max_unposted_specs=3, poll_seconds=3600.0, clock=clock))
    with TestClient(app) as http:

        def hand_in(spec: JobSpec) -> None:
            assert http.post("/specs", content=spec.canonical_json()).status_code == 201

        def is_kept() -> bool:
            return http.get(f"/specs/{mine.digest().hex()}").status_code == 200

        for spec in (mine, *junk):
            hand_in(spec)
        assert not is_kept()
        names = {"submitter": SUBMITTER, "budget": 1, "paramsVersion": 1, "uri": ""}
        chain.add("JobMarket", "JobPosted", jobId=2, specDigest=mine.digest(), **names)
        for spec in (mine, *junk):
            hand_in(spec)
        assert is_kept()


def test_a_spec_is_kept_under_its_digest(http: TestClient) -> None:
    body, digest = SPEC.canonical_json(), SPEC.digest().hex()
    assert code(http.get("/jobs/1/spec")) == (404, "unknown-spec")
    assert http.get("/jobs/1").json()["name"] is None
    answer = http.post("/specs", content=body)
    assert (answer.status_code, answer.json()) == (201, {"new": True, "digest": digest})
    assert http.post("/specs", content=body).json()["new"] is False
    assert http.get(f"/specs/{digest}").content == body
    assert http.get("/jobs/1/spec").content == body
    job = http.get("/jobs/1").json()
    assert (job["name"], job["stages"], job["state"], job["slots_claimed"]) == (SPEC.name, 4, "Active", 12)
    assert [seat["account"] for seat in job["seats"]] == SEATS


def test_the_list_of_jobs_is_paged(http: TestClient, chain: FakeChain, app: FastAPI) -> None:
    for job_id in range(2, 6):
        chain.add(
            "JobMarket",
            "JobPosted",
            jobId=job_id,
            submitter=SUBMITTER,
            specDigest=bytes(32),
            budget=5,
            uri="",
            paramsVersion=1,
        )
    app.state.service.indexer.tick()
    first = http.get("/jobs?limit=3").json()
    assert ([job["job_id"] for job in first["jobs"]], first["next_before"]) == ([5, 4, 3], 3)
    rest = http.get(f"/jobs?limit=3&before={first['next_before']}").json()
    assert ([job["job_id"] for job in rest["jobs"]], rest["next_before"]) == ([2, 1], None)


@pytest.mark.parametrize("body", [b"", b"{}", SPEC.canonical_json() + b"\n", b"\xff", b"[" * 60_000, b"9" * 60_000])
def test_bodies_that_are_no_spec(http: TestClient, body: bytes) -> None:
    assert code(http.post("/specs", content=body)) == (400, "bad-spec")


def test_a_body_over_the_limit_is_refused_whatever_it_says_of_its_length(http: TestClient) -> None:
    assert code(http.post("/specs", content=bytes(70_000))) == (413, "too-large")
    assert code(http.post("/specs", content=(bytes(10_000) for _ in range(10)))) == (413, "too-large")
    assert code(http.post("/jobs/1/metrics", content=bytes(70_000))) == (413, "too-large")


@pytest.mark.parametrize(
    "path",
    [
        "/jobs/2",
        "/jobs/2/spec",
        "/jobs/2/workers",
        "/jobs/2/cases",
        "/jobs/2/ledger",
        "/jobs/2/metrics",
        "/jobs/2/verdicts",
        "/jobs/2/seats/record",
    ],
)
def test_an_unknown_job(http: TestClient, path: str) -> None:
    assert code(http.get(path)) == (404, "unknown-job")


@pytest.mark.parametrize(
    "path",
    [
        "/jobs/0",
        "/jobs/x",
        "/jobs/99999999999999999999",
        "/jobs?limit=0",
        "/jobs?limit=1001",
        "/specs/ab",
        "/blobs/..%2f..%2fetc",
    ],
)
def test_parameters_out_of_bounds(http: TestClient, path: str) -> None:
    status, what = code(http.get(path))
    assert (status, what) in ((422, "bad-request"), (404, "not-found"))


def test_wrong_methods_and_paths_answer_in_the_same_form(http: TestClient) -> None:
    assert code(http.delete("/jobs")) == (405, "method-not-allowed")
    assert code(http.get("/nothing")) == (404, "not-found")


# --- who may write


def test_a_seat_taken_a_moment_ago_is_known(http: TestClient, chain: FakeChain, app: FastAPI) -> None:
    chain.add("JobMarket", "SeatTaken", jobId=1, seat=3, account=address(903), hotKey=STRANGER.address, lockId=9)
    assert post(http, "/jobs/1/metrics", metrics(1), STRANGER).status_code == 201
    chain.add("JobMarket", "SeatReleased", jobId=1, seat=3, account=address(903))
    app.state.service.indexer.tick()
    assert code(post(http, "/jobs/1/metrics", metrics(2), STRANGER)) == (403, "not-a-seat")


# --- signed writes


def test_metrics_are_merged_over_seats(http: TestClient) -> None:
    true = metrics(0, loss=1.75, tokens=400, tokens_per_second=120.0, suspects=2, bans=1)
    false = metrics(0, loss=0.1, tokens=9000, tokens_per_second=1.0, quarantines=7)
    late = dto.StepMetrics(job_id=1, step=0, issued=2000, validation_loss=2.5)
    for seat, told in ((0, false), (1, true), (2, true), (2, late)):
        assert post(http, "/jobs/1/metrics", told, SEAT_KEYS[seat]).status_code == 201
    assert post(http, "/jobs/1/metrics", metrics(2, loss=None)).status_code == 201
    answer = http.get("/jobs/1/metrics").json()
    assert answer["next_since"] == 3
    assert answer["steps"][0] == {
        "step": 0,
        "seats": 3,
        "loss": 1.75,
        "tokens": 400,
        "tokens_per_second": 120.0,
        "suspects": 2,
        "quarantines": 0,
        "bans": 1,
        "validation_loss": 2.5,
        "checkpoint": None,
        "records": [],
    }
    assert answer["steps"][1]["loss"] is None
    assert [step["step"] for step in http.get("/jobs/1/metrics?since=1").json()["steps"]] == [2]
    assert http.get("/jobs").json()["jobs"][0]["last_step"] == 2


def test_replayed_and_older_metrics(http: TestClient) -> None:
    path = "/jobs/1/metrics"
    assert post(http, path, metrics(5, issued=10)).status_code == 201
    assert code(post(http, path, metrics(5, issued=10))) == (409, "stale")
    assert code(post(http, path, metrics(5, issued=9, loss=0.0))) == (409, "stale")
    assert post(http, path, metrics(5, issued=11, loss=1.0)).status_code == 201
    assert http.get(path).json()["steps"][0]["loss"] == 1.0


PATH = "/jobs/1/metrics"
BODY = metrics(1).model_dump_json().encode()


@pytest.mark.parametrize(
    ("headers", "expected"),
    [
        ({}, (401, "unsigned")),
        ({dto.SIGNATURE_HEADER: "0x12"}, (401, "signature")),
        ({dto.SIGNATURE_HEADER: "zz"}, (401, "signature")),
        ({dto.SIGNATURE_HEADER: "0x" + "11" * 70_00}, (401, "signature")),
        (sign(STRANGER, PATH, BODY), (403, "not-a-seat")),
        (sign(SEAT_KEYS[0], PATH, BODY + b" "), (403, "not-a-seat")),
        (sign(SEAT_KEYS[0], "/jobs/1/verdicts", BODY), (403, "not-a-seat")),
        (sign(SEAT_KEYS[0], "/jobs/2/metrics", BODY), (403, "not-a-seat")),
        (sign(SEAT_KEYS[0], PATH, BODY, chain_id=1), (403, "not-a-seat")),
        (sign(SEAT_KEYS[0], PATH, BODY, market="0x" + "c9" * 20), (403, "not-a-seat")),
    ],
)
def test_writes_without_the_right_signature(
    http: TestClient, headers: dict[str, str], expected: tuple[int, str]
) -> None:
    assert code(http.post(PATH, content=BODY, headers=headers)) == expected
    assert http.get(PATH).json()["steps"] == []


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b"", (422, "bad-body")),
        (b"[]", (422, "bad-body")),
        (b'{"job_id":1}', (422, "bad-body")),
        (BODY.replace(b'"step":1', b'"step":-1'), (422, "bad-body")),
        (BODY.replace(b'"step":1', b'"step":1e3'), (422, "bad-body")),
        (BODY.replace(b'"step":1', b'"step":' + b"9" * 40), (422, "bad-body")),
        (BODY.replace(b'"loss":3.0', b'"loss":NaN'), (422, "bad-body")),
        (BODY.replace(b'"loss":3.0', b'"loss":1e999'), (422, "bad-body")),
        (BODY.replace(b'"loss":3.0', b'"loss":"3"'), (422, "bad-body")),
        (BODY.replace(b'"job_id":1', b'"job_id":2'), (400, "other-job")),
        (b"[" * 50_000, (422, "bad-body")),
    ],
)
def test_signed_bodies_that_make_no_sense(http: TestClient, body: bytes, expected: tuple[int, str]) -> None:
    assert code(post(http, PATH, body)) == expected


def test_a_step_beyond_the_job(http: TestClient) -> None:
    http.post("/specs", content=SPEC.canonical_json())
    assert code(post(http, PATH, metrics(100))) == (400, "bad-step")
    assert post(http, PATH, metrics(99)).status_code == 201


def test_writing_to_a_job_that_is_not_there(http: TestClient) -> None:
    body = BODY.replace(b'"job_id":1', b'"job_id":7')
    assert code(post(http, "/jobs/7/metrics", body)) == (404, "unknown-job")


def test_verdicts_and_quarantines(http: TestClient) -> None:
    http.post("/specs", content=SPEC.canonical_json())
    path = "/jobs/1/verdicts"
    events = [
        verdict(),
        verdict("violation", metric="l1", value_e6=9_000_000, fence_e6=3_000_000),
        verdict("quarantine"),
    ]
    assert post(http, path, batch(*events)).json()["new"] is True
    assert post(http, path, batch(*events)).json()["new"] is False  # a replay changes nothing
    assert post(http, path, batch(verdict("quarantine", step=4)), SEAT_KEYS[1]).status_code == 201
    newest = http.get(path).json()
    assert [row["event"]["kind"] for row in newest] == ["quarantine", "quarantine", "violation", "suspect"]
    assert (newest[0]["stage"], newest[0]["replica"], newest[2]["event"]["value_e6"]) == (1, 1, 9_000_000)
    assert [row["id"] for row in http.get(f"{path}?after={newest[1]['id']}").json()] == [newest[0]["id"]]
    worker = http.get("/jobs/1/workers").json()[4]
    assert (worker["suspects"], worker["violations"], worker["quarantined_at_step"], worker["quarantine_seats"]) == (
        1,
        1,
        3,
        2,
    )
    assert worker["quarantine_reason"] == "l1 9 > 3" and not worker["banned"]


def test_verdicts_that_are_refused(http: TestClient, app: FastAPI) -> None:
    path = "/jobs/1/verdicts"
    assert code(post(http, path, batch(verdict(slot=40)))) == (400, "unknown-slot")
    assert code(post(http, path, batch(verdict(), verdict(nonce=1)))) == (400, "unknown-slot")
    assert http.get(path).json() == []  # all or nothing
    many = json.dumps({"job_id": 1, "events": [verdict().model_dump()] * 129}).encode()
    assert code(post(http, path, many)) == (422, "bad-body")
    assert code(post(http, path, batch(verdict(issued=int(NOW * 1000) + 10**7)))) == (400, "clock")
    object.__setattr__(app.state.service.settings, "max_verdicts_a_seat", 1)
    assert code(post(http, path, batch(verdict(), verdict("violation")))) == (429, "too-many")


# --- money


def post_record(chain: FakeChain, step: int, amounts: dict[str, int], active_at: int) -> None:
    args = {"recordId": bytes([step]) * 32, "step": step, "activeAt": active_at, "leaves": pack_leaves(amounts)}
    chain.add("JobEscrow", "RecordPosted", jobId=1, **args)


def test_the_ledger_is_that_of_the_block_that_it_names(
    chain: FakeChain, app: FastAPI, monkeypatch: pytest.MonkeyPatch
) -> None:
    service, deposits = app.state.service, list[int]()
    store = service.store

    def read_after_a_deposit() -> Any:
        deposits.append(chain.length)
        chain.add("StakeVault", "Deposited", account=WORKERS[0], amount=1)
        service.indexer.tick()
        return store.read()

    monkeypatch.setattr(service, "store", SimpleNamespace(read=read_after_a_deposit))
    ledger = views.ledger(service, 1)
    (row,) = [one for one in ledger.rows if one.account == WORKERS[0]]
    assert (ledger.block, int(row.bonded)) == (deposits[-1], 200 + len(deposits))


def test_the_ledger_follows_the_chain(http: TestClient, chain: FakeChain, app: FastAPI) -> None:
    one, two = {WORKERS[0]: 50, SEATS[0]: 30}, {WORKERS[0]: 90, SEATS[0]: 55, address(5): 5}
    post_record(chain, 1, one, int(NOW) - 5)
    post_record(chain, 2, two, int(NOW) + 1)
    chain.add("JobEscrow", "PayClaimed", jobId=1, account=WORKERS[0], amount=20, cumulative=20)
    market, court, treasury = CONTRACTS["JobMarket"], address(77), address(78)
    case = bytes([5]) * 32
    chain.add("ViolationCourt", "CaseOpened", caseId=case, jobId=1, accused=WORKERS[4], accusedId=4, nonce=0, kind=2)
    chain.add("ViolationCourt", "ReportFiled", caseId=case, jobId=1, reporter=SEATS[0])
    chain.add("StakeVault", "Slashed", lockId=14, account=WORKERS[4], controller=market, amount=50)
    chain.add("StakeVault", "CreditAdded", account=court, source=market, amount=15)
    chain.add("StakeVault", "CreditAdded", account=treasury, source=market, amount=35)
    chain.add("StakeVault", "AccountBanned", account=WORKERS[4], controller=market)
    chain.add("JobMarket", "SlotTerminated", jobId=1, slot=4, account=WORKERS[4], nonce=0)
    chain.add("ViolationCourt", "CaseExecuted", caseId=case, jobId=1, accused=WORKERS[4], slashed=50, outcome=3)
    app.state.service.indexer.tick()
    ledger = http.get("/jobs/1/ledger").json()
    assert ledger["problems"] == []
    assert ledger["money"]["promised"] == "150" and ledger["money"]["claimed"] == "20"
    rows = {row["account"]: row for row in ledger["rows"]}
    worker = rows[WORKERS[0]]
    assert [worker[key] for key in ("earned", "claimed", "claimable", "pending")] == ["90", "20", "30", "40"]
    assert (rows[address(5)]["role"], rows[address(5)]["pending"]) == ("stranger", "5")
    banned = rows[WORKERS[4]]
    assert (banned["slashed"], banned["bonded"], banned["banned"]) == ("50", "150", True)
    assert rows[SUBMITTER]["role"] == "submitter" and rows[SEATS[0]]["role"] == "verifier"
    line = http.get("/jobs/1/workers").json()[4]
    assert (line["state"], line["banned"], line["slashed"]) == ("terminated", True, "50")
    (found,) = http.get("/jobs/1/cases").json()
    assert (found["state"], found["slot"], found["reporters"], found["slashed"]) == ("Executed", 4, 1, "50")


# --- blobs


def test_blobs(http: TestClient) -> None:
    content = bytes(range(256)) * 8000
    digest = blake3(content).hexdigest()
    assert code(http.get(f"/blobs/{digest}")) == (404, "unknown-blob")
    assert http.put(f"/blobs/{digest}", content=content).json() == {"new": True, "digest": digest}
    assert http.put(f"/blobs/{digest}", content=content).json()["new"] is False
    answer = http.get(f"/blobs/{digest}")
    assert answer.content == content
    assert answer.headers["x-content-type-options"] == "nosniff"
    assert answer.headers["content-type"] == "application/octet-stream"
    assert "attachment" in answer.headers["content-disposition"]


def test_blobs_that_are_refused_leave_nothing(http: TestClient, app: FastAPI) -> None:
    digest = "00" * 32
    assert code(http.put(f"/blobs/{digest}", content=b"x")) == (400, "wrong-digest")
    assert code(http.put(f"/blobs/{digest}", content=bytes(3_000_001))) == (413, "too-large")
    assert code(http.put(f"/blobs/{digest}", content=(bytes(500_000) for _ in range(7)))) == (413, "too-large")
    assert code(http.put("/blobs/" + "A" * 64, content=b"x")) == (422, "bad-request")
    for number in range(2):
        assert put_by(http, SEAT_KEYS[number], bytes([number]) * 2_000_000).status_code == 201
    assert code(put_by(http, SEAT_KEYS[0], b"\x09" * 2_000_000)) == (507, "full")
    folder: Path = app.state.service.blobs.folder
    assert len(list(folder.iterdir())) == 2 and app.state.service.blobs.total_bytes == 4_000_000


def test_a_client_that_stops_in_the_middle_of_a_body_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "IDLE_SECONDS", 0.01)

    class Stuck:
        async def stream(self) -> AsyncIterator[bytes]:
            yield b"half"
            await asyncio.Event().wait()

    async def read() -> list[bytes]:
        found = []
        with pytest.raises(Refusal) as caught:
            async for chunk in limits.chunks(cast(Request, Stuck())):
                found.append(chunk)
        assert caught.value.status == 408
        return found

    assert asyncio.run(read()) == [b"half"]


def put_by(http: TestClient, key: HotKey, content: bytes) -> Any:
    path = f"/blobs/{blake3(content).hexdigest()}"
    return http.put(path, content=content, headers=sign(key, path, b"", method="PUT"))


def test_strangers_take_no_room_from_seats(http: TestClient, app: FastAPI) -> None:
    """Runs need checkpoints, and reporters lose their bonds where nobody can read the evidence."""
    junk = [bytes([number]) * 1_000_000 for number in range(7)]
    for number, content in enumerate(junk):
        path = f"/blobs/{blake3(content).hexdigest()}"
        answer = put_by(http, STRANGER, content) if number % 2 else http.put(path, content=content)
        assert answer.status_code == 201
    assert app.state.service.unsigned.total_bytes == 3_000_000
    kept = [http.get(f"/blobs/{blake3(content).hexdigest()}").status_code for content in junk]
    assert kept == [404] * 4 + [200] * 3, "the newest"
    assert put_by(http, SEAT_KEYS[1], junk[6]).json()["new"], "a seat's copy is not forgotten with theirs"
    assert app.state.service.blobs.total_bytes == 1_000_000
    path = f"/blobs/{blake3(b'x').hexdigest()}"
    assert code(http.put(path, content=b"x", headers={dto.SIGNATURE_HEADER: "0x00"})) == (401, "signature")


# --- health, page, documents


def test_health_tells_what_is_wrong(http: TestClient, chain: FakeChain, app: FastAPI) -> None:
    health = http.get("/healthz")
    assert health.status_code == 200 and health.json()["indexed_block"] == chain.length - 1
    chain.broken = down()
    app.state.service.indexer.tick()
    health = http.get("/healthz")
    assert health.status_code == 503 and "does not answer" in health.json()["problem"]
    assert http.get("/jobs").status_code == 200  # what is known is still served
    chain.broken = None
    app.state.service.indexer.tick()
    assert http.get("/healthz").status_code == 200


def test_the_page_needs_nothing_from_outside(http: TestClient) -> None:
    page = http.get("/")
    assert page.status_code == 200 and page.headers["content-type"].startswith("text/html")
    assert "default-src 'self'" in page.headers["content-security-policy"]
    for path in Path("sentinel_market/web/static").glob("*.*"):
        text = path.read_text(encoding="utf-8")
        for marker in ("http://", "https://", "//cdn", "@import", "<style", "onclick="):
            assert marker not in text.replace("http://www.w3.org/2000/svg", ""), (path, marker)
        assert http.get(f"/static/{path.name}").status_code == 200
    for name in ("uPlot.iife.min.js", "uPlot.min.css"):
        assert name in page.text and http.get(f"/static/vendor/{name}").status_code == 200, "`make setup` copies it"


def test_every_route_is_documented(http: TestClient) -> None:
    schema = http.get("/openapi.json").json()
    text = Path("docs/api.md").read_text(encoding="utf-8")
    names = set(schema["components"]["schemas"])
    assert {
        "StepMetrics",
        "VerdictBatch",
        "VerdictEvent",
        "SeatsRecord",
    } <= names
    for reference in set(json.dumps(schema).split("#/components/schemas/")[1:]):
        assert reference.split('"')[0] in names
    for path, operations in schema["paths"].items():
        for method, operation in operations.items():
            assert operation.get("description"), (method, path)
            assert f"{method.upper()} {path}" in text, (method, path)
    for name in ("X-Sentinel-Signature", "unsigned", "not-a-seat", "stale", "too-large", "wrong-digest", "bad-record"):
        assert name in text
