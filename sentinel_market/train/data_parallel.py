"""Data parallelism on several devices of one machine. Start at `Peers`, and then read `_train_peer`.

The run's own process trains on the first device. Each other device has a child process, a *peer*. In a step, each
process computes the update of one replica, broadcasts it with `torch.distributed`, and applies the mean of all updates.
So all processes hold the same weights, and only the first evaluates and saves them.

A peer reports to the first process when it has built its model, and whenever it has computed an update. It then waits
for the answer. So no process begins a collective until all are ready for it. The first process kills the peers after
any error.
"""

import logging
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from pickle import PickleBuffer
from typing import Any, Final

import torch.distributed as dist

from sentinel_market.engine.compute.device import find_backend, is_cpu, use_loopback
from sentinel_market.engine.conformance.self_test import prepare_child
from sentinel_market.engine.steps.inputs import read_corpus
from sentinel_market.engine.steps.round import StepCallback
from sentinel_market.train.device_trainer import DeviceTrainer, ReplicaUpdate, Rows, StageGradients, TrainerSetup
from sentinel_market.utils.errors import ProcessFailedError
from sentinel_market.utils.isolation import START_SECONDS, ChildProcess, ask_parent
from sentinel_market.utils.mapped import Blob
from sentinel_market.utils.text import first_line

log = logging.getLogger(__name__)

_POLL_SECONDS: Final = 0.001
_ADVICE: Final = "run the same command again to resume"
_NCCL_ADVICE: Final = f"direct copies between GPUs hang on some boards, so set NCCL_P2P_DISABLE=1, and {_ADVICE}"


class Peers:
    """The processes of all devices but the first. They build their models as soon as this is created. Close it.

    Args:
        data: The corpus's file.
        blobs: As in `DeviceTrainer`.

    Raises:
        ProcessFailedError: In any method, a peer has died or failed. A peer's SentinelError is raised as it is.
    """

    def __init__(self, setup: TrainerSetup, data: bytes, blobs: Sequence[Blob]) -> None:
        self._setup = setup
        self._processes: dict[int, ChildProcess] = {}  # The key is the rank.
        self._group: _Group | None = None
        # A PickleBuffer avoids a copy. Plain bytes are not wrapped: they would arrive read-only, and torch would warn.
        buffers = [blob if isinstance(blob, bytes) else PickleBuffer(blob) for blob in blobs]
        with ExitStack() as cleanup:
            self._rendezvous = str(Path(cleanup.enter_context(tempfile.TemporaryDirectory()), "store"))
            for rank in range(1, len(setup.devices)):
                with self._failure_of(rank):
                    process = ChildProcess(preload=[__name__])
                    cleanup.callback(process.close)
                    process.send((_train_peer, (setup, data, buffers, rank, self._rendezvous)))
                self._processes[rank] = process
            self._cleanup = cleanup.pop_all()

    def join(self) -> None:
        """Wait until all peers have built their models, and form the process group."""
        self._gather_reports()
        self._group = _Group(self._setup, 0, self._rendezvous)
        self._cleanup.callback(self._group.abort)

    def close(self) -> None:
        """Abort the collectives, and kill the peers. A second call does nothing."""
        self._cleanup.close()

    def compute(self, trainer: DeviceTrainer, batch: Rows, after_local_step: StepCallback) -> list[ReplicaUpdate]:
        """Compute the first device's batch while each peer computes its own, and return all updates by rank.

        Raises:
            NonFiniteError: Training has diverged on any device.
        """
        assert self._group is not None
        own = trainer.compute(batch, after_local_step)
        reports = self._gather_reports()
        gradients = self._group.exchange(own.gradients, self._require_running)
        return [own, *(ReplicaUpdate(gradients[rank], metrics) for rank, (metrics,) in reports.items())]

    def _gather_reports(self) -> dict[int, Sequence[Any]]:
        """Return each peer's arguments of `ask_parent` by rank, and answer all peers, which then begin a collective."""
        reports = {}
        for rank, process in self._processes.items():
            with self._failure_of(rank):
                reports[rank] = process.receive()
        for rank, process in self._processes.items():
            with self._failure_of(rank):
                process.send(None)
        return reports

    def _require_running(self) -> None:
        for rank, process in self._processes.items():
            with self._failure_of(rank):
                process.require_running()

    @contextmanager
    def _failure_of(self, rank: int) -> Iterator[None]:
        try:
            yield
        except ProcessFailedError as error:
            raise ProcessFailedError(f"{self._setup.devices[rank]} has stopped, because {error}; {_ADVICE}") from None


