"""How much of a GPU's speed does a worker keep on a home link?

Steps and audits sleep until they take as long as on a GPU. The rest runs for real: quantizing, the optimizer,
digests, the upload, the verifier's checks, the records and the download of a merged checkpoint.
"""

from __future__ import annotations

import argparse
import statistics
from dataclasses import dataclass
from functools import partial
from itertools import pairwise

from lab.bench.link import Link
from lab.bench.programs import VERIFIER, make_model, run_job


@dataclass(frozen=True, kw_only=True)
class PaceCase:
    """A job to measure. `trained` counts its trainable parameters, and `pace` is in seconds a step."""

    trained: int
    pace: float
    replicas: int
    round_steps: int
    rounds: int


CASES = {
    "11M": PaceCase(trained=11_000_000, pace=2.2, replicas=1, round_steps=6, rounds=10),
    "42M": PaceCase(trained=42_000_000, pace=5.3, replicas=1, round_steps=5, rounds=10),
    "11Mx4": PaceCase(trained=11_000_000, pace=2.2, replicas=4, round_steps=55, rounds=2),
}
HOME_LINK = partial(Link, up=20, down=100, round_trip=0.1)


def measure(case: PaceCase) -> str:
    """Return a line with the share of the pace that the workers keep."""
    model = make_model(case.trained)
    measured_steps = case.rounds * case.round_steps
    steps = case.replicas * (measured_steps + 1)
    with run_job(
        model,
        steps=steps,
        replicas=case.replicas,
        round_steps=case.round_steps,
        num_audits=min(20, measured_steps // 5),
        pace=case.pace,
        worker_link=HOME_LINK,
    ) as running:
        job = running.wait_until(lambda job: job.has_ended)
        times = [running.step_times(worker) for worker in running.workers]
        flags = running.network.get_log_file(VERIFIER).read_text().count("has passed its audit, though")
        uploaded = statistics.mean(running.links[worker].up.total_bytes for worker in running.workers)
    share = statistics.mean((len(starts) - 1) * case.pace / (starts[-1] - starts[0]) for starts in times)
    usual_step = statistics.median(later - start for starts in times for start, later in pairwise(starts))
    return (
        f"{model.trained_in_stage(1) / 1e6:.1f} M trained, {case.replicas} x {measured_steps} steps, "
        f"{job.rounds} records: {share:.3f} of the pace. The median step keeps {case.pace / usual_step:.3f}, "
        f"and uploads {uploaded / (measured_steps + 1) / 1e6:.2f} MB. The screen flagged {flags} steps."
    )


def main() -> None:
    """Print one line for each case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", choices=list(CASES), default=list(CASES))
    for name in parser.parse_args().cases:
        print(measure(CASES[name]), flush=True)


if __name__ == "__main__":
    main()
