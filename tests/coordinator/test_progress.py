"""The curve of a long run, and what is said of a run that does not move."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from fastapi import FastAPI
from fastapi.testclient import TestClient

from sentinel_market.cli.common import App
from sentinel_market.cli.main import cli
from sentinel_market.coordinator import CoordinatorSettings
from sentinel_market.court.record_watch import RecordWatch
from sentinel_market.wire import dto
from tests.coordinator.conftest import NOW, SEAT_KEYS, SEATS, SPEC, FakeChain, metrics, seats_record, verdict
from verifier.reporting.event_log import SeatEvents


def fill(settings: CoordinatorSettings, steps: int, *, pace: int = 1, silence: int = 0) -> None:
    """Steps of ``pace`` seconds each, the last one ``silence`` seconds ago. Every tenth has a held-out loss."""
    with closing(sqlite3.connect(settings.database, timeout=60)) as database, database:
        database.execute(
            """INSERT INTO metrics (job_id, step, verifier, issued, body)
            WITH RECURSIVE s(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM s WHERE n < :last)
            SELECT 1, n, :seat, 1000 * (:end - (:last - n) * :pace), json_set(:body,
                '$.loss', 1 + 3 / (1 + 9.0 * n / (:last + 1)),
                '$.validation_loss', iif(n % 10 = 9, 1.2 + 3 / (1 + 9.0 * n / (:last + 1)), NULL)) FROM s""",
            {
                "last": steps - 1,
                "seat": SEATS[0],
                "end": int(NOW) - silence,
                "pace": pace,
                "body": metrics(0).model_dump_json(),
            },
        )


def test_a_long_run_is_sampled_and_a_short_range_is_whole(http: TestClient, settings: CoordinatorSettings) -> None:
    http.app.state.service.put_spec(SPEC.canonical_json())
    assert http.get("/jobs/1/curve").json()["steps"] == []
    fill(settings, 20_000)
    curve = http.get("/jobs/1/curve").json()
    assert (curve["every"], curve["steps"][0], curve["steps"][-1]) == (20, 0, 19_999)
    assert len(curve["steps"]) <= 2003 and sum(one is not None for one in curve["validation_loss"]) >= 1000
    assert http.get("/jobs/1/curve?first=505&last=600").json()["steps"] == list(range(505, 601))
    assert http.get("/jobs/1/curve?first=600&last=505").json()["steps"] == []


@pytest.mark.parametrize(
    ("steps", "pace", "silence", "state", "kind", "words"),
    [
        (0, 1, 0, 2, "waiting", "job show 1"),
        (50, 1, 30, 2, "running", "running"),
        (50, 1, 31, 2, "silent", "31 seconds"),
        (50, 60, 600, 2, "running", "running"),
        (50, 60, 601, 2, "silent", "10 minutes"),
        (1, 1, 9000, 2, "silent", "job close NAME 1"),
        (50, 1, 0, 3, "stopped", "pay claim"),
        (100, 1, 0, 2, "running", "running"),
    ],
)
def test_status(
    http: TestClient,
    app: FastAPI,
    chain: FakeChain,
    steps: int,
    pace: int,
    silence: int,
    state: int,
    kind: str,
    words: str,
) -> None:
    service = app.state.service
    service.put_spec(SPEC.canonical_json())
    if steps:
        fill(service.settings, steps, pace=pace, silence=silence)
    chain.add("JobMarket", "JobStateChanged", jobId=1, state=state, timestamp=6)
    service.indexer.tick()
    status = http.get("/jobs/1").json()["status"]
    assert status["kind"] == kind and words in status["text"]
    last = metrics(99, issued=int(NOW * 1000) + 1, checkpoint="ab" * 32)
    for seat, finished in enumerate((False, True)):
        service.put_metrics(1, service.seat(1, SEAT_KEYS[seat].address), last)
        assert (http.get("/jobs/1").json()["status"]["kind"] == "finished") == finished


AWAY = {"team": [0, 1, 3], "away": [dto.SeatAway(seat=2, since=4)]}
SENTENCE = "The verifier in seat 2 is away since step 4. Seats 0, 1, 3 do its work."


def tell(http: TestClient, seat: int, step: int, issued: int = int(NOW * 1000), **told: Any) -> dto.JobView:
    service = http.app.state.service
    service.put_metrics(1, service.seat(1, SEAT_KEYS[seat].address), metrics(step, issued=issued, **told))
    return dto.JobView(**http.get("/jobs/1").json())


def test_it_takes_two_seats_to_say_who_is_away(http: TestClient) -> None:
    assert tell(http, 0, 6, **AWAY).status.away == []
    assert tell(http, 1, 6, **AWAY).status.away == [SENTENCE]
    assert tell(http, 2, 7, team=[0, 1, 2, 3]).status.away == [SENTENCE]
    assert tell(http, 0, 7, team=[0, 1, 2, 3]).status.away == []


def test_one_seat_can_neither_make_up_a_stop_nor_hide_one(http: TestClient) -> None:
    service = http.app.state.service
    for key, step in zip(SEAT_KEYS, (0, 0, 90), strict=True):
        service.put_seats_record(1, service.seat(1, key.address), seats_record(step))
    tell(http, 2, 90)
    tell(http, 2, 7, stopped="a lie")
    assert tell(http, 0, 7, stopped="it gives NaN").status.kind == "running"
    view = tell(http, 1, 7, stopped="it gives NaN")
    assert view.last_step == 6
    assert "after 7 steps: it gives NaN. Get the last weights: `sentinel job pull 1 DIR`" in view.status.text


def test_a_seat_tells_of_a_diverged_run(tmp_path: Path) -> None:
    coordinator = Mock()
    events = SeatEvents(tmp_path / "events.jsonl", coordinator, 1)
    events.step({"step": 6, "team": [0, 1, 3], "away": [{"seat": 2, "since": 4}], "multisets": []})
    events.step({"step": 7, "stopped": "NaN " * 999})
    events.step({"step": 7, "record": "ab" * 32, "validation_loss": float("nan")})
    events.close()
    step, stop, checkpoint = (call.args[0] for call in coordinator.post_metrics.call_args_list)
    assert (step.away, stop.stopped[:3], checkpoint.record) == (AWAY["away"], "NaN", "ab" * 32)


def test_watch_says_what_the_page_says(
    http: TestClient, settings: CoordinatorSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(settings, 1500, silence=600)
    for seat in (1, 2):
        tell(http, seat, 1499, int(NOW - 600) * 1000, **AWAY)
    event = verdict("quarantine", reason="It lied. Numbers: cosine -1")
    job = SimpleNamespace(
        state="active",
        spec_digest=b"",
        stranded=lambda now: "",
        slots_claimed=1,
        num_slots=1,
        seats_taken=1,
        num_seats=1,
    )
    coordinator = SimpleNamespace(
        job=lambda _: dto.JobView(**http.get("/jobs/1").json()),
        metrics=lambda _, since: dto.MetricsView(**http.get(f"/jobs/1/metrics?since={since}").json()),
        verdicts=lambda *_: [dto.VerdictView(id=1, verifier=SEATS[0], stage=1, replica=1, event=event)],
        spec=lambda _: SPEC,
    )
    monkeypatch.setattr(App, "reader", SimpleNamespace(market=SimpleNamespace(job=lambda _: job), now=lambda: NOW))
    monkeypatch.setattr(App, "coordinator", coordinator)
    monkeypatch.setattr(RecordWatch, "__init__", lambda *_: None)
    monkeypatch.setattr(RecordWatch, "look", lambda _: None)
    said = CliRunner().invoke(cli, ["job", "watch", "1", "--once"]).output
    assert "step 1499 " in said and "Worker 4, step 3: It lied.\n" in said and "cosine" not in said
    assert SENTENCE in said
    assert "no new step for 10 minutes" in said and "`sentinel job close NAME 1`" in said
    assert "cosine -1" in CliRunner().invoke(cli, ["job", "watch", "1", "--once", "--numbers"]).output
