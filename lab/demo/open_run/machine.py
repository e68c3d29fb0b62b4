"""Runs a `sentinel` command as on a volunteer's machine: `python -m lab.demo.open_run.machine NAME COMMAND...`.

SIGUSR1 makes the volunteer slow down or cheat, if that is its fate. SIGUSR2 gives it back its speed.
"""

import signal
import sys
import time
from functools import partial
from typing import Any, Final
from unittest import mock

from torch import Tensor

from lab.demo.open_run.cast import VOLUNTEERS
from sentinel_market.cli.main import main as run_sentinel
from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.node.process.job_process import list_classes
from worker.service import serve
from worker.trainer import StageTrainer

_SLOW_STEP_SECONDS: Final = 25.0
"""No round waits this long."""


def main() -> None:
    """Run the command with the volunteer's speed and compute class."""
    name = sys.argv.pop(1)
    volunteer = next(volunteer for volunteer in VOLUNTEERS if volunteer.name == name)

    class Trainer(StageTrainer):
        is_disturbed = False

        def step_locally(self, lr: float, config: TrainingConfig) -> float:
            is_slow = self.is_disturbed and volunteer.fate == "slows down"
            due_at = time.monotonic() + (_SLOW_STEP_SECONDS if is_slow else volunteer.step_seconds)
            norm = super().step_locally(lr, config)
            time.sleep(max(0.0, due_at - time.monotonic()))
            return norm

        def compute_pseudo_gradient(self, weights: Tensor) -> Tensor:
            change = super().compute_pseudo_gradient(weights)
            return -change if self.is_disturbed and volunteer.fate == "cheats" else change

    def list_own_classes(*arguments: Any) -> tuple[ComputeClass, ...]:
        return tuple(item for item in list_classes(*arguments) if item.is_portable or not volunteer.is_portable)

    signal.signal(signal.SIGUSR1, lambda *_: setattr(Trainer, "is_disturbed", True))
    signal.signal(signal.SIGUSR2, lambda *_: setattr(Trainer, "is_disturbed", False))
    with (
        mock.patch("worker.service.serve", partial(serve, trainer_class=Trainer)),
        mock.patch("sentinel_market.node.process.measurement.list_classes", list_own_classes),
    ):
        run_sentinel()


if __name__ == "__main__":
    main()
