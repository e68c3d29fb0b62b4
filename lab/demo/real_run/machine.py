"""Runs a `sentinel` command as on a worker's machine: `python -m lab.demo.real_run.machine SLOWDOWN COMMAND...`.

The worker sleeps after each computation, so that it takes SLOWDOWN times as long, and it lists that lower speed.
After SIGUSR1, the worker negates its activations from its next round on.
"""

import signal
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

from torch import Tensor

from lab.attacks.trainers import FlippedActivations
from lab.demo.real_run.cards import BUSY_FILE
from sentinel_market.cli.main import main as run_sentinel
from sentinel_market.estimates.hardware import Hardware
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.process.measurement import measure_devices
from sentinel_market.utils.settings import load_settings
from worker.service import serve


class _Trainer(FlippedActivations):
    slowdown = 1
    will_lie = False
    _has_begun_lying = False

    @property
    def is_lying(self) -> bool:
        return self._has_begun_lying

    def load_weights(self, weights: Tensor) -> None:
        super().load_weights(weights)  # A round begins with this call.
        self._has_begun_lying = self.will_lie

    def _compute[T](self, function: Callable[..., T], *args: object, num_passes: int = 1) -> list[T]:
        start = time.monotonic()
        results = super()._compute(function, *args, num_passes=num_passes)
        seconds = time.monotonic() - start
        time.sleep((self.slowdown - 1) * seconds)
        if self.cursor is not None:
            with (load_settings().home / BUSY_FILE).open("a") as file:
                print(self.slowdown * seconds, file=file)
        return results


def _measure_slower_devices(*args: Any) -> Hardware:
    hardware = measure_devices(*args)
    speeds = hardware.model_dump(include={"fp32_flops", "half_flops", "portable_flops"})
    return hardware.model_copy(update={name: flops // _Trainer.slowdown for name, flops in speeds.items()})


def main() -> None:
    """Run the command with a trainer that is honest until the signal."""
    _Trainer.slowdown = int(sys.argv.pop(1))
    signal.signal(signal.SIGUSR1, lambda *_: setattr(_Trainer, "will_lie", True))
    with (
        mock.patch("worker.service.serve", partial(serve, trainer_class=_Trainer)),
        mock.patch("sentinel_market.node.process.measurement.measure_devices", _measure_slower_devices),
        # It asks the usual price, but it stays although the shared cores lower its hourly pay.
        mock.patch.object(JobPolicy, "min_hourly_pay", 0),
    ):
        run_sentinel()


if __name__ == "__main__":
    main()
