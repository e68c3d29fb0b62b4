"""One worker on several devices of one machine. torchrun starts a process for each device, which is called a rank.

Each process enters `join_ranks`. Rank 0 is the worker that the market sees, and trains with a `DistributedTrainer`.
It sends commands to all ranks, itself included, and gathers the replies. Commands travel over gloo without a time
limit. Only the forward and backward passes communicate between the GPUs. `worker.sharding` divides the model.
In shapes, N is the number of trained weights of the worker's pipeline stage.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from itertools import islice
from typing import Any, Final

import psutil
import torch
import torch.distributed as dist
from torch import Tensor

from sentinel_market.config.job import JobSpec
from sentinel_market.models.architecture import require_valid_architecture
from sentinel_market.models.device import require_device
from sentinel_market.models.layout import flat_size
from sentinel_market.runtime.stages import build_stages, require_device_memory, require_host_resources
from sentinel_market.training.batches import Microbatch
from sentinel_market.training.config import TrainingConfig
from sentinel_market.training.gradient import (
    MicrobatchOutput,
    clip_gradient,
    present_tensors,
    round_output,
    run_microbatch,
)
from sentinel_market.training.job import training_config
from sentinel_market.training.memory import PROGRAM_BYTES, worker_host_bytes
from sentinel_market.training.model import StageModel
from sentinel_market.training.tensors import NonFiniteError
from sentinel_market.utils.errors import ConfigError, FatalError, SentinelError
from sentinel_market.utils.memory import release_free_memory, reuse_freed_memory
from sentinel_market.utils.text import escape_controls
from worker.sharding import ShardedStage, rank_device_bytes, require_shardable
from worker.trainer import StageTrainer

_NO_TIMEOUT: Final = timedelta(days=3650)
_POLL_SECONDS: Final = 1.0
# A rank needs this much main memory for each trained weight: for the masks of its stage, and for the copy of the
# weights or of the gradient that it exchanges with rank 0.
_HOST_BYTES_PER_WEIGHT: Final = 12


class RankFailedError(FatalError):
    """A rank has died, or has failed within a pass. The others are out of step then, so the worker must end."""

    def __init__(self, rank: int, cause: object) -> None:
        reason = escape_controls(str(cause).partition("\n")[0][:300])
        super().__init__(f"the worker ends, because rank {rank} cannot go on ({reason}); start it again")


class Rank:
    """This process's part of the worker. A command is one of the public methods, and all ranks run it together.

    A command may return an error only if it has taken part in all collectives. Whatever it raises ends the worker.
    """

    def __init__(self, device: str, *, tensor_parallel: bool) -> None:
        self.device = device
        self.tensor_parallel = tensor_parallel
        self.control_group = dist.new_group(backend="gloo", timeout=_NO_TIMEOUT)
        self.model: ShardedStage | None = None
        self.is_stopped = False

    def build_stage(self, spec: JobSpec, stage: int) -> SentinelError | None:
        """Put this rank's part of a stage on its device."""
        try:
            require_device_memory(self.device, rank_device_bytes(spec, dist.get_world_size()))
            self.model = ShardedStage(spec, stage, self.device, tensor_parallel=self.tensor_parallel)
        except ConfigError as error:
            return error
        except (MemoryError, RuntimeError) as error:  # torch raises RuntimeError when a device is out of memory.
            return ConfigError(f"rank {dist.get_rank()} cannot load the model ({error})")
        return None

    def load_weights(self, weights: Tensor | None = None) -> None:
        """Load the weights [N] that rank 0 has passed, and zero the gradient."""
        assert self.model is not None
        weights = torch.empty(self.model.size) if weights is None else weights
        dist.broadcast(weights, src=0, group=self.control_group)
        self.model.load_weights(weights)

    def run_passes(
        self, microbatch: Microbatch, config: TrainingConfig, *, num_targets: int | None, is_filler: bool
    ) -> MicrobatchOutput | NonFiniteError:
        """Run a microbatch forward and, unless `num_targets` is None, backward.

        With FSDP2 every rank must run each pass, because the others need its shards. So a rank without work runs a
        *filler* microbatch, whose gradient is discarded.
        """
        assert self.model is not None
        parameters = self.model.trained_parameters
        earlier_gradients = []
        if is_filler:  # Put the real gradients aside. `zero_grad` sets them to None, so the filler cannot add to them.
            earlier_gradients = [(parameter, parameter.grad) for parameter in parameters]
            self.model.zero_grad()
        try:
            return run_microbatch(self.model, microbatch, config, num_targets=num_targets)
        except NonFiniteError as error:
            return error
        finally:
            for parameter, gradient in earlier_gradients:
                parameter.grad = gradient

    def sum_gradient(self) -> Tensor | None:
        """Return the sum [N] of all ranks' gradients on rank 0."""
        assert self.model is not None
        gradient = self.model.accumulated_gradient()
        dist.reduce(gradient, dst=0, group=self.control_group)
        return gradient if dist.get_rank() == 0 else None

    def drop_stage(self) -> None:
        """Free the stage's memory."""
        self.model = None
        gc.collect()
        release_free_memory()
        torch.cuda.empty_cache()

    def stop(self) -> None:
        """Take no further command."""
        self.is_stopped = True


