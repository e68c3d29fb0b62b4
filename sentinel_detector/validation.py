"""Checks of inputs. A mistake of the caller raises an exception, and a defect of a worker's tensor is described."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from typing import get_args

import torch
from torch import Tensor

from sentinel_detector.metrics import DEFAULT_METRICS, Direction, Metric

_DIRECTIONS = get_args(Direction)


def check_integer(name: str, value: object, *, minimum: int) -> int:
    """Return the value of an argument. Raises ValueError unless it is an integer of at least `minimum`."""
    if not isinstance(value, int) or value < minimum:
        raise ValueError(f"{name} must be an integer of at least {minimum}, but got {value!r}")
    return value


def check_metrics(metrics: Sequence[Metric]) -> tuple[Metric, ...]:
    """Return the metrics as a tuple. Raises ValueError unless there are some, and their names differ."""
    if not isinstance(metrics, Sequence) or not metrics or not all(isinstance(item, Metric) for item in metrics):
        raise ValueError(f"metrics must be a list of Metric objects, such as PAPER_METRICS, but got {metrics!r}")
    names = [metric.name for metric in metrics]
    if len(set(names)) < len(names):
        raise ValueError(f"metrics must have different names, but got {names}")
    for metric in metrics:
        if not set(metric.directions) <= set(_DIRECTIONS):
            raise ValueError(f"metrics must have directions among {_DIRECTIONS}, but got {metric.directions!r}")
    return tuple(metrics)


def check_origin(stage: object, direction: object, worker: object, microbatch: object) -> None:
    """Raise ValueError or TypeError if these arguments of `Detector.observe` do not say where a tensor comes from."""
    check_integer("stage", stage, minimum=0)
    if direction not in _DIRECTIONS:
        raise ValueError(f'direction must be "forward" or "backward", but got {direction!r}')
    if not isinstance(worker, str | int):
        raise TypeError(f"worker must be a string or an integer, but got {worker!r}")
    parts = microbatch if isinstance(microbatch, tuple) else (microbatch,)
    if any(isinstance(part, Tensor) for part in parts):  # Equal tensors are different keys of a dict.
        raise TypeError(f"microbatch must hold no tensor, but got {microbatch!r}; convert it with int()")
    if not all(isinstance(part, Hashable) for part in parts):
        raise TypeError(f"microbatch must be hashable, but got {microbatch!r}; pass a number or a tuple")


def check_tensors(tensor: object, extras: Mapping[str, object], metrics: Sequence[Metric]) -> None:
    """Raise TypeError if an argument of `Detector.observe` is no dense tensor, or if no metric knows its keyword."""
    keywords: set[str] = set()
    for metric in (*DEFAULT_METRICS, *metrics):
        keywords.update(metric.extras)
    unknown = sorted(extras.keys() - keywords)
    if unknown:
        raise TypeError(f"observe() got the unknown keyword {unknown[0]!r}; the metrics read {sorted(keywords)}")

    for name, value in {"tensor": tensor, **extras}.items():
        if not isinstance(value, Tensor):
            raise TypeError(f"{name} must be one torch.Tensor, but got a {type(value).__name__}")
        if value.layout != torch.strided or value.is_nested or value.is_meta:
            raise TypeError(f"{name} must be a dense tensor with data, but got a sparse, nested or meta tensor")


def check_expected_shape(shape: Sequence[int], extras: Mapping[str, Tensor]) -> None:
    """Raise ValueError unless `shape` has only sizes, and the extras have its batch dimensions."""
    if not shape or not all(isinstance(size, int) and size > 0 for size in shape):
        raise ValueError(f"shape must have only positive integers, but got {shape!r}")
    for name, extra in extras.items():
        if not _has_same_batch(extra, shape):
            raise ValueError(f"the shape of {name} must begin with {list(shape[:-1])}, but is {list(extra.shape)}")


def find_defect(
    tensor: Tensor, extras: Mapping[str, Tensor], *, shape: Sequence[int] | None, usual_shape: Sequence[int]
) -> str:
    """Return what is wrong with the type or the shape of a tensor, or an empty string.

    Args:
        shape: The shape that the receiver expects, if it knows one.
        usual_shape: The shape of the last accepted tensor, or (). The batch sizes may differ from it.
    """
    actual = list(tensor.shape)
    if not tensor.is_floating_point():
        return f"the tensor has the type {tensor.dtype}, which is no float"
    if shape is not None and actual != list(shape):
        return f"the tensor has the shape {actual}, and not {list(shape)}"
    if tensor.ndim == 0 or tensor.numel() == 0:
        return f"the tensor has the shape {actual}, so it has no rows"
    if usual_shape and (len(actual) != len(usual_shape) or actual[-1] != usual_shape[-1]):
        return f"the tensor has the shape {actual}, whose dimensions or channels differ from {list(usual_shape)}"
    for name, extra in extras.items():
        if not _has_same_batch(extra, actual):
            return f"the tensor has the shape {actual}, whose rows do not fit {name} of shape {list(extra.shape)}"
    return ""


def _has_same_batch(extra: Tensor, shape: Sequence[int]) -> bool:
    return list(extra.shape[: len(shape) - 1]) == list(shape[:-1])
