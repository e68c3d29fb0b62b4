"""Print the digests of whole local SFT and DPO runs of a tiny model, to compare two commits on one machine.

A digest covers the last checkpoint with its moments, and the curves with each loss and gradient norm.
The control is a run with a slightly higher learning rate, whose digest must differ from the first.
For the worst-rounding simulated card, start this with `python -m tests.support.simulated_cuda --other-rounding`.
"""

from __future__ import annotations

import argparse
import io
import os
import tempfile
from contextlib import chdir, redirect_stdout
from pathlib import Path
from typing import Any, Final

import sentinel_market
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.utils.blobs import digest_blob
from tests.support.models import write_model

_OPTIONS: Final = {"steps": 4, "batch_size": 4, "microbatch_size": 2, "learning_rate": 0.003, "max_tokens": 1}
_RUNS: Final[dict[str, dict[str, Any]]] = {
    "sft": {},
    "control": {"learning_rate": 0.00300001},
    "dpo": {"objective": "dpo"},
    "dpo-from-adapter": {"objective": "dpo", "adapter": "sft", "bits": 32},
    "sft-all-weights": {"method": "full", "bits": 4, "weight_decay": 0.1},
    "sft-two-stages": {"stages": 2, "bits": 2, "max_grad_norm": 0.01},
}


def _train(name: str, options: dict[str, Any]) -> str:
    """Train the model `base` in the current folder, and return the run's digest."""
    if options.get("objective") == "dpo":
        rows = [{"prompt": f"{number}+1?", "chosen": str(number + 1), "rejected": "No."} for number in range(24)]
    else:
        rows = [{"prompt": f"{number}+1?", "completion": str(number + 1)} for number in range(24)]
    with redirect_stdout(io.StringIO()):
        result = sentinel_market.tune("base", rows, out=name, **options)
    return digest_blob(result.record.checkpoint.encode(), (result.folder / "loss.csv").read_bytes())


def main() -> None:
    """Print one line for each run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--portable", action="store_true", help="add a run in the portable class")
    runs = dict(_RUNS)
    if parser.parse_args().portable:
        runs["sft-portable"] = {"compute_class": "portable"}
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        os.environ["SENTINEL_HOME"] = str(Path(folder, "home"))
        byte_tokenizer().save_pretrained(write_model(Path("base")))
        for name, options in runs.items():
            print(f"{name:18}{_train(name, _OPTIONS | options)[:16]}", flush=True)


if __name__ == "__main__":
    main()
