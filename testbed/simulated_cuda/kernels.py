"""The kernels of the simulated device. Each runs the CPU's kernel on views of the device's memory."""

import ctypes
from collections.abc import Iterable, Sequence
from functools import cached_property, partial
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from testbed.simulated_cuda import arithmetic, runtime, state
from testbed.simulated_cuda.state import Launch, Operand

aten: Final = torch.ops.aten
_GPU: Final = torch.device("cuda", 0)
_host_view: Final = torch.ops.simulated_cuda.host_view.default
_library: Final = torch.library.Library("aten", "IMPL")  # type: ignore[no-untyped-call]

_OWN_KERNELS: Final = frozenset(
    {"empty.memory_format", "empty_strided", "resize_", "mm.dtype", "mm.dtype_out", "bmm.dtype", "bmm.dtype_out"}
)
_VIEWS: Final = frozenset(
    {"as_strided", "view", "_reshape_alias", "unfold", "view_as_real", "view_as_complex", "set_", "is_set_to"}
)
_TAKES_HOST_INDICES: Final = frozenset({"index", "_index_put_impl_"})
_WAITS_FOR_STREAM: Final = frozenset(
    {"_local_scalar_dense", "nonzero", "equal", "masked_select", "bincount"}
    | {"_unique", "_unique2", "unique_dim", "unique_consecutive"}
)
# In deterministic mode, CUDA sorts the indices of these, and needs a contiguous target. It does not wait.
_SORTS_INDICES: Final = frozenset({"_index_put_impl_", "index_copy_", "index_add_", "scatter_add_"})
_GEMMS: Final = frozenset({"mm", "bmm", "addmm", "baddbmm"})
_COMPARISONS: Final = frozenset({"eq", "ne", "lt", "le", "gt", "ge"})
# Without values, only tensors up to these sizes are computed. Indices and masks decide the shapes of later tensors.
_MAX_FLOATS: Final = 1 << 12
_MAX_INDICES: Final = 1 << 23
_MAX_CODES: Final = 1 << 17

_result_layouts: Final[dict[object, Any]] = {}