class _Group:
    """A process group: NCCL if the optimizer runs on the GPUs, and otherwise Gloo.

    It is not the default group of `torch.distributed`, which the user's own code may need.
    """

    def __init__(self, setup: TrainerSetup, rank: int, rendezvous: str) -> None:
        self._device = setup.devices[rank] if setup.memory.device_optimizer else "cpu"
        use_loopback()
        # NCCL's watchdog would end the process after an error, before the run has saved its checkpoint.
        os.environ.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "2")
        find_backend(self._device).select(self._device)
        make_group: Any = dist.ProcessGroupGloo if is_cpu(self._device) else dist.ProcessGroupNCCL
        size = len(setup.devices)
        store = dist.FileStore(rendezvous, size)  # type: ignore[attr-defined]
        self._group = make_group(store, rank, size, timedelta(seconds=START_SECONDS))
        self.abort = self._group.abort

    def exchange(self, own: StageGradients, check: Callable[[], None] = lambda: None) -> list[StageGradients]:
        """Send this process's gradients to all others, and return those of all processes, by rank.

        Args:
            check: Called while the transfer lasts. NCCL does not notice that a process has died.

        Raises:
            ProcessFailedError: The transfer has failed, or has timed out.
        """
        group = self._group
        device = self._device
        gradients: list[StageGradients] = []
        transfers = []
        # This comes just before the group's own timeout, after which NCCL may report an aborted transfer as complete.
        deadline = time.monotonic() + START_SECONDS
        try:
            for rank in range(group.size()):
                if rank == group.rank():
                    gradients.append([part.to(device) for part in own])
                else:  # These buffers receive that rank's broadcast.
                    gradients.append([part.empty_like(device) for part in own])
                for part in gradients[-1]:
                    transfers += [group.broadcast(tensor, rank) for tensor in part.to_tensors().values()]
            for transfer in transfers:
                while not transfer.is_completed():
                    check()
                    if time.monotonic() >= deadline:
                        raise TimeoutError(f"no answer within {START_SECONDS:.0f} s")
                    time.sleep(_POLL_SECONDS)
                transfer.wait()
        except (RuntimeError, TimeoutError) as error:
            reason = first_line(error)[:200]
            advice = _ADVICE if is_cpu(device) else _NCCL_ADVICE
            raise ProcessFailedError(f"the devices cannot exchange their updates ({reason}); {advice}") from None
        return gradients


def _train_peer(setup: TrainerSetup, data: bytes, blobs: Sequence[Blob], rank: int, rendezvous: str) -> None:
    """Train one replica in a child process, until the run ends."""
    prepare_child(setup.devices[rank])
    trainer = DeviceTrainer(setup, read_corpus(setup.replica_spec, data), blobs, rank=rank)
    ask_parent()
    group = _Group(setup, rank, rendezvous)
    while batches := trainer.read_batches():
        update = trainer.compute(batches[rank])
        ask_parent(update.metrics)
        try:
            gradients = group.exchange(update.gradients)
        except ProcessFailedError as error:
            log.warning("On %s, %s.", setup.devices[rank], error)
            os._exit(1)  # During the exchange, the first process notices only whether a peer has ended.
        trainer.apply(batches, gradients)
        del update, gradients  # The next step needs their memory.
