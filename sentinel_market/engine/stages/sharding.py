"""Shard a pipeline stage over the devices of one machine, with FSDP2 or with tensor parallelism.

Each rank (the process of one device) builds a `ShardedStage`. Only the frozen matrices of the layers are sharded,
and every rank has all LoRA adapters. The embedding and the head are replicated. So the loss needs no communication,
and the ranks may compute it in different numbers of chunks. After each backward pass, all ranks have the same
gradient. So each rank takes the local steps with an inner optimizer of its own, and no weights are exchanged.

FSDP2 gives the bits of a single device. Tensor parallelism splits sums, so its degree is part of the compute class.
Sums use all-gather and then add in rank order, because the order of NCCL's all-reduce depends on the topology.
"""

from collections.abc import Mapping, Sequence
from functools import partial, reduce
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn import functional

from sentinel_market.engine.config.spec import ModelSection, Precision, TrainSpec
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.layers.base_weights.layers import SCALES_SUFFIX
from sentinel_market.engine.models.adapters import get_experts
from sentinel_market.engine.models.architecture import get_layers, get_meta_model
from sentinel_market.engine.models.families import get_family
from sentinel_market.engine.models.quantization import NF4_BLOCK
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.utils.errors import ConfigError


class _ShardingStyle(NamedTuple):
    """The tensor-parallel sharding of a weight matrix of shape [out, in].

    Attributes:
        dim: 0 divides the output features, and 1 the input features.
        is_local: Whether the activation is sharded along those features too.
    """

    dim: int
    is_local: bool


# The names come from `base_model_tp_plan` in the configurations of transformers.
_STYLES: Final[Mapping[str, _ShardingStyle]] = {
    "colwise": _ShardingStyle(dim=0, is_local=True),
    "rowwise": _ShardingStyle(dim=1, is_local=True),
    "colwise_gather_output": _ShardingStyle(dim=0, is_local=False),
    "rowwise_split_input": _ShardingStyle(dim=1, is_local=False),
}


