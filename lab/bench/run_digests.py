"""Print the digests of whole SFT and pretraining runs of tiny models, to compare two commits on one machine.

A digest covers the last checkpoint with its moments. That of a local run also covers each loss and gradient norm.
The control is a run with a slightly higher learning rate, whose digest must differ from the first.
`--live` needs OMP_NUM_THREADS=1 and the variables of `with_deterministic_settings`, as the tests set them.
For the worst-rounding simulated card, start this with `python -m testbed.simulated_cuda --other-rounding`.
"""

import argparse
import csv
import io
import os
import tempfile
from contextlib import chdir, redirect_stdout
from pathlib import Path
from typing import Any, Final

import sentinel_market
from sentinel_market.engine.compute.classes import apply_settings
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.blobs import digest_blob
from testbed.honest import build_stages
from testbed.localnet import run_localnet
from testbed.market import Market, make_spec, run_market
from testbed.models import load_test_model, write_model

_OPTIONS: Final = {"steps": 4, "batch_size": 4, "microbatch_size": 2, "learning_rate": 0.003, "max_tokens": 1}
_RUNS: Final[dict[str, dict[str, Any]]] = {
    "sft": {},
    "control": {"learning_rate": 0.00300001},
    "sft-from-adapter": {"adapter": "sft", "bits": 32},
    "sft-all-weights": {"method": "full", "bits": 4, "weight_decay": 0.1},
    "sft-two-stages": {"stages": 2, "bits": 2, "max_grad_norm": 0.01},
    "pretraining": {"seq_len": 32},
    "pretraining-swarm": {"seq_len": 32, "replicas": 2, "local_steps": 2},
}
_LIVE_JOBS: Final = {"live-two-stages": (2, 1), "live-swarm": (1, 2)}
"""The stages and the replicas of each job."""


def _train(name: str, options: dict[str, Any]) -> str:
    """Fine-tune the model `base` in the current folder, or pretrain a tiny model. Return the run's digest."""
    if name.startswith("pretraining"):
        model = tiny_model()
        rows = [{"text": f"{number} and one more are {number + 1}."} for number in range(96)]
    else:
        model = Path("base")
        rows = [{"prompt": f"{number}+1?", "completion": str(number + 1)} for number in range(24)]
    with redirect_stdout(io.StringIO()):
        result = sentinel_market.tune(model, rows, out=name, **options)
    with (result.folder / "loss.csv").open() as curves:
        steps = [(row["train/loss"], row["train/grad_norm"]) for row in csv.DictReader(curves)]
    return digest_blob(result.record.checkpoint.encode(), repr(steps).encode())


def _train_live(market: Market, *, stages: int, replicas: int) -> str:
    """Train the model `base` with real workers and a real verifier, and return the digest of the job's last state."""
    spec = make_spec(load_test_model("base"), steps=4, stages=stages, replicas=replicas, eval_sequences=0)
    verifier = market.start_verifier().party
    for slot in range(stages * replicas):
        market.start_worker(slot=slot)
    records = market.wait_for_end(market.post(spec, verifier))
    if any(len(record.work) not in (0, stages * replicas) for record in records):
        raise SystemExit("A worker has missed a round, which changes the bits. Repeat this on an idle machine.")
    return digest_blob(*(state.digest().encode() for state in market.checkpoint(records[-1], build_stages(spec))))


def main() -> None:
    """Print one line for each run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--portable", action="store_true", help="add a run in the portable class")
    parser.add_argument("--live", action="store_true", help="add a pipeline and two replicas on a local chain")
    arguments = parser.parse_args()
    runs = dict(_RUNS)
    if arguments.portable:
        runs["sft-portable"] = {"compute_class": "portable"}
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        os.environ["SENTINEL_HOME"] = str(Path(folder, "home"))
        byte_tokenizer().save_pretrained(write_model(Path("base")))
        for name, options in runs.items():
            print(f"{name:18}{_train(name, _OPTIONS | options)[:16]}", flush=True)
        if arguments.live:
            apply_settings(threads=1)
            with run_localnet(Path(folder)) as localnet:
                for name, (stages, replicas) in _LIVE_JOBS.items():
                    with run_market(localnet, Path(folder, name)) as market:
                        print(f"{name:18}{_train_live(market, stages=stages, replicas=replicas)[:16]}", flush=True)


if __name__ == "__main__":
    main()