Command = Callable[[Rank], Any]


class RankGroup:
    """All ranks of a worker, as rank 0 controls them.

    Rank 0 does its own share in a thread. NCCL waits for minutes for a rank that is gone, and meanwhile the main thread
    must be free to leave the slot.
    """

    def __init__(self, rank: Rank, pids: Sequence[int]) -> None:
        self.tensor_parallel = rank.tensor_parallel
        self.num_ranks = len(pids)
        self._rank = rank
        self._pids = pids
        self._thread = ThreadPoolExecutor(1, initializer=_select_device, initargs=(rank.device,))
        self._failure: RankFailedError | None = None

    def build_trainer(self, spec: JobSpec, stage: int) -> DistributedTrainer:
        """Check that the ranks can train a stage, download the base model if it is missing, and divide the stage.

        Raises:
            ConfigError: The model cannot be divided, or does not fit.
        """
        require_valid_architecture(spec.model)
        require_shardable(spec.model, self.num_ranks, tensor_parallel=self.tensor_parallel)
        require_host_resources(spec, self._host_bytes)
        (model,) = build_stages(spec, [stage], "cpu")
        self.run_on_all(partial(Rank.build_stage, spec=spec, stage=stage))
        return DistributedTrainer(model, training_config(spec), self)

    def run_on_all(self, command: Command) -> list[Any]:
        """Give all ranks the same command. See `run`."""
        return self.run([command] * self.num_ranks)

    def run(self, commands: Sequence[Command]) -> list[Any]:
        """Give each rank its command, and return their replies.

        Raises:
            SentinelError: A command has returned this error. The ranks can take further commands.
            RankFailedError: A rank has failed, and the group takes no further commands.
        """
        if self._failure is not None:
            raise self._failure
        future = self._thread.submit(_exchange_command, self._rank, commands)
        while not wait([future], _POLL_SECONDS).done:
            self._require_alive()
        if (error := future.exception()) is not None:
            time.sleep(_POLL_SECONDS)  # The cause may be another rank, whose process is just ending.
            self._require_alive()
            self._failure = RankFailedError(0, error)
            raise self._failure from error
        replies = future.result()
        for reply in replies:
            if isinstance(reply, SentinelError):
                raise reply
        return replies

    def _require_alive(self) -> None:
        for rank, pid in enumerate(self._pids):
            if not psutil.pid_exists(pid):
                self._failure = RankFailedError(rank, "its process is gone")
                raise self._failure

    def _host_bytes(self, spec: JobSpec) -> int:
        """Estimate the main memory that all ranks need together."""
        stages = spec.parallelism.stages
        size = max(flat_size(spec.model, stage, stages) for stage in range(stages))
        compute_bytes = rank_device_bytes(spec, self.num_ranks) if self._rank.device == "cpu" else PROGRAM_BYTES
        return worker_host_bytes(spec) + self.num_ranks * (compute_bytes + _HOST_BYTES_PER_WEIGHT * size)


class DistributedTrainer(StageTrainer):
    """A trainer whose passes run on all ranks. Its `model` is the stage on the CPU, with a memory-mapped base model."""

    def __init__(self, model: StageModel, config: TrainingConfig, rank_group: RankGroup) -> None:
        super().__init__(model, config)
        self.parallel_microbatches = 1 if rank_group.tensor_parallel else rank_group.num_ranks
        self._rank_group = rank_group

    def begin_step(self, weights: Tensor, cursor: int) -> None:
        """Load the weights [N] on all ranks, and zero the gradient."""
        self.cursor = cursor
        receivers: list[Command] = [Rank.load_weights] * (self._rank_group.num_ranks - 1)
        self._rank_group.run([partial(Rank.load_weights, weights=weights), *receivers])

    def compute_outputs(self, microbatches: Sequence[Microbatch], num_targets: int | None) -> list[MicrobatchOutput]:
        """Run the microbatches at the same time. If there are ranks to spare, they take some of the rows."""
        max_parts = self.parallel_microbatches // len(microbatches)
        groups = [_split_rows(microbatch, max_parts) for microbatch in microbatches]
        parts = [part for group in groups for part in group]
        run_passes = partial(Rank.run_passes, config=self.config, num_targets=num_targets)
        commands = [partial(run_passes, microbatch=part, is_filler=False) for part in parts]
        # With tensor parallelism there is one part, and each rank computes its share of it.
        spare_command = partial(run_passes, microbatch=parts[0], is_filler=not self._rank_group.tensor_parallel)
        commands += [spare_command] * (self._rank_group.num_ranks - len(parts))
        outputs = iter(self._rank_group.run(commands))
        joined = [_join_rows(list(islice(outputs, len(group)))) for group in groups]
        return [round_output(output, self.model, self.config) for output in joined]

    def compute_gradient(self) -> Tensor:
        """Return the clipped gradient [N] of all ranks' backward passes of this step. Raises NonFiniteError."""
        gradient, *_ = self._rank_group.run_on_all(Rank.sum_gradient)
        return clip_gradient(gradient, self.config.clipping_bound(self.model.num_stages))


