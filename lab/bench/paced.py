"""Run the real worker or verifier over a given link, with steps and audits that take as long as on a GPU.

This is no benchmark itself. The others start it as a process.
"""

from __future__ import annotations

import argparse
import time
from dataclasses import replace
from typing import Any
from unittest import mock

from torch import Tensor

from sentinel_market.node.participant import open_participant
from sentinel_market.node.policy import JobPolicy
from sentinel_market.protocol.listing import ANY_SUBMITTER
from sentinel_market.train.compute.device import Devices
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.utils.settings import load_settings
from sentinel_market.verification.audit import AuditResult, audit_claim
from verifier import service as verifier_service
from worker import service as worker_service
from worker.trainer import StageTrainer

STEP_MARK = "step begins at "


def serve_paced(*, role: str, name: str, pace: float, coordinator: str, rpc: str) -> None:
    """Serve until SIGTERM. A worker prints the time at which each step begins."""

    class PacedTrainer(StageTrainer):
        def load_weights(self, weights: Tensor) -> None:
            self.began_at = time.monotonic()
            if self.cursor is not None:  # The trial pass is no step.
                print(f"{STEP_MARK}{self.began_at}", flush=True)
            super().load_weights(weights)

        def compute_gradient(self, config: TrainingConfig) -> Tensor:
            gradient = super().compute_gradient(config)
            time.sleep(max(0.0, self.began_at + pace - time.monotonic()))
            return gradient

    def paced_audit(*arguments: Any) -> AuditResult:
        began_at = time.monotonic()
        result = audit_claim(*arguments)
        time.sleep(max(0.0, began_at + pace - time.monotonic()))
        return result

    settings = replace(load_settings(), coordinator=coordinator, rpc=(rpc,))
    policy = JobPolicy(private_submitters=(ANY_SUBMITTER,))
    with open_participant(settings, name, settings.password.read() or "", devices=Devices()) as node:
        if role == "worker":
            options = worker_service.WorkerOptions(slot=int(name.rpartition("-")[2]), policy=policy)
            worker_service.serve(node, options, PacedTrainer)
        else:
            with mock.patch("verifier.checker.audit_claim", paced_audit):
                verifier_service.serve(node, policy)


def main() -> None:
    """Run the program that the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("role", choices=("worker", "verifier"))
    parser.add_argument("name", help="the identity; that of a worker ends in its slot, as in worker-0")
    parser.add_argument("pace", type=float, help="the least seconds of a step or an audit")
    parser.add_argument("coordinator", help="the coordinator's URL")
    parser.add_argument("rpc", help="the chain's URL")
    serve_paced(**vars(parser.parse_args()))


if __name__ == "__main__":
    main()
