"""Run the real worker or verifier over a given link, with steps and audits that take as long as on a card.

The benchmarks start it as `python -m lab.bench.paced ROLE NAME SECONDS COORDINATOR RPC`.
"""

from __future__ import annotations

import sys
import time
from dataclasses import replace
from typing import Any
from unittest import mock

from torch import Tensor

from sentinel_market.config.settings import load_settings
from sentinel_market.runtime.node import open_node
from sentinel_market.verification.audit import AuditResult, audit_claim
from verifier import service as verifier_service
from worker import service as worker_service
from worker.trainer import StageTrainer

STEP_MARK = "step begins at "


def main(role: str, name: str, seconds: str, coordinator: str, rpc: str) -> None:
    """Serve until SIGTERM. A worker prints the time at which each step begins."""
    pace = float(seconds)

    class PacedTrainer(StageTrainer):
        def begin_step(self, weights: Tensor, cursor: int) -> None:
            self.began_at = time.monotonic()
            print(f"{STEP_MARK}{self.began_at}", flush=True)
            super().begin_step(weights, cursor)

        def compute_gradient(self) -> Tensor:
            gradient = super().compute_gradient()
            time.sleep(max(0.0, self.began_at + pace - time.monotonic()))
            return gradient

    def paced_audit(*arguments: Any) -> AuditResult:
        began_at = time.monotonic()
        result = audit_claim(*arguments)
        time.sleep(max(0.0, began_at + pace - time.monotonic()))
        return result

    settings = replace(load_settings(), coordinator=coordinator, rpc=(rpc,))
    with open_node(settings, name, settings.password.read() or "") as node:
        if role == "worker":
            worker_service.serve(node, worker_service.WorkerOptions(slot=int(name.rpartition("-")[2])), PacedTrainer)
        else:
            with mock.patch("verifier.inspector.audit_claim", paced_audit):
                verifier_service.serve(node)


if __name__ == "__main__":
    main(*sys.argv[1:])
