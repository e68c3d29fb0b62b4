"""Count the GPU memory of a LoRA step on Llama-3.1-8B and Llama-3.3-70B, with fake tensors.

Fake tensors have shapes and no values. They follow the CPU's autocast, and its attention keeps no scores. The count
includes an assumed 0.8 GB for CUDA, and leaves out the fragmentation of a GPU's memory.
"""

from __future__ import annotations

import argparse
import weakref
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeCopyMode, FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from lab.harness.shapes import llama_spec
from sentinel_market.config.job import JobSpec, ModelSection
from sentinel_market.models import quantization
from sentinel_market.models.architecture import get_meta_model
from sentinel_market.models.quantized_files import get_quantized_parameters
from sentinel_market.training import memory, model, streaming
from sentinel_market.training.base_weights import SCALES_SUFFIX, layers
from sentinel_market.training.batches import Microbatch
from sentinel_market.training.job import training_config
from sentinel_market.training.objectives import losses

_CASES = (("8B", "none", 8), ("8B", "nf4", 8), ("70B", "nf4", 24), ("70B", "none", 24))
"""The model, its quantization, and the gigabytes of the card."""
# Larger chunks need fewer of the slow fake operations. They only add memory, and the estimate keeps the real size.
_CHUNK_ELEMENTS = 1 << 26


class PeakMemory(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Counts the bytes of all storages that operations make, for as long as they live.

    Attributes:
        is_on_host: While this is set, new storages do not count.
    """

    def __init__(self, existing: Iterable[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.current = self.peak = 0
        self.is_on_host = False
        self._storages: weakref.WeakSet[torch.UntypedStorage] = weakref.WeakSet()
        for tensor in existing:
            self._add(tensor.untyped_storage())

    def __torch_dispatch__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        for leaf in tree_leaves(result):
            if isinstance(leaf, Tensor):
                self._add(leaf.untyped_storage())
        return result

    def copy_to(self, tensor: Tensor, *, host: bool) -> Tensor:
        """Copy a tensor as if it moved between the host and a GPU."""
        self.is_on_host = host
        copied = tensor.detach().clone()
        self.is_on_host = False
        return copied.requires_grad_(tensor.requires_grad)

    def _add(self, storage: torch.UntypedStorage) -> None:
        if storage not in self._storages:
            self._storages.add(storage)
            size = 0 if self.is_on_host else storage.nbytes()
            self._change(size)
            weakref.finalize(storage, self._change, -size)

    def _change(self, size: int) -> None:
        self.current += size
        self.peak = max(self.peak, self.current)


def count_peak(spec: JobSpec, group: int) -> int:
    """Return the peak bytes of a step's passes and its flat gradient, with full sequences.

    Args:
        group: The microbatches with which the layers are streamed, or `memory.RESIDENT`.
    """
    seq_len = spec.model.seq_len
    get_meta_model(spec.model)  # It is cached, so it must be built from real tensors.
    quantization.dequantize(torch.zeros(1, 32, dtype=torch.uint8), torch.zeros(1, 1))  # So are its tables.
    replacements = (
        (model, "load_frozen", _make_frozen),
        (model.StageModel, "to", lambda self, _: self),
        (model, "release_free_memory", lambda: None),
        (losses, "target_indices", lambda _: torch.arange(seq_len)),
        (layers, "_CPU_DECODED_ELEMENTS", _CHUNK_ELEMENTS),
        (quantization, "CPU_SLICE_ELEMENTS", _CHUNK_ELEMENTS),
        (streaming, "_prefetch", lambda _: None),
        (streaming.ThreadPoolExecutor, "submit", _call_now),  # type: ignore[attr-defined]
    )
    with ExitStack() as stack:
        for replacement in replacements:
            stack.enter_context(patch.object(*replacement))
        fake_mode = stack.enter_context(FakeTensorMode(allow_non_fake_inputs=True))
        with FakeCopyMode(fake_mode):
            if group == memory.RESIDENT:
                checkpoints = memory.needs_activation_checkpointing(spec, 0)
                stage = model.StageModel(spec.model, checkpoint_activations=checkpoints)
            else:
                stage = streaming.StreamedStage(spec.model, group_size=group)
        counter = stack.enter_context(PeakMemory(stage.parameters()))
        stack.enter_context(
            patch.object(streaming, "_move", lambda tensor, to: counter.copy_to(tensor, host=to == "cpu"))
        )
        tokens = torch.zeros(1, seq_len, dtype=torch.int64)
        stage.run_microbatches([Microbatch(tokens, tokens)] * max(group, 1), training_config(spec), seq_len)
        stage.accumulated_gradient()
    return int(counter.peak) + memory.GPU_RUNTIME_BYTES


def _make_frozen(section: ModelSection, name: str, **_: object) -> Tensor:
    matrix = name.removesuffix(SCALES_SUFFIX)
    shape = get_meta_model(section).get_parameter(matrix).shape
    if matrix not in get_quantized_parameters(section):
        return torch.empty(shape, dtype=torch.bfloat16 if len(shape) > 1 else torch.float32)
    if name == matrix:
        return torch.empty(shape[0], shape[1] // 2, dtype=torch.uint8)
    return torch.empty(shape[0], shape[1] // quantization.NF4_BLOCK)


def _call_now(_executor: object, function: Callable[..., object], *args: object) -> Future[object]:
    """Load a layer in this thread, because fake tensors do not reach another."""
    future: Future[object] = Future()
    future.set_result(function(*args))
    return future


def main() -> None:
    """Print the count and the estimate of each case, streamed in the largest group."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layers", type=int, help="fewer layers than the models have")
    parser.add_argument("--case", type=int, choices=range(len(_CASES)), action="append", help="only this case")
    arguments = parser.parse_args()
    for index in arguments.case or range(len(_CASES)):
        name, base, card = _CASES[index]
        spec = llama_spec(name, quantization=base, seq_len=2048, num_layers=arguments.layers, batch_size=4)
        group = max(memory.group_sizes(spec))
        counted, estimated = count_peak(spec, group), memory.worker_device_bytes(spec, group)
        print(
            f"{name}, quantization {base}, {group} x 2,048 tokens, for {card} GB: counted {counted / 1e9:.1f} GB, "
            f"estimated {estimated / 1e9:.1f} GB (resident {memory.worker_device_bytes(spec) / 1e9:.1f} GB); "
            f"estimated main memory {memory.worker_host_bytes(spec, group) / 1e9:.1f} GB, "
            f"or {memory.worker_host_bytes(spec, 1) / 1e9:.1f} GB in groups of one",
            flush=True,
        )


if __name__ == "__main__":
    main()
