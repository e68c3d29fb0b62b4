"""Run the real worker or verifier with mapped vectors, and with breakpoints at which a test can harm it.

The program stops at a breakpoint if the control folder has a file of that name. It renames the file to `stopped`, and
goes on once that is deleted. The verifier streams its layers.
"""

import sys
import time
from collections.abc import Callable
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final
from unittest.mock import patch

from lab.bench.paced import serve_paced
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.process import rank
from sentinel_market.utils import mapped
from sentinel_market.utils.isolation import fork_launcher
from tests.support.streaming import admit_streamed

BREAKPOINTS: Final = {
    "loss check": "sentinel_market.engine.steps.merge.make_loss_check",
    "outer step": "sentinel_market.engine.steps.merge.make_vector",
    "download": "verifier.audits.spool.store_blob",
    "replay": "verifier.audits.auditor.replay_local_steps",
    "between replayed steps": "verifier.device.DeviceLock.yield_turn",
    "before a record": "sentinel_market.network.chain.market.Market.close_round",
    "after a record": "verifier.audits.period_store.PeriodStore.add_rounds",
    "before a settlement": "sentinel_market.network.chain.market.Market.settle",
    "after a settlement": "verifier.audits.settlements.short_address",  # The settlement is logged after its receipt.
    "pseudo-gradient": "worker.trainer.StageTrainer.read_weights",
}
"""The function before which each breakpoint lies."""


def _with_breakpoint(function: Callable[..., Any], request: Path) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        if request.exists():
            stopped = request.rename(request.with_name("stopped"))
            while stopped.exists():
                time.sleep(0.05)
        return function(*args, **kwargs)

    return call


def set_breakpoints(control: Path) -> None:
    """Let the files in this folder stop this process."""
    for point, target in BREAKPOINTS.items():
        patch(target, _with_breakpoint(resolve_name(target), control / point)).start()


def main(role: str, name: str, control: str, class_index: str) -> None:
    """Serve until SIGTERM. A worker takes the entry `class_index` of `JobSpec.by_class`."""
    patch.multiple(mapped, LARGE_BYTES=1 << 16, _MIN_MAPPED_BYTES=1 << 16).start()
    fork_launcher()  # The job's process must inherit these sizes.
    set_breakpoints(Path(control))
    patch.object(JobPolicy, "choose_class", lambda _, spec: spec.by_class[int(class_index)]).start()
    if role == "verifier":
        patch.object(rank, "admit_job", admit_streamed).start()
    serve_paced(role=role, name=name, pace=0.0)


if __name__ == "__main__":
    main(*sys.argv[1:])
