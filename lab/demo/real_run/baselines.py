"""The local runs with which the pipelines are compared. They read as many tokens, and have the same recipe."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from lab.demo.real_run.inputs import BATCH_SIZE, REPLICAS, SEQ_LEN, STAGES, list_tune_arguments
from lab.demo.real_run.summary import JobSummary
from sentinel_market.train.output.record import RECORD_FILE
from sentinel_market.utils.errors import FatalError

WHOLE_REPLICAS: Final = "whole-replicas"
"""One whole replica for each of the job's workers. They have the job's global batch and local steps."""
LOCAL: Final = "local"
"""One replica, with the batch of one pipeline."""
BATCH_SIZES: Final = {WHOLE_REPLICAS: BATCH_SIZE // STAGES, LOCAL: BATCH_SIZE}


def train_baselines(folder: Path, job: JobSummary) -> None:
    """Train the unfinished baselines in `folder` side by side. Raises FatalError if one fails."""
    options = {
        WHOLE_REPLICAS: [f"--replicas={REPLICAS * STAGES}", f"--local-steps={round(job.mean_update_steps)}"],
        LOCAL: ["--optimizer=muon"],
    }
    environment = os.environ | {"OMP_NUM_THREADS": "1"}  # As the workers have, and the two runs share the cores.
    with ExitStack() as stack:
        processes = {}
        for name, batch_size in BATCH_SIZES.items():
            if (folder / name / RECORD_FILE).exists():
                continue
            command = [sys.executable, "-m", "sentinel_market", *list_tune_arguments(folder)]
            command += [f"--batch-size={batch_size}", f"--steps={job.tokens // (batch_size * SEQ_LEN)}"]
            command += [*options[name], f"--out={folder / name}", "--local", "--yes"]
            log = stack.enter_context((folder / f"{name}.log").open("a"))
            processes[name] = stack.enter_context(subprocess.Popen(command, env=environment, stdout=log, stderr=log))
            stack.callback(processes[name].terminate)
        for name, process in processes.items():
            if process.wait():
                raise FatalError(f"a baseline has failed; see {folder / name}.log, and go on with --report {folder}")