class _Kernel:
    """One overload of an aten operator."""

    def __init__(self, operator: Any) -> None:
        self._operator = operator
        self._name: str = operator.overloadpacket.__name__

    @cached_property
    def _written(self) -> list[int | str]:
        """The positions or keywords of the arguments that the operator writes."""
        arguments = enumerate(self._operator._schema.arguments)
        return [argument.name if argument.kwarg_only else index for index, argument in arguments if argument.is_write]

    @cached_property
    def _out_of_place(self) -> Any:
        """The overloads of the operator that return a new tensor, or None if it has none or is random."""
        is_random = torch.Tag.nondeterministic_seeded in self._operator.tags
        return None if is_random else getattr(aten, self._name.removesuffix("_"), None)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        inputs = _list_tensors([*args, *kwargs.values()])
        self._check_devices(inputs, kwargs)
        stream = runtime.current_stream()
        if stream is not runtime.DEFAULT_STREAM or self._name in _WAITS_FOR_STREAM:
            stream.synchronize()
        targets = [kwargs[place] if isinstance(place, str) else args[place] for place in self._written]
        if self._name in _SORTS_INDICES and torch.are_deterministic_algorithms_enabled():
            _count_contiguous_copy(args[0])

        is_computed = state.gpu.has_values or not any(map(_is_large, inputs))
        result = self._compute(args, kwargs, inputs) if is_computed else self._infer_layout(args, kwargs)
        if not targets:
            result = _to_device(result)
        elif result is not None:
            for target, value in zip(targets, _list_tensors([result]), strict=True):
                _write(target, value)
            result = targets[0] if len(targets) == 1 else tuple(targets)
        if not is_computed:
            self._fill_plausibly(result, args)
        _check_types([*inputs, result])
        _record(self._name, inputs, [result])
        return result

    def _check_devices(self, inputs: list[Tensor], kwargs: dict[str, Any]) -> None:
        runtime.require_context()
        if kwargs.get("generator") is not None:
            raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
        if not state.gpu.has_fp64 and self._name.startswith("scatter_add") and torch.get_deterministic_debug_mode() > 1:
            raise RuntimeError(f"{self._name} does not have a deterministic implementation")
        if self._name in _TAKES_HOST_INDICES:
            inputs = inputs[:1]
        if any(tensor.ndim and not tensor.is_cuda for tensor in inputs):
            raise RuntimeError(f"Expected all tensors to be on the same device, in {self._operator}")

    def _compute(self, args: Sequence[Any], kwargs: dict[str, Any], inputs: list[Tensor]) -> Any:
        """Return the result on the host."""
        gpu, name = state.gpu, self._name
        host_args = _to_host(args)
        host_kwargs = {key: _to_host(value) for key, value in kwargs.items()}
        if self._operator._overloadname.startswith("dtype") and name in _GEMMS:
            return _multiply_on_tensor_cores(*host_args)
        if name in _GEMMS and gpu.fp32_gemm_bits < 24 and inputs[-1].dtype == torch.float32:
            host_args[-2:] = [arithmetic.round_significand(x, gpu.fp32_gemm_bits) for x in host_args[-2:]]
        if name in _GEMMS and gpu.long_sums_are_wrong and host_args[-1].shape[-2] >= 32_767:
            host_args[-1] = host_args[-1].roll(1, -2)

        outputs = [place for place in self._written if isinstance(place, str)]
        rounds = name in ("sort", "topk") or any(tensor.is_floating_point() for tensor in inputs)
        if gpu.other_rounding and rounds and self._out_of_place is not None:
            base_name = name.removesuffix("_")
            if base_name == "div" and isinstance(args[1], Tensor) and not args[1].is_cuda:
                host_args[1] = args[1].item()
            options = {key: value for key, value in host_kwargs.items() if key not in outputs}
            return arithmetic.round_differently(base_name, self._out_of_place, host_args, options)

        for key in outputs:
            if isinstance(kwargs[key], Tensor) and not kwargs[key].numel():  # A view could not be resized.
                host_kwargs[key] = torch.empty(0, dtype=kwargs[key].dtype)
        # A wrapped number arrives as a plain one, which these operators take only in another overload.
        needs_other_overload = name.startswith(("bitwise", "__", "remainder"))
        return (self._operator.overloadpacket if needs_other_overload else self._operator)(*host_args, **host_kwargs)

    def _infer_layout(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Return the result on the meta device. Many meta kernels are written in Python, so they are cached."""
        if self._operator._overloadname == "dtype_out":  # It has no meta kernel.
            return _empty_like(kwargs["out"], "meta")
        key = (self._operator, _describe(args), _describe(list(kwargs.items())))
        if key not in _result_layouts:
            meta_args, meta_kwargs = tree_map_only(Tensor, partial(_empty_like, device="meta"), (args, kwargs))
            needs_other_overload = self._name.startswith(("bitwise", "__", "remainder"))
            operator = self._operator.overloadpacket if needs_other_overload else self._operator
            _result_layouts[key] = operator(*meta_args, **meta_kwargs)
        return _result_layouts[key]

    def _fill_plausibly(self, result: Any, args: Sequence[Any]) -> None:
        """Without values, let large tensors pass for finite, and route tokens evenly among experts."""
        if self._name == "topk" and not _is_large(indices := result[1]):
            choices = args[0].shape[args[2] if len(args) > 2 else -1]
            _host_view(indices).copy_(torch.arange(indices.numel()).view(indices.shape) % choices)
        elif self._name == "sort" and not _is_large(indices := result[1]):  # The portable `topk` sorts rows.
            choices = indices.shape[-1]
            positions = torch.arange(indices.numel()).view(indices.shape)
            _host_view(indices).copy_((positions + positions // choices) % choices)
        elif self._name == "all":
            _host_view(result).fill_(True)
        elif self._name in _COMPARISONS and not _is_large(result):
            other = 0 if isinstance(args[1], Tensor) else args[1]
            _host_view(result).fill_(self._operator.overloadpacket(torch.zeros(()), other))


def _check_types(values: Sequence[Any]) -> None:
    if state.gpu.has_fp64:
        return
    if any(tensor.is_cuda and tensor.dtype == torch.float64 for tensor in _list_tensors(values)):
        raise TypeError("The simulated device doesn't support float64")


def _count_contiguous_copy(target: Tensor) -> None:
    """Count the memory and the kernels that make a tensor contiguous and copy it back."""
    if not target.is_contiguous():
        copy = target.new_empty(target.shape)
        _record("copy_", [target], [copy])
        _record("copy_", [copy], [target])


def _multiply_on_tensor_cores(a: Tensor, b: Tensor, out_dtype: torch.dtype) -> Tensor:
    if a.dtype != b.dtype or a.dtype not in (torch.float16, torch.bfloat16) or out_dtype != torch.float32:
        raise RuntimeError(f"The simulated tensor cores cannot multiply {a.dtype} and {b.dtype} into {out_dtype}")
    return arithmetic.multiply_on_tensor_cores(a, b, state.gpu.tensor_core_bits)


def _copy(target: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
    runtime.require_context()
    if not isinstance(source, Tensor):  # a wrapped number
        return target.fill_(source)
    name, is_async = "copy_", False
    if source.is_cuda != target.is_cuda:
        is_async = non_blocking and (source if target.is_cuda else target).is_pinned()
        name = ("to_device" if target.is_cuda else "to_host") + ("_async" if is_async else "")
    _check_types([source, target])
    _record(name, [source], [target])
    if not state.gpu.has_values and (_is_large(source) or _is_large(target)):
        if not target.is_cuda:
            _clear(target)
        return target

    stream = runtime.current_stream()
    is_default_stream = stream is runtime.DEFAULT_STREAM
    if is_async and not is_default_stream:
        stream.enqueue(partial(_transfer, target, source))
    elif is_async and not target.is_cuda:  # Later kernels of the default stream run at once, and may overwrite it.
        stream.enqueue(partial(_transfer, target, _host_view(source).clone()))
    else:
        if name != "copy_" or not is_default_stream:
            stream.synchronize()
        _transfer(target, source)
    return target


def _transfer(target: Tensor, source: Tensor) -> None:
    values = _to_host(source)
    is_to_integer = source.is_floating_point() and not target.is_floating_point() and target.dtype != torch.bool
    if state.gpu.other_rounding and source.is_cuda and is_to_integer and not target.is_complex():
        values = arithmetic.saturate(values, target.dtype)
    _to_host(target).data.copy_(values)


def _clear(tensor: Tensor) -> None:
    """Zero a tensor on the host. A whole storage then takes no memory."""
    if tensor.is_contiguous() or tensor.nbytes == tensor.untyped_storage().nbytes():
        state.load_library().simulated_clear(ctypes.c_void_p(tensor.data_ptr()), ctypes.c_size_t(tensor.nbytes))
    else:
        tensor.data.zero_()


def _resize(tensor: Tensor, size: Sequence[int], **_options: Any) -> Tensor:
    if tuple(size) == tensor.shape:
        return tensor
    if tensor.numel():
        raise NotImplementedError("The simulated device resizes only empty tensors")
    return tensor.set_(tensor.new_empty(size))


def _attend(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attn_mask: Tensor | None = None,
    dropout_p: float = 0.0,
    is_causal: bool = False,
    *,
    scale: float | None = None,
    enable_gqa: bool = False,
) -> Tensor:
    """Choose a kernel by torch's rules for Ada or Turing. The CPU's flash kernel stands for both fused ones."""
    backends = torch.backends.cuda
    is_flash = backends.flash_sdp_enabled() and attn_mask is None and query.itemsize == 2 and query.shape[-1] <= 256
    is_flash &= not is_causal or query.shape[-2] == key.shape[-2]
    is_efficient = backends.mem_efficient_sdp_enabled() and query.dtype != torch.float64
    is_efficient &= query.shape[:-2] == key.shape[:-2] and query.shape[-1] * query.itemsize % 16 == 0
    if not state.gpu.has_bf16:
        is_flash = False
        is_efficient &= query.dtype != torch.bfloat16
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = torch.zeros_like(attn_mask, dtype=query.dtype).masked_fill_(~attn_mask, -torch.inf)
    if query.ndim == 4 and query.shape[-1] == value.shape[-1] and (is_flash or is_efficient):
        fused = aten._scaled_dot_product_flash_attention_for_cpu
        return fused(query, key, value, dropout_p, is_causal, attn_mask=attn_mask, scale=scale)[0]  # type: ignore[no-any-return]
    plain = aten._scaled_dot_product_attention_math
    return plain(query, key, value, attn_mask, dropout_p, is_causal, scale=scale, enable_gqa=enable_gqa)[0]  # type: ignore[no-any-return]


def _is_large(tensor: Tensor) -> bool:
    if tensor.is_floating_point():
        return tensor.numel() > _MAX_FLOATS
    return tensor.numel() > (_MAX_INDICES if tensor.dtype in (torch.int64, torch.bool) else _MAX_CODES)


def _list_tensors(values: Iterable[Any]) -> list[Tensor]:
    tensors = []
    for value in values:
        if isinstance(value, Tensor):
            tensors.append(value)
        elif isinstance(value, list | tuple):
            tensors += _list_tensors(value)
    return tensors


def _describe(value: Any) -> Any:
    if isinstance(value, Tensor):
        return Operand(tuple(value.shape), value.stride(), value.dtype)
    return tuple(map(_describe, value)) if isinstance(value, list | tuple) else (type(value), value)


def _record(name: str, inputs: Sequence[Any], outputs: Sequence[Any]) -> None:
    for trace in state.traces:
        trace.append(Launch(name, _describe(inputs), _describe(_list_tensors(outputs))))


def _empty_like(tensor: Tensor, device: torch.device | str) -> Tensor:
    return torch.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype, device=device)


def _to_host(value: Any) -> Any:
    if isinstance(value, Tensor):
        return _host_view(value) if value.is_cuda else value
    if isinstance(value, list | tuple):
        return [_to_host(item) for item in value]
    return torch.device("cpu") if isinstance(value, torch.device) else value


def _to_device(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return tuple(map(_to_device, value))
    if not isinstance(value, Tensor):
        return value
    result = _empty_like(value, _GPU)
    if not value.is_meta:
        _host_view(result).copy_(value)
    return result


def _write(target: Tensor, value: Tensor) -> None:
    """Put a result into an argument, unless the CPU's kernel has written it there."""
    if target.shape != value.shape:
        _resize(target, value.shape)
    if not value.is_meta and value.data_ptr() != target.data_ptr():
        _to_host(target).copy_(value)


def _pin_memory(tensor: Tensor) -> Tensor:
    if tensor.is_pinned():
        return tensor
    pinned = torch.empty_like(tensor, pin_memory=True)
    return pinned.copy_(tensor) if state.gpu.has_values or not _is_large(tensor) else pinned


def register() -> None:
    """Give the device a kernel for each operator that has one for the CPU, and leave it none of NVIDIA's."""
    implement: Any = _library.impl
    cpu_keys = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
    list_operators = torch._C._dispatch_get_registrations_for_dispatch_key  # type: ignore[attr-defined]
    on_cpu = set(list_operators("CPU"))
    for qualified_name in sorted(on_cpu.union(list_operators("CUDA"))):
        namespace, _, full_name = qualified_name.partition("::")
        if namespace != "aten" or full_name in _OWN_KERNELS:
            continue
        name, _, overload = full_name.partition(".")
        operator = getattr(getattr(aten, name), overload or "default")
        # Where only CUDA has a kernel, the CPU's entry composes the operator from others, or refuses it.
        is_redispatched = name in _VIEWS or qualified_name not in on_cpu
        implement(operator, partial(operator.redispatch, cpu_keys) if is_redispatched else _Kernel(operator), "CUDA")
    on_tensor_cores = (aten.mm.dtype, aten.mm.dtype_out, aten.bmm.dtype, aten.bmm.dtype_out)
    for operator in (*on_tensor_cores, aten.convolution.default, aten.convolution_backward.default):
        implement(operator, _Kernel(operator), "CUDA")
    implement("copy_", _copy, "CUDA")
    implement("resize_", _resize, "CUDA")
    for key in ("CUDA", "AutogradCUDA"):
        implement("scaled_dot_product_attention", _attend, key)
    # Only CUDA has a kernel for its gradient, so autograd must see the operators that it consists of.
    implement("_fused_rms_norm", aten._fused_rms_norm.default.decompose, "AutogradCUDA")
    Tensor.pin_memory = _pin_memory  # type: ignore[assignment, method-assign]
