"""Does a worker's traffic grow with the replicas of its swarm?

The proxy counts one worker's bytes in both directions, with their headers, from the start of its second update to that
of its last. The adapter has 1 M parameters. Each update sleeps equally long, because some requests follow the clock.
"""

from __future__ import annotations

import argparse
from collections import Counter

from lab.bench.programs import make_model, make_spec, run_job
from lab.harness.tables import print_table
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.train.config.spec import ModelSection

_ROUNDS = 3
_PACE = 20.0
_WORKER = "worker-0"
_KINDS = {
    "PUT blobs": "update",
    "GET blobs": "merged update",
    "POST feed": "feed",
    "GET feed": "feed",
    "PUT status": "statuses",
    "POST ": "chain",
}
_COLUMNS = (*dict.fromkeys(_KINDS.values()), "other")


def measure(model: ModelSection, replicas: int) -> list[object]:
    """Return a row of the table, with the bytes of a round."""
    rounds = RoundsSection(steps=1, seconds=900, checkpoint_steps=1000)
    spec = make_spec(model, rounds=rounds, num_audits=0, replicas=replicas, steps=100 * replicas)
    with run_job(spec, pace=_PACE) as running:
        running.wait_until(lambda _: len(running.read_times(_WORKER)) > 1)
        before = running.links[_WORKER].traffic.copy()
        job = running.wait_until(lambda _: len(running.read_times(_WORKER)) > 1 + _ROUNDS)
        traffic, starts = running.links[_WORKER].traffic - before, running.read_times(_WORKER)
    assert job.recorded_steps == replicas * (1 + _ROUNDS), "a replica has missed a round"
    by_kind: Counter[str] = Counter()
    for route, num_bytes in traffic.items():
        by_kind[_KINDS.get(route, "other")] += num_bytes // _ROUNDS
    sizes = [*(by_kind[kind] for kind in _COLUMNS), by_kind.total()]
    return [replicas, f"{(starts[-1] - starts[1]) / _ROUNDS:.0f}", *(f"{size:,}" for size in sizes)]


def main() -> None:
    """Print one row for each number of replicas."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--replicas", type=int, nargs="+", default=[2, 16])
    arguments = parser.parse_args()
    model = make_model(1_000_000)
    rows = (measure(model, replicas) for replicas in arguments.replicas)
    print_table(("replicas", "s a round", *_COLUMNS, "all"), rows)


if __name__ == "__main__":
    main()
