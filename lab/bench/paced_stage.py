"""Run the real worker with a pipeline stage that sleeps instead of computing, or the verifier of such workers.

This is no benchmark itself. `lab.bench.link_speed` starts it as a process. The stage sends noise, so its round must
never be audited.
"""

import argparse
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from typing import Any, Final
from unittest import mock

import torch
from torch import Tensor

from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.boundaries import Shape
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.pipeline import boundary_shape, planned_in_flight
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import Batch, Microbatch
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.participant import open_participant
from sentinel_market.protocol.listing import ANY_SUBMITTER
from sentinel_market.utils.settings import load_settings
from sentinel_market.verification import qualifying
from verifier import service as verifier_service
from worker import service as worker_service
from worker.trainer import StageTrainer

STEP_MARK: Final = "a step begins at "
"""The start of a line that ends with the monotonic time, which all processes share."""


@cache
def _make_noise(shape: Shape) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(0))


def _mark_step() -> None:
    print(f"{STEP_MARK}{time.monotonic()}", flush=True)


def make_trainer(
    *, forward: float, backward: float, optimizer: float, group: int, recompute: bool
) -> type[StageTrainer]:
    """Return a stage that computes only its trials and its qualifying step.

    Args:
        forward, backward: The seconds of each pass of one microbatch.
        optimizer: The seconds of the inner optimizer in a step.
        group: The microbatches that run together.
        recompute: Whether the forward passes beyond `planned_in_flight` run twice, as without spare memory.
    """
    is_kept: deque[bool] = deque()  # One item for each group that awaits its backward pass.

    class SleepingStage(StageTrainer):
        def load_weights(self, weights: Tensor) -> None:
            super().load_weights(weights)
            if self.cursor is not None:
                self.parallel_microbatches = group
                _mark_step()

        def run_microbatches(
            self, microbatches: Sequence[Microbatch], config: TrainingConfig, num_targets: int | None
        ) -> list[MicrobatchOutput]:
            if self.cursor is None:
                return super().run_microbatches(microbatches, config, num_targets)
            noise = _make_noise(boundary_shape(self, microbatches[0]))
            if self.is_last:
                seconds, output = forward + backward, MicrobatchOutput(losses=torch.ones(1), input_gradient=noise)
            elif microbatches[0].output_gradient is None:
                seconds, output = forward, MicrobatchOutput(activation=noise)
                is_kept.append(
                    not recompute or (sum(is_kept) + 1) * group <= planned_in_flight(self.stage, self.num_stages, group)
                )
            else:
                seconds = backward if is_kept.popleft() else forward + backward
                output = MicrobatchOutput(input_gradient=None if self.is_first else noise)
            time.sleep(len(microbatches) * seconds)
            return [output] * len(microbatches)

        def step_locally(self, lr: float, config: TrainingConfig) -> float:
            if self.cursor is None:
                return super().step_locally(lr, config)
            time.sleep(optimizer)
            _mark_step()
            return 1.0

    return SleepingStage


def serve(*, role: str, name: str, **pace: Any) -> None:
    """Serve until SIGTERM. The qualifying step has only one microbatch, because a whole one would take many minutes."""
    with_noise = qualifying._with_noise

    def shorten(model: Stage, batch: Batch, config: TrainingConfig) -> Batch:
        return with_noise(model, replace(batch, microbatches=batch.microbatches[:1]), config)

    settings = load_settings()
    policy = JobPolicy(private_submitters=(ANY_SUBMITTER,))
    with (
        mock.patch.object(qualifying, "_with_noise", shorten),
        open_participant(settings, name, settings.password.read() or "", devices=Devices()) as node,
    ):
        if role == "worker":
            options = worker_service.WorkerOptions(slot=int(name.rpartition("-")[2]), policy=policy)
            worker_service.serve(node, options, make_trainer(**pace))
        else:
            verifier_service.serve(node, policy)


def main() -> None:
    """Run the program that the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("role", choices=("worker", "verifier"))
    parser.add_argument("name", help="the identity; that of a worker ends in its slot, as in worker-0")
    parser.add_argument("--forward", type=float, default=0.0, help="the seconds of a microbatch's forward pass")
    parser.add_argument("--backward", type=float, default=0.0, help="the seconds of its backward pass")
    parser.add_argument("--optimizer", type=float, default=0.0, help="the seconds of the optimizer in a step")
    parser.add_argument("--group", type=int, default=1, help="the microbatches that run together")
    parser.add_argument("--recompute", action="store_true", help="repeat the forward passes that a stage cannot keep")
    serve(**vars(parser.parse_args()))


if __name__ == "__main__":
    main()
