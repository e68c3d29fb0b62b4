"""Bytes and CPU seconds of each role with 1, 4 and 16 replicas. `python -m lab.bench.scaling`

The adapter has 1 M parameters, and nothing is paced. All figures are for the time in which each replica does one step.
So a worker's should stay the same, and the others should grow no faster than the replicas.
"""

from __future__ import annotations

import statistics

from lab.bench.programs import VERIFIER, RunningJob, cpu_seconds, make_model, run_job
from sentinel_market.config.job import ModelSection

_ROUND_STEPS = 8
_ROUNDS = 5


def _totals(running: RunningJob) -> dict[str, tuple[float, float]]:
    """Return the CPU seconds and the bytes of each role so far. A worker's are the mean of all workers."""
    cpu = cpu_seconds(running.network.pids())
    traffic = {name: link.up.total_bytes + link.down.total_bytes for name, link in running.links.items()}
    return {
        "a worker": (
            statistics.mean(cpu[name] for name in running.workers),
            statistics.mean(traffic[name] for name in running.workers),
        ),
        "verifier": (cpu[VERIFIER], traffic[VERIFIER]),
        "coordinator and chain": (cpu["coordinator"] + cpu["chain"], sum(traffic.values())),
    }


def measure(model: ModelSection, replicas: int) -> str:
    """Return a row of the table. The first round is left out, because all its workers are new and are audited."""
    steps = replicas * _ROUNDS * _ROUND_STEPS
    with run_job(model, steps=steps, replicas=replicas, round_steps=_ROUND_STEPS, num_audits=steps // 10) as running:
        first = running.wait_until(lambda job: job.recorded_steps > 0).recorded_steps
        before = _totals(running)
        running.wait_until(lambda job: job.has_ended)
        after = _totals(running)
    parallel_steps = (steps - first) / replicas
    cells = [
        f"{(after[role][0] - cpu) / parallel_steps:.3f} s, {(after[role][1] - traffic) / parallel_steps / 1e6:.2f} MB"
        for role, (cpu, traffic) in before.items()
    ]
    return f"| {replicas} | {' | '.join(cells)} |"


if __name__ == "__main__":
    section = make_model(1_000_000)
    print("| replicas | a worker | verifier | coordinator and chain |\n|---|---|---|---|")
    for count in (1, 4, 16):
        print(measure(section, count), flush=True)
