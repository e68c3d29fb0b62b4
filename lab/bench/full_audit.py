"""Measure what `--audit all` adds to a round's time, and how many steps the verifier replays for each recorded one.

Four jobs run side by side on one lab network with the default contact period. Each has one worker and its own verifier,
which compute a tiny model and sleep for the rest of each step. The rounds of two jobs end at their step limit, and
those of the other two at their time limit. In each pair, `--audit sample` is the control.
"""

import argparse
import math
import os
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from lab.bench.paced import REPLAYED_MARK
from lab.bench.programs import make_model, make_spec, post_job
from lab.harness.tables import print_table
from sentinel_market.protocol.job import AuditMode, RoundsSection
from sentinel_market.protocol.market import GAP
from testbed.corpus import python_sources
from testbed.network import LabNetwork

_MODES: Final[tuple[AuditMode, ...]] = ("sample", "all")
_POLL_SECONDS: Final = 0.5


@dataclass
class Timing:
    """The first rounds of one job.

    Attributes:
        record_times: When each record was seen, from the one with the first roster on.
        recorded, replayed: The steps that were recorded, and that the verifier had computed, at the last of these.
    """

    job_id: str
    verifier: str
    record_times: dict[int, float] = field(default_factory=dict)
    recorded: int = 0
    replayed: int = 0

    @property
    def seconds(self) -> float:
        """The time of all rounds."""
        return max(self.record_times.values()) - min(self.record_times.values())

    def poll(self, network: LabNetwork) -> None:
        """Take in the job's newest record."""
        market = network.reader.market
        job = market.get_job(self.job_id)
        if job.rounds and job.rounds not in self.record_times and market.list_records(job)[-1].roster != (GAP,):
            self.record_times[job.rounds] = time.monotonic()
            self.recorded = job.recorded_steps
            self.replayed = network.get_log_file(self.verifier).read_text().count(REPLAYED_MARK)


def measure(folder: Path, *, pace: float, seconds: int, num_rounds: int) -> Iterator[list[object]]:
    """Run the jobs for `num_rounds` rounds of at least `seconds` each, and yield a row for each job."""
    steps = math.ceil(seconds / pace)
    limits = {
        "steps": RoundsSection(steps=steps, seconds=3 * seconds),
        "time": RoundsSection(steps=2 * steps, seconds=seconds),
    }
    model = make_model(10_000, width=64)
    data = python_sources().corpus(model.seq_len).to_bytes()
    cases = [(limit, audit) for limit in limits for audit in _MODES]
    timings: dict[tuple[str, AuditMode], Timing] = {}
    with LabNetwork(folder, verifiers=len(cases)) as network:
        for (limit, audit), verifier in zip(cases, network.verifier_names, strict=True):
            spec = make_spec(model, rounds=limits[limit], audit=audit, num_audits=5, steps=20 * num_rounds * steps)
            timings[limit, audit] = Timing(post_job(network, spec, data, verifier=verifier), verifier)
            worker = f"worker-{len(timings)}-0"
            network.add_staked_party(worker)
            for role, name in (("verifier", verifier), ("worker", worker)):
                network.start_program(name, ["lab.bench.paced", role, name, str(pace)])
        while running := [timing for timing in timings.values() if len(timing.record_times) <= num_rounds]:
            network.require_alive()
            for timing in running:
                timing.poll(network)
            time.sleep(_POLL_SECONDS)

    for (limit, audit), timing in timings.items():
        control = timings[limit, "sample"]
        ratio = timing.seconds / control.seconds
        step_ratio = ratio * control.recorded / timing.recorded
        row = [limit, audit, f"{timing.seconds / num_rounds:.1f} s", f"{ratio:.3f}", f"{step_ratio:.3f}"]
        yield [*row, timing.recorded, timing.replayed]


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pace", type=float, default=3.0, help="the seconds of a step, and of its replay")
    parser.add_argument("--seconds", type=int, default=90, help="the least time of a round")
    parser.add_argument("--rounds", dest="num_rounds", type=int, default=3, help="the rounds to measure")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    header = ("rounds end by", "audit", "a round", "ratio", "ratio for a step", "recorded steps", "replayed steps")
    with tempfile.TemporaryDirectory() as folder:
        print_table(header, list(measure(Path(folder), **vars(arguments))))


if __name__ == "__main__":
    main()
