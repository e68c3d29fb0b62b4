"""Compare the quote's time with the measured time of three small live jobs: one worker, two replicas, two stages.

The jobs run one after the other on one lab network, whose two workers and verifier ask for their default prices.
Each trains LoRA adapters of a random Llama of width 128 with `--audit sample`. `job` is the time from the posting
to the last record, and `training` the part of it after the first roster. Run this on an otherwise idle machine.
"""

import argparse
import os
import tempfile
import time
from pathlib import Path
from typing import Any, Final

from lab.bench.cost import write_tiny_model
from lab.demo.plan import DATA
from lab.harness.tables import print_table
from sentinel_market.submitter.client import Client
from sentinel_market.submitter.options import Options
from testbed.network import LabNetwork

_SHAPES: Final[dict[str, dict[str, Any]]] = {"one worker": {}, "replicas": {"replicas": 2}, "pipeline": {"stages": 2}}
_POLL_SECONDS: Final = 0.5


def measure(network: LabNetwork, client: Client, model: str, options: Options) -> list[object]:
    """Run a job to its last record, and return its rounds, and its quoted and measured seconds with their ratios."""
    quote = client.quote(model, str(DATA / "train.jsonl"), options)
    job = client.post(quote)
    posted_at = started_at = time.monotonic()
    while not (history := job.history()).job.has_ended:
        network.require_alive()
        if not history.is_training and not history.job.recorded_steps:
            started_at = time.monotonic()
        time.sleep(_POLL_SECONDS)
    ended_at = time.monotonic()
    if history.job.recorded_steps < quote.terms.steps:
        raise SystemExit(f"Job {history.job.number} has ended after only {history.job.recorded_steps} steps.")
    row: list[object] = [sum(bool(record.work) for record in history.records)]
    for quoted, measured in ((quote.seconds, ended_at - posted_at), (quote.plan.seconds, ended_at - started_at)):
        row += [f"{quoted:.0f} s", f"{measured:.0f} s", f"{measured / quoted:.2f}"]
    return row


def main() -> None:
    """Print the table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=320, help="the steps of each job")
    steps = parser.parse_args().steps
    os.environ["OMP_NUM_THREADS"] = "1"
    with (
        tempfile.TemporaryDirectory() as folder,
        LabNetwork(Path(folder, "network"), workers=2, min_pay=None) as network,
        Client(settings=network.submitter_settings) as client,
    ):
        model = write_tiny_model(Path(folder, "tiny"))
        network.start_verifiers()
        for name in ("worker-1", "worker-2"):
            network.start_worker(name)
        network.wait_until_listed()
        rows = [
            [
                name,
                *measure(
                    network, client, model, Options(steps=steps, audit="sample", allowed_workers=["any"], **shape)
                ),
            ]
            for name, shape in _SHAPES.items()
        ]
    columns = ("job, quoted", "measured", "ratio", "training, quoted", "measured", "ratio")
    print_table(("shape", "rounds", *columns), rows)


if __name__ == "__main__":
    main()
