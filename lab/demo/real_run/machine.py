"""Runs a `sentinel` command as on a worker's machine: `python -m lab.demo.real_run.machine COMMAND...`.

After SIGUSR1, the worker negates its activations from its next round on.
"""

import signal
from functools import partial
from unittest import mock

from torch import Tensor

from lab.attacks.trainers import FlippedActivations
from sentinel_market.cli.main import main as run_sentinel
from worker.service import serve


class _Trainer(FlippedActivations):
    will_lie = False
    _has_begun_lying = False

    @property
    def is_lying(self) -> bool:
        return self._has_begun_lying

    def load_weights(self, weights: Tensor) -> None:
        super().load_weights(weights)  # A round begins with this call.
        self._has_begun_lying = self.will_lie


def main() -> None:
    """Run the command with a trainer that is honest until the signal."""
    signal.signal(signal.SIGUSR1, lambda *_: setattr(_Trainer, "will_lie", True))
    with mock.patch("worker.service.serve", partial(serve, trainer_class=_Trainer)):
        run_sentinel()


if __name__ == "__main__":
    main()
