"""Measure the traffic and the CPU seconds of each role with 1, 4 and 16 replicas.

The adapter has 1 M parameters, and nothing is paced. All figures are for the time in which each replica does one step.
So a worker's should stay the same, and the others should grow no faster than the replicas.
"""

from __future__ import annotations

import argparse
import statistics

from lab.bench.programs import VERIFIER, RunningJob, cpu_seconds, make_model, run_job
from lab.harness.tables import print_table
from sentinel_market.train.config.spec import ModelSection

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


def measure(model: ModelSection, replicas: int) -> list[str]:
    """Return a row of the table. The first round is left out, because it has the start-up and the qualifying audits."""
    steps = replicas * _ROUNDS * _ROUND_STEPS
    with run_job(model, steps=steps, replicas=replicas, round_steps=_ROUND_STEPS, num_audits=_ROUNDS) as running:
        first = running.wait_until(lambda job: job.recorded_steps > 0).recorded_steps
        before = _totals(running)
        running.wait_until(lambda job: job.has_ended)
        after = _totals(running)
    parallel_steps = (steps - first) / replicas
    cells = []
    for role, (cpu_before, bytes_before) in before.items():
        cpu_after, bytes_after = after[role]
        seconds = (cpu_after - cpu_before) / parallel_steps
        megabytes = (bytes_after - bytes_before) / parallel_steps / 1e6
        cells.append(f"{seconds:.3f} s, {megabytes:.2f} MB")
    return [str(replicas), *cells]


def main() -> None:
    """Print one row for each number of replicas."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--replicas", type=int, nargs="+", default=[1, 4, 16])
    arguments = parser.parse_args()
    model = make_model(1_000_000)
    rows = (measure(model, replicas) for replicas in arguments.replicas)
    print_table(("replicas", "a worker", "verifier", "coordinator and chain"), rows)


if __name__ == "__main__":
    main()
