"""How much of a verifier's uplink do checkpoints take, and does the coordinator's storage stop growing?

The job is one of 70B parameters with a smaller adapter and shorter times. There a step takes 84 s, and the upload of a
checkpoint at 20 Mbit/s takes 12 steps. Here the verifier's link is slowed until that ratio is the same.
"""

from __future__ import annotations

import argparse
import sqlite3
import time
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from lab.bench.link import Link
from lab.bench.programs import VERIFIER, make_model, run_job
from sentinel_market.protocol.costs.workload import CHECKPOINT_BYTES_PER_PARAMETER
from sentinel_market.protocol.market import Job
from sentinel_market.submitter.quoting.rounds import choose_checkpoint_steps

_STEPS_PER_UPLOAD = 12
_ROUND_STEPS = 8
_LINES = 15


@dataclass(frozen=True)
class Storage:
    """What the coordinator holds of a job.

    Attributes:
        blobs: The size of each blob but the training data, by its digest.
    """

    blobs: dict[str, int]
    message_bytes: int


def read_storage(directory: Path) -> Storage:
    """Read the accounts of a coordinator that has one job."""
    path = next(directory.rglob("coordinator.sqlite3"))
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as database:
        blobs = dict(database.execute("SELECT digest, size FROM blobs WHERE role != 'submitter'"))
        (message_bytes,) = database.execute("SELECT total(length(text)) FROM messages").fetchone()
    return Storage(blobs, int(message_bytes))


def measure(*, trained: int, steps: int, pace: float, checkpoint_steps: int | None) -> None:
    """Run the job, and print the storage as it goes, and then the share of the uplink."""
    model = make_model(trained)
    checkpoint_bytes = CHECKPOINT_BYTES_PER_PARAMETER * model.trained_in_stage(1)
    upload_seconds = _STEPS_PER_UPLOAD * pace
    checkpoint_steps = checkpoint_steps or choose_checkpoint_steps(upload_seconds, pace)
    print(f"A checkpoint has {checkpoint_bytes / 1e6:.2f} MB, and is uploaded every {checkpoint_steps} steps.")
    print("steps  blobs in MB, now  and at most since the line above  messages in MB", flush=True)
    seen: dict[str, int] = {}
    next_line, peak = 0.0, 0

    with run_job(
        model,
        steps=steps,
        replicas=1,
        round_steps=_ROUND_STEPS,
        num_audits=20,
        pace=pace,
        checkpoint_steps=checkpoint_steps,
        verifier_link=partial(Link, up=8 * checkpoint_bytes / upload_seconds / 1e6),
    ) as running:

        def observe(job: Job) -> bool:
            nonlocal next_line, peak
            storage = read_storage(running.network.directory)
            seen.update(storage.blobs)
            peak = max(peak, stored := sum(storage.blobs.values()))
            if job.recorded_steps >= next_line or job.has_ended:
                columns = f"{stored / 1e6:16.1f}  {peak / 1e6:32.1f}  {storage.message_bytes / 1e6:14.2f}"
                print(f"{job.recorded_steps:5}  {columns}", flush=True)
                next_line, peak = next_line + steps / _LINES, 0
            return job.has_ended

        job = running.wait_until(observe)
        seconds = time.monotonic() - running.step_times(running.workers[0])[0]
        uplink = running.links[VERIFIER].up

    uploads = [size for size in seen.values() if size >= checkpoint_bytes]
    busy_seconds, total_seconds = 8 * sum(uploads) / uplink.rate, 8 * uplink.total_bytes / uplink.rate
    print(
        f"{len(uploads)} of {job.rounds} records had their checkpoint uploaded. That took "
        f"{busy_seconds / seconds:.3f} of the verifier's uplink time, and {busy_seconds / (steps * pace):.3f} of it "
        f"at the full pace. With votes and reads of the chain it was {total_seconds / seconds:.3f}. "
        f"With its history, the job would store {sum(seen.values()) / 1e6:.1f} MB of blobs."
    )


def main() -> None:
    """Run the job that the arguments describe."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trained", type=int, default=200_000, help="the parameters of the adapter")
    parser.add_argument("--steps", type=int, default=900)
    parser.add_argument("--pace", type=float, default=0.13, help="the seconds of a step")
    parser.add_argument("--checkpoint-steps", type=int, help="by default what the quote chooses")
    measure(**vars(parser.parse_args()))


if __name__ == "__main__":
    main()
