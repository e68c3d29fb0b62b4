"""The arithmetics with which the portable class is compared."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils._python_dispatch import TorchDispatchMode

from sentinel_market.engine.compute import kernels

_PRODUCTS: Final = (torch.ops.aten.mm.default, torch.ops.aten.bmm.default, torch.ops.aten.addmm.default)


class _ReferenceMode(TorchDispatchMode):  # type: ignore[no-untyped-call]
    def __init__(self, dtype: torch.dtype) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._dtype = dtype

    def __torch_dispatch__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.topk.default:
            return kernels.topk(*args[:3])
        if func in _PRODUCTS and args[-1].shape[-2] > 1:  # Rotary angles are an outer product, and stay in fp32.
            return self._round(func(*map(self._round, args)))
        return func(*args, **(kwargs or {}))

    def _round(self, x: Tensor) -> Tensor:
        return x.to(self._dtype).float()


@contextmanager
def rounded_products(dtype: torch.dtype) -> Iterator[None]:
    """Compute in fp32, but round the operands and the result of each matrix product to `dtype`.

    With bf16, that is a lower bound of the error of autocast. Ties in `topk` are broken as in the portable class.
    """
    with sdpa_kernel(SDPBackend.MATH), _ReferenceMode(dtype):
        yield
