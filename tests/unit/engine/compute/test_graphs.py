"""CUDA graphs: that the simulated ones are as strict as a card's, and that `GraphedStep` survives their failures."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock, patch

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.compute import graphs
from sentinel_market.engine.compute.graphs import GraphedStep
from sentinel_market.estimates.speed import check_graphs
from testbed.simulated_cuda import Gpu, on_gpu, trace_kernels, use_gpu

pytestmark = pytest.mark.slow

UNCAPTURABLE: list[Callable[[Tensor], object]] = [
    lambda x: x.sum().item(),
    lambda x: x.cpu(),
    lambda x: x[x > 0],
    lambda x: x[[0, 1]],
    lambda x: x.nonzero(),
    lambda x: x.repeat_interleave(x.long()),
    lambda x: x.new_tensor([1.0]),
    lambda _: torch.cuda.synchronize(),
]


@on_gpu()
def test_a_capture_computes_nothing_and_a_replay_keeps_its_addresses_and_scalars() -> None:
    x, factor, graph = torch.ones(1, device="cuda"), torch.tensor(2.0), torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        result = (x.add_(1) * factor).neg()
    assert x.item() == 1
    assert result.isnan()

    x.fill_(4)
    factor.fill_(3)
    graph.replay()
    assert x.item() == 5
    assert result.item() == -10

    del x
    graph.replay()
    assert result.isnan()


@on_gpu()
def test_a_capture_refuses_to_wait_for_the_device() -> None:
    x = torch.ones(4, device="cuda")
    for operation in UNCAPTURABLE:
        with pytest.raises(RuntimeError, match="during capture"), torch.cuda.graph(torch.cuda.CUDAGraph()):
            operation(x)


@on_gpu(Gpu(has_values=False))
def test_a_graph_keeps_its_memory_and_shows_in_the_trace() -> None:
    x = torch.empty(1 << 28, device="cuda")
    step = GraphedStep(lambda: x.exp().neg().abs().argmax(), x.device, enabled=True)
    step()
    step()
    with trace_kernels() as launches:
        step()
    assert [launch.name for launch in launches if launch.in_graph] == ["exp", "neg", "abs", "argmax"]
    assert [launch.name for launch in launches if not launch.in_graph] == ["graph"]
    assert torch.cuda.memory_allocated() >> 30 == 3
    del step
    assert torch.cuda.memory_allocated() >> 30 == 1


def count_calls_for_running_sums(device: str = "cuda", *, enabled: bool = True) -> int:
    """Check six steps that each write a slot of a cache and sum it. Return how often their Python code ran."""
    cache = torch.zeros(6, 1, dtype=torch.int64, device=device)
    slot = cache.new_zeros(1)
    function = Mock(side_effect=lambda: cache.new_ones(1, 6) @ cache.index_copy_(0, slot, slot[None] + 1))
    step = GraphedStep(function, cache.device, enabled=enabled)
    for expected in (1, 3, 6, 10, 15, 21):
        assert step().item() == expected
        slot += 1
    return function.call_count


@on_gpu()
def test_a_step_runs_only_for_the_warm_up_the_capture_and_the_check() -> None:
    assert count_calls_for_running_sums() == 3
    assert count_calls_for_running_sums(enabled=False) == 6
    assert count_calls_for_running_sums("cpu") == 6


@pytest.mark.parametrize("gpu", [Gpu(capture_fails=True), Gpu(replay_is_wrong=True)], ids=["capture", "replay"])
@on_gpu()
def test_after_a_failure_the_process_goes_on_without_graphs(gpu: Gpu) -> None:
    with use_gpu(gpu), patch.object(graphs.log, "warning") as warning:
        count_calls_for_running_sums()
        assert count_calls_for_running_sums() == 6
    assert warning.call_count == 1
    assert "\n" not in warning.call_args.args[1]
    assert torch.cuda.current_stream() is torch.cuda.default_stream()


@on_gpu()
def test_the_check_finds_a_number_that_was_captured_as_a_constant() -> None:
    x, position = torch.tensor(10, device="cuda"), torch.tensor(0)
    step = GraphedStep(lambda: x + position, x.device, enabled=True)
    for expected in (10, 11, 12):
        assert step().item() == expected
        position += 1


@on_gpu()
def test_another_thread_may_use_the_device_during_a_capture() -> None:
    x = torch.tensor(1, device="cuda")
    with ThreadPoolExecutor() as pool, patch.object(graphs.log, "warning") as warning:
        GraphedStep(lambda: x + pool.submit(x.item).result(), x.device, enabled=True)()
    warning.assert_not_called()


@on_gpu()
def test_an_error_outside_a_graph_does_not_turn_graphs_off() -> None:
    step = GraphedStep(lambda: torch.empty(1 << 40, device="cuda"), torch.device("cuda"), enabled=True)
    with pytest.raises(torch.OutOfMemoryError):
        step()
    assert GraphedStep.is_allowed


@pytest.mark.parametrize("is_wrong", [False, True])
@on_gpu()
def test_the_benchmark_for_a_listing_finds_graphs_that_fail(is_wrong: bool) -> None:
    with use_gpu(Gpu(replay_is_wrong=is_wrong)):
        assert check_graphs("cuda") != is_wrong
