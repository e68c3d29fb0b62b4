"""The live page in chromium: `make test-browser`. The name of this file keeps it out of `make test`."""

from __future__ import annotations

import shutil
import socket
import subprocess
import threading
from pathlib import Path

import uvicorn
from fastapi import FastAPI

from sentinel_market.domain.job_spec import parse_job, template
from sentinel_market.domain.verdict_text import Finding, confirmed, with_numbers
from sentinel_market.wire import dto
from tests.coordinator.conftest import NOW, SEAT_KEYS, WORKERS, FakeChain, metrics, verdict
from tests.coordinator.test_progress import fill


def test_the_page_of_a_million_steps(app: FastAPI, chain: FakeChain, tmp_path: Path) -> None:
    """``in_browser.mjs`` has the assertions. It prints what must happen next, and leaves screenshots in tmp_path."""
    chromium = shutil.which("chromium")
    assert chromium, "chromium is not on the PATH; on Debian: apt-get install chromium"
    service, spec = app.state.service, parse_job(template(training__steps=1_000_000, training__epoch_steps=10_000))
    chain.events[0].args["specDigest"] = spec.digest()
    service.put_spec(spec.canonical_json())
    fill(service.settings, 999_999, silence=600)
    seat = service.seat(1, SEAT_KEYS[0].address)

    def ban() -> None:
        event = verdict("quarantine", step=400_000, reason=confirmed(with_numbers(Finding.UNCHANGED, "<b>l1 9</b>"), 3))
        service.put_verdicts(1, seat, dto.VerdictBatch(job_id=1, events=[event]))
        case = {"caseId": bytes(32), "jobId": 1, "accused": WORKERS[4]}
        chain.add("ViolationCourt", "CaseOpened", **case, accusedId=4, nonce=0, kind=2)
        chain.add("ViolationCourt", "CaseExecuted", **case, outcome=3, slashed=50 * 10**18)
        chain.add("StakeVault", "AccountBanned", account=WORKERS[4])

    def finish() -> None:
        service.put_metrics(1, seat, metrics(999_999, issued=int(NOW * 1000), loss=1.3, checkpoint="ab" * 32))

    def stop() -> None:
        server.should_exit = True
        thread.join()

    listener = socket.create_server(("127.0.0.1", 0))
    url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    server = uvicorn.Server(uvicorn.Config(app, log_level="warning", ws="none"))
    thread = threading.Thread(target=server.run, args=([listener],))
    thread.start()
    command = ["node", str(Path(__file__).with_suffix(".mjs")), chromium, url]
    try:
        with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as browser:
            for line in browser.stdout or ():
                {"ban": ban, "finish": finish, "stop": stop}[line.strip()]()
    finally:
        stop()
    assert browser.returncode == 0