def _split_rows(microbatch: Microbatch, max_parts: int) -> list[Microbatch]:
    """Split a microbatch by rows. The parts are copies, because a view would be sent with all rows."""
    num_parts = min(max_parts, len(microbatch.tokens))
    split = {name: tensor.tensor_split(num_parts) for name, tensor in present_tensors(microbatch).items()}
    parts = []
    for index in range(num_parts):
        tensors = {name: chunks[index].clone() for name, chunks in split.items()}
        parts.append(Microbatch(**tensors))
    return parts


def _join_rows(parts: Sequence[MicrobatchOutput]) -> MicrobatchOutput:
    names = present_tensors(parts[0])
    return MicrobatchOutput(**{name: torch.cat([getattr(part, name) for part in parts]) for name in names})


@contextmanager
def join_ranks(device: str, *, tensor_parallel: bool) -> Iterator[RankGroup | None]:
    """Connect the processes of torchrun. Rank 0 gets the group, and stops the other ranks when it leaves the block.

    Any other rank follows the commands of rank 0 until then, and gets None afterwards.

    Raises:
        ConfigError: The device or the options of torchrun are wrong.
        RankFailedError: This rank or another one has failed.
    """
    if device not in ("cpu", "cuda"):
        raise ConfigError(f"--device {device} does not work with torchrun; use --device cuda and CUDA_VISIBLE_DEVICES")
    if os.environ["LOCAL_WORLD_SIZE"] != os.environ["WORLD_SIZE"]:
        raise ConfigError("all devices of a worker must be in one machine; leave out --nnodes")
    if device == "cuda":
        device = f"cuda:{os.environ['LOCAL_RANK']}"
    require_device(device)
    _select_device(device)
    if sys.platform == "linux":  # The ranks trust what they receive, so no other machine may reach them.
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
        os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo" if device == "cpu" else "nccl")
    rank = Rank(device, tensor_parallel=tensor_parallel)
    pids = [0] * dist.get_world_size()
    dist.all_gather_object(pids, os.getpid(), group=rank.control_group)

    if dist.get_rank() > 0:
        _serve_commands(rank)
        dist.destroy_process_group()
        yield None
        return
    rank_group = RankGroup(rank, pids)
    try:
        yield rank_group
    finally:
        with suppress(RankFailedError):  # torchrun ends the ranks that are left.
            rank_group.run_on_all(Rank.stop)
            dist.destroy_process_group()


def _serve_commands(rank: Rank) -> None:
    """Run the commands of rank 0 until it says stop."""
    # torchrun passes Ctrl-C to all ranks, but rank 0 needs the others to finish its step.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    reuse_freed_memory()
    try:
        while not rank.is_stopped:
            _exchange_command(rank, None)
    except (MemoryError, RuntimeError) as error:
        raise RankFailedError(dist.get_rank(), error) from error


def _exchange_command(rank: Rank, commands: Sequence[Command] | None) -> list[Any]:
    """Run one command on each rank. Rank 0 passes the commands and gets the replies. Other ranks pass None.

    The command and the reply of rank 0 itself are not pickled, so their tensors are not copied.
    """
    received: list[Any] = [None]
    if commands is None:
        dist.scatter_object_list(received, None, src=0, group=rank.control_group)
        dist.gather_object(received[0](rank), None, dst=0, group=rank.control_group)
        return []
    dist.scatter_object_list(received, [None, *commands[1:]], src=0, group=rank.control_group)
    own_reply = commands[0](rank)
    replies: list[Any] = [None] * len(commands)
    dist.gather_object(None, replies, dst=0, group=rank.control_group)
    return [own_reply, *replies[1:]]


def _select_device(device: str) -> None:
    """Set the current CUDA device, which is a setting of each thread."""
    if device != "cpu":
        torch.cuda.set_device(device)
