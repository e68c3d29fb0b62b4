"""Workers that sleep, or are slow for a while, come back to a live swarm by themselves."""

import os
import signal
import time
from dataclasses import replace

import pytest

from lab.bench.programs import make_spec, process_tree, run_job
from sentinel_market.protocol.causes import SENTENCES, Cause
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import Job, LeaseId
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.job_time import JobWorkload
from sentinel_market.submitter.quoting.rounds import plan_rounds
from testbed.corpus import small_llama
from testbed.machines import MACHINES

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.live, pytest.mark.timeout(900)]

SLEEP_SECONDS = 120
SLEEPER, SLOW = LeaseId(0, 1), LeaseId(1, 1)


def is_paid(job: Job, lease: LeaseId) -> bool:
    return lease in job.holders and job.holders[lease].earned > 0


def test_a_sleeping_and_a_slow_worker_are_paid_again_with_the_default_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    model = small_llama(dim=32, num_layers=2, num_heads=4, num_kv_heads=2, ffn_dim=96, seq_len=32)
    spec = make_spec(model, rounds=RoundsSection(steps=1), num_audits=1, replicas=3, steps=3000)
    workload = JobWorkload(spec=spec, worker=MACHINES["cpu"], verifier=MACHINES["cpu"])
    spec = replace(spec, rounds=plan_rounds(workload, Options(), steps=1))

    # A slowed step takes ten times the pace, which is longer than any round waits.
    with run_job(spec, pace=spec.rounds.seconds / 4) as running:
        network = running.network
        running.wait_until(lambda job: is_paid(job, SLEEPER) and is_paid(job, SLOW))
        sleeping, slow_pid = process_tree(network.pids()["worker-0"]), network.pids()["worker-1"]
        wake_at = time.monotonic() + SLEEP_SECONDS
        os.kill(slow_pid, signal.SIGUSR1)
        for process in sleeping:
            process.suspend()
        try:
            running.wait_until(lambda job: SLOW not in job.holders)
            os.kill(slow_pid, signal.SIGUSR2)
            running.wait_until(lambda job: SLEEPER not in job.holders and time.monotonic() >= wake_at)
        finally:
            for process in sleeping:
                process.resume()

        running.wait_until(lambda job: is_paid(job, LeaseId(0, 2)) and is_paid(job, LeaseId(1, 2)))

        for name in ("worker-0", "worker-1"):
            print(network.get_log_file(name).read_text())  # noqa: T201
            assert network.reader.vault.get_account(network.identities[name].account).stake == network.funds
        # The slow worker leaves when it is asked to, or learns of its drop first. It names the cause either way.
        assert SENTENCES[Cause.LAGGARD] in network.get_log_file("worker-1").read_text()
