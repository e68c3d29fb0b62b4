"""The page in chromium: `make test-browser`. The name of this file keeps it out of `make test`."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.integration.coordinator.support import Parties, Server

pytestmark = pytest.mark.chain


def test_the_page_of_a_running_job(parties: Parties, server: Server, tmp_path: Path) -> None:
    """`in_browser.mjs` has the assertions. It prints what must happen next, and leaves screenshots in `tmp_path`."""
    chromium = shutil.which("chromium")
    assert chromium, "chromium is not on the PATH; on Debian: apt-get install chromium"
    job, verifier = parties.post_job(stages=2), parties.verifiers[0]
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    cheat = parties.net.party(parties.net.reader.deployment.min_stake)
    roster = [job.claim(parties.workers[0], 0)]

    def train() -> None:
        roster.append(job.claim(cheat, 1))
        blob = server.client(cheat).put_blob(job.id, b"update")
        for cursor in range(12):
            server.post(cheat, job.update(roster[1], blob, cursor, loss=1_000_000 + 6_000_000 // (cursor + 1)))
        for steps, loss in ((0, 7_200_000), (10, 1_750_000)):
            server.post(verifier, job.held_out(steps=steps, loss=loss))
        job.close_round(cursor=10, roster=roster)
        server.post(verifier, job.finding(roster[1], blob, details="<b>The distance is 9.1.</b>"))

    def slash() -> None:
        job.rule(job.report(roster[1]), upheld=True)

    actions = {"train": train, "slash": slash, "stop": server.running.stop}
    command = ["node", str(Path(__file__).with_suffix(".mjs")), chromium, server.url]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as browser:
        for line in browser.stdout or ():
            actions[line.strip()]()
    assert browser.returncode == 0
