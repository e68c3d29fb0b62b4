"""The JSON of the public page."""

from __future__ import annotations

from typing import Any

import httpx
import pytest

from tests.integration.coordinator.support import Parties, Server, wait_until

pytestmark = pytest.mark.chain


def test_the_page_follows_a_job(parties: Parties, server: Server) -> None:
    job, verifier = parties.post_job(stages=2), parties.verifiers[0]
    number = job.read().number

    def get(path: str = f"/api/jobs/{number}") -> Any:
        return httpx.get(server.url + path, trust_env=False, timeout=60).raise_for_status().json()

    assert "job file" in get()["waits_for"]
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    first, cheat = parties.workers[0], parties.net.party(parties.net.reader.deployment.min_stake)
    roster = [job.claim(first, 0), job.claim(cheat, 1)]
    blob = server.client(cheat).put_blob(job.id, b"update")
    for cursor, loss in ((0, 3_000_000), (1, 9_000_000), (1, 2_500_000)):
        server.post(cheat, job.update(roster[1], blob, cursor, loss=loss))
    for reporter, loss in zip(parties.verifiers, (2_000_000, 3_000_000), strict=True):
        server.post(reporter, job.held_out(steps=2, loss=loss))
    job.close_round(cursor=2, roster=roster)
    server.post(verifier, job.finding(roster[1], blob, details="The distance is 9.1, and the threshold 1.2."))
    job.rule(job.report(roster[1]), upheld=True)

    wait_until(lambda: [finding["case"] for finding in get()["findings"]] == ["upheld"])
    wait_until(lambda: get()["waits_for"] == "The job waits for a worker for stage 1.")
    view = get()
    assert view["training_loss"] == [[1, 3.0], [2, 2.5]]
    assert view["held_out_loss"] == [[2, 2.5]]
    assert [(slot["state"], slot["worker"]) for slot in view["grid"][0]] == [
        ("on the roster", first.account),
        ("vacant", None),
    ]
    assert view["findings"][0]["worker"] == cheat.account
    assert "9.1" in view["findings"][0]["details"]
    assert (view["summary"]["recorded_steps"], view["summary"]["paid"]) == (2, "0.08 TEST")
    assert get("/api/jobs")[0] == view["summary"]
    assert all(summary["number"] < number for summary in get(f"/api/jobs?before={number}"))
