"""Compare the CPU time of a local run's step with that of transformers' `Trainer`, with a real vocabulary.

The model and the recipe are those of `pretraining`, with a vocabulary of 49,152. That makes 7M parameters, and the
head and the loss take most of a step. Each trainer runs in a new process with one thread, and the two take turns.
"""

from __future__ import annotations

import argparse
import contextlib
import io
import os
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

from transformers import AutoConfig

from lab.bench import pretraining
from lab.harness.tables import print_table


def time_steps(folder: Path, steps: int, *, is_ours: bool) -> float:
    """Return the median CPU seconds from the start of a step to the start of the next. The first step is left out."""
    from transformers import Trainer

    from sentinel_market.train.loop import LocalRun

    owner, name = (LocalRun, "_train_step") if is_ours else (Trainer, "get_batch_samples")
    original: Callable[..., Any] = getattr(owner, name)
    starts = []

    def start_step(*args: Any, **kwargs: Any) -> Any:
        starts.append(time.process_time())
        return original(*args, **kwargs)

    train = pretraining.train_with_sentinel if is_ours else pretraining.train_with_trainer
    with patch.object(owner, name, start_step), contextlib.redirect_stdout(io.StringIO()):
        train(folder, Path(tempfile.mkdtemp(dir=folder)), steps, 0)
    return median(end - start for start, end in pairwise(starts[1:]))


def main() -> None:
    """Print a table in Markdown."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=7)
    parser.add_argument("--repeats", type=int, default=1)
    parser.add_argument("--vocab-size", type=int, default=49_152)
    args = parser.parse_args()
    rows = []
    with tempfile.TemporaryDirectory() as directory:
        folder = Path(directory)
        os.environ.update(OMP_NUM_THREADS="1", SENTINEL_HOME=str(folder / "home"))
        pretraining.write_inputs(folder, 200_000)
        AutoConfig.from_pretrained(folder / "model", vocab_size=args.vocab_size).save_pretrained(folder / "model")
        with ProcessPoolExecutor(1, get_context("spawn"), max_tasks_per_child=1) as pool:
            for _ in range(args.repeats):
                ours = pool.submit(time_steps, folder, args.steps, is_ours=True).result()
                theirs = pool.submit(time_steps, folder, args.steps, is_ours=False).result()
                rows.append((f"{ours:.2f}", f"{theirs:.2f}", f"{ours / theirs:.2f}"))
    print_table(("our CPU seconds", "Trainer's", "ratio"), rows)


if __name__ == "__main__":
    main()