def require_shardable(model: ModelSection, num_ranks: int, *, tensor_parallel: bool) -> None:
    """Raise ConfigError unless this many ranks can train this model together."""
    if not model.is_lora:
        raise ConfigError("it trains all weights, and several devices train only adapters; use each device on its own")
    if not tensor_parallel:
        return
    transformer = get_meta_model(model)
    config, layer = transformer.config, get_layers(transformer)[0]
    styles = _tensor_parallel_styles(config)
    # The plans of the newer families also divide experts, recurrent layers, or layers that differ from the first.
    has_plain_layers = not (get_experts(transformer) or get_family(model).is_recurrent or config.is_heterogeneous)
    adapted = {name for name, module in layer.named_modules() if hasattr(module, "base_layer")}
    if not has_plain_layers or styles.keys() != adapted:
        raise ConfigError(f"{config.model_type} has no plan for tensor parallelism; leave out --tensor-parallel")
    if any(weight.ndim > 1 for name, weight in layer.named_parameters() if name.endswith("norm.weight")):
        raise ConfigError("the model has a norm for each head, which cannot be divided; leave out --tensor-parallel")
    # The number of query heads is a multiple of the number of key heads, so it needs no check of its own.
    sizes = [(getattr(config, "num_key_value_heads", config.num_attention_heads), "key heads")]
    for name, style in styles.items():
        size = layer.get_parameter(f"{name}.base_layer.weight").shape[style.dim]
        if model.quantization == "nf4" and style.dim == 1:
            sizes.append((size // NF4_BLOCK, f"blocks of NF4 in a row of {name}"))
        else:
            sizes.append((size, f"units in {name}"))
    for size, unit in sizes:
        if size % num_ranks:
            raise ConfigError(
                f"{num_ranks} devices cannot share the model's {size} {unit}; leave out --tensor-parallel"
            )


class ShardedStage(StageModel):
    """A stage on one of several ranks. All ranks must run the same passes at the same time.

    With FSDP2 each rank has its own microbatch, and gathers a layer while it needs it. With tensor parallelism all
    ranks have the same microbatch. Building needs no communication, and loads only one whole layer at a time.
    """

    def __init__(self, spec: TrainSpec, stage: int, device: str, *, checkpoint_activations: bool) -> None:
        tensor_parallel = spec.compute_class.tensor_parallel > 1
        precision = spec.training.precision
        super().__init__(
            spec.model,
            stage,
            spec.parallelism.stages,
            device=device,
            checkpoint_activations=checkpoint_activations,
            precision=precision,
        )
        self._tensor_parallel = tensor_parallel
        names = {parameter: name for name, parameter in self.transformer.named_parameters()}
        mesh = DeviceMesh.from_group(dist.group.WORLD, self.device.type)  # type: ignore[arg-type]
        for index in self._own_layers:
            layer = get_layers(self.transformer)[index]
            matrices = {parameter for parameter in layer.parameters() if _is_sharded(names[parameter])}
            for matrix in matrices:
                matrix.data = super()._load_frozen(names.pop(matrix), precision).to(self.device)
            if tensor_parallel:
                for name, style in _tensor_parallel_styles(self.transformer.config).items():
                    _shard_projection(layer.get_submodule(name), style)
            else:
                fully_shard(layer, mesh=mesh, ignored_params=set(layer.parameters()) - matrices)
        if not tensor_parallel:
            fully_shard(self, mesh=mesh, ignored_params=set(names))  # The root lets the layers prefetch each other.

    def _load_frozen(self, name: str, precision: Precision) -> Tensor:
        """Return an empty tensor for a matrix that is loaded later, when its layer is sharded."""
        if _is_sharded(name):
            return torch.empty(0, device=self.device)
        return super()._load_frozen(name, precision)

    def run_microbatches(
        self, microbatches: Sequence[Microbatch], config: TrainingConfig, num_targets: int | None
    ) -> list[MicrobatchOutput]:
        """Run this rank's share. The ranks' results, concatenated, are the outputs of all microbatches.

        With FSDP2 there may be at most one microbatch for each rank.
        """
        rank = dist.get_rank()
        if self._tensor_parallel:
            outputs = [self._run_share(each, config, num_targets, dist.get_world_size()) for each in microbatches]
            return outputs if rank == 0 else []

        # A rank without a microbatch repeats the last microbatch, because the other ranks need its shards.
        output = self._run_share(microbatches[min(rank, len(microbatches) - 1)], config, num_targets, len(microbatches))
        return [output] if rank < len(microbatches) else []

    def _run_share(
        self, microbatch: Microbatch, config: TrainingConfig, num_targets: int | None, num_ranks: int
    ) -> MicrobatchOutput:
        """Run a microbatch, and add the gradients of the first `num_ranks` ranks to the step's, in rank order."""
        if num_targets is None or not (self.is_last or microbatch.output_gradient is not None):
            return self.run_microbatch(microbatch, config, num_targets)
        totals = [parameter.grad for parameter in self.trained_parameters]
        self.zero_grad()
        output = self.run_microbatch(microbatch, config, num_targets)
        shares = self._gather_gradients()[:num_ranks]
        for index, parameter in enumerate(self.trained_parameters):
            terms = [term for term in (totals[index], *(share[index] for share in shares)) if term is not None]
            # The copy keeps a view from holding a rank's whole vector.
            parameter.grad = reduce(Tensor.add_, terms[1:], terms[0].clone()) if terms else None
        return output

    def _gather_gradients(self) -> list[list[Tensor | None]]:
        """Return each rank's gradient of each trained parameter, or None. The optimizer skips a parameter with None."""
        # With tensor parallelism, every rank has the whole gradient of the token rows, which must count once.
        has_copy = self._tensor_parallel and dist.get_rank() > 0
        counts = [
            parameter.grad is not None and not (has_copy and spec.layer not in self._own_layers)
            for spec, parameter in self._trained.items()
        ]
        by_rank = zip(
            _gather(self._flatten_gradients()), _gather(torch.tensor(counts, device=self.device)), strict=True
        )
        return [
            [spec.view(flat) if flag else None for spec, flag in zip(self.specs, flags.tolist(), strict=True)]
            for flat, flags in by_rank
        ]


def _is_sharded(name: str) -> bool:
    """Return whether a parameter is a frozen matrix of a layer. Each of these has an adapter."""
    return name.removesuffix(SCALES_SUFFIX).endswith(".base_layer.weight")


def _tensor_parallel_styles(config: Any) -> dict[str, _ShardingStyle]:
    """Return the styles of a layer's projections, by their names within the layer."""
    plan = config.base_model_tp_plan or {}
    return {
        name.removeprefix("layers.*."): _STYLES[style]
        for name, style in plan.items()
        if name.startswith("layers.*.") and style in _STYLES
    }


def _shard_projection(projection: Any, style: _ShardingStyle) -> None:
    """Keep this rank's part of a `peft` linear layer's frozen matrix, and use only the same part of its adapter.

    Source: Shoeybi et al., "Megatron-LM", https://arxiv.org/abs/1909.08053, section 3.
    """
    base = projection.base_layer
    for matrix in base.parameters():
        if matrix.ndim == 2:  # A 4-bit matrix's codes and scales are sharded in the same way.
            matrix.data = _local_shard(matrix.data, style.dim).clone(memory_format=torch.contiguous_format)
    if style.dim == 0:
        # Column-wise: each rank reads the whole input, and computes its part of the output features.
        if base.bias is not None:
            base.bias.data = _local_shard(base.bias.data)
        projection.register_forward_pre_hook(partial(_map_input, _SumGradient.apply))
        projection.lora_B["default"].register_forward_hook(partial(_map_output, _local_shard))
        if not style.is_local:
            projection.register_forward_hook(partial(_map_output, _pad_shard))
            projection.register_forward_hook(partial(_map_output, _SumOutput.apply))
    else:
        # Row-wise: each rank reads its part of the input features, and the outputs of all ranks are added.
        if dist.get_rank() > 0:  # The sum of the outputs must have the bias once.
            base.bias = None
        if not style.is_local:
            projection.register_forward_pre_hook(partial(_map_input, _SumGradient.apply))
            projection.register_forward_pre_hook(partial(_map_input, _local_shard))
        projection.lora_A["default"].register_forward_pre_hook(partial(_map_input, _pad_shard))
        projection.register_forward_hook(partial(_map_output, _SumOutput.apply))


def _map_input(function: Any, _module: nn.Module, inputs: tuple[Tensor]) -> Any:
    return function(*inputs)


def _map_output(function: Any, _module: nn.Module, _inputs: object, output: Tensor) -> Any:
    return function(output)


def _local_shard(tensor: Tensor, dim: int = -1) -> Tensor:
    width = tensor.shape[dim] // dist.get_world_size()
    return tensor.narrow(dim, dist.get_rank() * width, width)


def _pad_shard(part: Tensor) -> Tensor:
    """Put zeros in the place of the other ranks' parts of the last dimension."""
    width, rank = part.shape[-1], dist.get_rank()
    return functional.pad(part, (rank * width, (dist.get_world_size() - rank - 1) * width))


def _gather(tensor: Tensor) -> list[Tensor]:
    """Return the tensor of each rank, in the order of the ranks."""
    tensor = tensor.contiguous()
    parts = [torch.empty_like(tensor) for _ in range(dist.get_world_size())]
    dist.all_gather(parts, tensor)
    return parts


def _all_reduce(tensor: Tensor) -> Tensor:
    """All-reduce in rank order, and in fp32, so that the rounding in bf16 does not grow with the world size."""
    total, *others = _gather(tensor.float())
    for part in others:
        total += part
    return total.to(tensor.dtype)


class _SumOutput(torch.autograd.Function):
    """Megatron's g operator: an all-reduce in the forward pass, and the identity in the backward pass."""

    @staticmethod
    def forward(_context: Any, tensor: Tensor) -> Tensor:
        return _all_reduce(tensor)

    @staticmethod
    def backward(_context: Any, gradient: Tensor) -> Tensor:
        return gradient


class _SumGradient(torch.autograd.Function):
    """Megatron's f operator: the identity in the forward pass, and an all-reduce in the backward pass."""

    @staticmethod
    def forward(_context: Any, tensor: Tensor) -> Tensor:
        return tensor

    @staticmethod
    def backward(_context: Any, gradient: Tensor) -> Tensor:
        return _all_reduce(gradient)
