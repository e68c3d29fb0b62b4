"""Run the real worker or verifier with steps and audits that take as long as on a GPU.

This is no benchmark itself. `lab.bench.programs` starts it as a process.
"""

import argparse
import signal
import time
from pathlib import Path
from typing import Any
from unittest import mock

from torch import Tensor

from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.participant import open_participant
from sentinel_market.protocol.listing import ANY_SUBMITTER
from sentinel_market.utils.settings import load_settings
from sentinel_market.verification.computation import Computation
from sentinel_market.verification.replay import Replay, replay_replica
from verifier import service as verifier_service
from worker import service as worker_service
from worker.trainer import StageTrainer

AUDIT_MARK = "an audit begins"
REPLAYED_MARK = "a step is replayed"
SLOWDOWN = 10


def _replay_with_mark(*args: Any, **options: Any) -> Replay:
    print(AUDIT_MARK, flush=True)
    return replay_replica(*args, **options)


def serve_paced(*, role: str, name: str, pace: float, gate: Path | None = None) -> None:
    """Serve until SIGTERM, and print a line for each audit and for each replayed step.

    SIGUSR1 makes a worker `SLOWDOWN` times slower, and SIGUSR2 ends that.

    Args:
        gate: After its local steps, a worker creates this file, and waits until it is deleted.
    """

    class PacedTrainer(StageTrainer):
        step_seconds = pace

        def load_weights(self, weights: Tensor) -> None:
            self._due_at = time.monotonic()
            super().load_weights(weights)

        def step_locally(self, lr: float, config: TrainingConfig) -> float:
            norm = super().step_locally(lr, config)
            self._finish_step()
            return norm

        def compute_pseudo_gradient(self, weights: Tensor) -> Tensor:
            if gate is not None and self.cursor is not None:
                gate.touch()
                while gate.exists():
                    time.sleep(0.2)
            return super().compute_pseudo_gradient(weights)

        def _finish_step(self) -> None:
            self._due_at += self.step_seconds
            time.sleep(max(0.0, self._due_at - time.monotonic()))

    replay_step = Computation.step

    def replay_paced_step(computation: Computation) -> None:
        due_at = time.monotonic() + pace
        replay_step(computation)
        time.sleep(max(0.0, due_at - time.monotonic()))
        print(REPLAYED_MARK, flush=True)

    signal.signal(signal.SIGUSR1, lambda *_: setattr(PacedTrainer, "step_seconds", SLOWDOWN * pace))
    signal.signal(signal.SIGUSR2, lambda *_: setattr(PacedTrainer, "step_seconds", pace))

    settings = load_settings()
    policy = JobPolicy(private_submitters=(ANY_SUBMITTER,))
    with open_participant(settings, name, settings.password.read() or "", devices=Devices()) as node:
        if role == "worker":
            options = worker_service.WorkerOptions(slot=int(name.rpartition("-")[2]), policy=policy)
            worker_service.serve(node, options, PacedTrainer)
        else:
            with (
                mock.patch("verifier.audits.replica.replay_replica", _replay_with_mark),
                mock.patch.object(Computation, "step", replay_paced_step),
            ):
                verifier_service.serve(node, policy)


def main() -> None:
    """Run the program that the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("role", choices=("worker", "verifier"))
    parser.add_argument("name", help="the identity; that of a worker ends in its slot, as in worker-0")
    parser.add_argument("pace", type=float, help="the least seconds of a step, also in an audit")
    parser.add_argument("--gate", type=Path, help="a file that holds back each update")
    serve_paced(**vars(parser.parse_args()))


if __name__ == "__main__":
    main()
