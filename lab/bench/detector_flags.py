"""How often does `sentinel_detector` flag honest workers, through a warm-up, a decay and a change of data?"""

import argparse
import itertools
import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor
from typing import Final

import torch

from lab.bench.mesh import Mesh, Setup, load_novels
from lab.harness.tables import print_table
from sentinel_detector import Detector
from testbed.corpus import python_sources

_COLUMNS: Final = (
    "workers in a stage",
    "restart_warmup",
    "seed",
    "checked tensors",
    "flags before the change",
    "flags after it",
    "most strikes",
    "bans",
)
# The workers in each stage, and whether the run calls `restart_warmup` when its data changes.
_CASES: Final = ((8, False), (3, False), (1, False), (1, True))


def run_honestly(setup: Setup, *, restarts_warmup: bool) -> list[object]:
    """Train on novels for half of the steps, and then on Python source code. Return one row of the table."""
    torch.set_num_threads(1)
    detector = Detector(history_size=sys.maxsize, seed=setup.seed)
    mesh = Mesh(setup, detector)

    mesh.train(load_novels().train, setup.steps // 2)
    early_flags = sum(observation.is_flagged for observation in detector.history)
    if restarts_warmup:
        detector.restart_warmup()
    mesh.train(torch.tensor(python_sources(2_000_000).train), setup.steps - mesh.step)

    flags = sum(observation.is_flagged for observation in detector.history)
    checked = sum(bool(observation.thresholds) for observation in detector.history)
    most_strikes = max(observation.strikes for observation in detector.history)
    case = [setup.replicas, "yes" if restarts_warmup else "no", setup.seed]
    return [*case, checked, early_flags, flags - early_flags, most_strikes, len(mesh.bans)]


def main() -> None:
    """Run each case with each seed, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=2000)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--processes", type=int, default=2)
    arguments = parser.parse_args()

    load_novels()  # This fails early if the text cannot be downloaded.
    with ProcessPoolExecutor(arguments.processes, mp_context=multiprocessing.get_context("spawn")) as pool:
        futures = []
        for (replicas, restarts_warmup), seed in itertools.product(_CASES, arguments.seeds):
            setup = Setup(replicas=replicas, steps=arguments.steps, seed=seed)
            futures.append(pool.submit(run_honestly, setup, restarts_warmup=restarts_warmup))
        print_table(_COLUMNS, (future.result() for future in futures))


if __name__ == "__main__":
    main()
