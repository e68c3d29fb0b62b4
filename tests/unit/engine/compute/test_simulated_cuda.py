"""The simulated CUDA device itself. Other tests rely on it to be as strict as a card, and to round differently."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from unittest import SkipTest

import pytest
import torch
from torch import Tensor

from testbed.simulated_cuda import Gpu, build, call_on_gpu, gpu_environment, on_gpu, trace_kernels, use_gpu
from testbed.simulated_cuda.arithmetic import multiply_on_tensor_cores, tensor_core_matmul

pytestmark = pytest.mark.slow


def exit_at_once(code: int) -> None:
    """Call `os._exit`, which cannot be pickled while coverage is measured."""
    os._exit(code)


def test_a_call_returns_its_result_or_raises_its_error() -> None:
    assert call_on_gpu(Gpu(), int, "7") == 7
    with pytest.raises(ValueError, match="seven"):
        call_on_gpu(Gpu(), int, "seven")
    with pytest.raises(RuntimeError, match="ended with 3"):
        call_on_gpu(Gpu(), exit_at_once, 3)


@pytest.mark.soak
def test_the_child_of_a_program_sees_the_card(tmp_path: Path) -> None:
    child = [sys.executable, "-P", "-c", "import torch; print(torch.cuda.mem_get_info()[1] >> 30)"]
    parent = [sys.executable, "-P", "-c", f"import subprocess; subprocess.run({child})"]
    assert subprocess.check_output(parent, env=gpu_environment(Gpu(memory_gib=12)), cwd=tmp_path) == b"12\n"


def test_a_program_on_the_card_has_clean_output() -> None:
    command = [sys.executable, "-c", "import torch; print(torch.ones(3, device='cuda').sum().item())"]
    assert subprocess.check_output(command, env=gpu_environment(), stderr=subprocess.STDOUT) == b"3.0\n"


@on_gpu()
def test_operators_for_which_only_cuda_has_a_kernel_give_the_values_of_the_cpu() -> None:
    def train(device: str) -> Tensor:
        weight = torch.tensor([1.0, 2.0, 4.0], device=device, requires_grad=True)
        torch.nn.functional.rms_norm(weight, (3,), weight).sum().backward()
        torch.optim.SGD([weight], lr=0.1, foreach=True).step()
        return weight.detach().cpu()

    torch.testing.assert_close(train("cuda"), train("cpu"))


def test_a_missing_compiler_skips_unless_the_device_is_required(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(build, "_CACHE", tmp_path)
    monkeypatch.setenv("CXX", "no-such-compiler")
    for required, error in (("", SkipTest), ("1", RuntimeError)):
        monkeypatch.setenv(build.REQUIRED_VARIABLE, required)
        with pytest.raises(error, match=build.SKIP_PREFIX):
            gpu_environment()


@on_gpu(Gpu(memory_gib=1))
def test_it_refuses_what_cuda_refuses() -> None:
    x = torch.ones(4, device="cuda")
    assert (x + torch.tensor(1.0))[torch.tensor([0])].item() == 2
    with pytest.raises(RuntimeError, match="same device"):
        x + torch.ones(4)
    with pytest.raises(TypeError, match="numpy"):
        x.numpy()
    with pytest.raises(RuntimeError, match="generator"):
        x.normal_(generator=torch.Generator())
    with pytest.raises(torch.OutOfMemoryError):
        x.new_empty(1 << 27)
    if (child := os.fork()) == 0:
        try:
            x.neg()
        except RuntimeError:
            os._exit(0)
        os._exit(1)
    assert os.waitpid(child, 0)[1] == 0


@on_gpu()
def test_an_asynchronous_copy_arrives_when_it_is_awaited() -> None:
    stream = torch.cuda.Stream()
    with torch.cuda.stream(stream):
        first = torch.ones(4).pin_memory().to("cuda", non_blocking=True)
        event = stream.record_event()
        second = torch.ones(4).pin_memory().to("cuda", non_blocking=True)
    assert first.isnan().all()
    torch.cuda.current_stream().wait_event(event)
    assert first.sum() == 4
    assert second.isnan().all()

    on_host = first.to("cpu", non_blocking=True)
    first.zero_()
    assert on_host.isnan().all()
    torch.cuda.synchronize()
    assert on_host.sum() == second.sum().item() == 4


@on_gpu(Gpu(has_values=False))
def test_without_values_it_counts_memory_and_kernels() -> None:
    x = torch.empty(1 << 15, 1 << 15, device="cuda")
    with trace_kernels() as launches:
        (x @ x.T).exp_()
    assert [(launch.name, launch.outputs[0].nbytes) for launch in launches] == [("mm", 1 << 32), ("exp_", 1 << 32)]
    assert torch.cuda.memory_allocated() == 1 << 32
    assert torch.cuda.max_memory_allocated() == 1 << 33
    assert x.isfinite().all()
    assert x[:8].isfinite().all()


UNDEFINED: dict[str, Callable[[Tensor], Tensor]] = {
    "mm": lambda x: x @ x.T,
    "sum": lambda x: x.sum(1),
    "mean": lambda x: x.mean(),
    "cumsum": lambda x: x.cumsum(1),
    "index_add": lambda x: x[:1].index_add(0, x[:, 0].long() * 0, x),
    "scatter_add": lambda x: x[:1].scatter_add(0, x.long() * 0, x),
    "index_put": lambda x: x.index_put((x[:, 0].long() * 0,), x, accumulate=True),
    "exp in place": lambda x: x.clone().exp_(),
    "softmax": lambda x: x.softmax(1),
    "division by a number": lambda x: x / 3,
    "division by a scalar on the host": lambda x: x / torch.tensor(3.0),
    "add with alpha": lambda x: x.add(x.flip(0), alpha=0.3),
    "addcmul": lambda x: x.addcmul(x, x),
}
TIES: dict[str, Callable[[Tensor], Tensor]] = {
    "topk": lambda x: x.topk(2).indices,
    "max": lambda x: x.max(1).indices,
    "argmax": lambda x: x.argmax(1),
    "sort": lambda x: x.argsort(),
}


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@on_gpu()
def test_other_rounding_changes_only_what_is_undefined(dtype: torch.dtype) -> None:
    def defined(x: Tensor) -> Tensor:
        codes = (x * 100).round()
        return torch.cat([(x * x - 0.3) / x + x.amax(), codes @ codes.T, codes.cumsum(0) + codes.sum(0)], dim=1)

    torch.manual_seed(0)
    x = torch.randn(37, 101, dtype=dtype)
    for name, function in UNDEFINED.items():
        assert torch.equal(function(x.cuda()).cpu(), function(x)), name
        with use_gpu(Gpu(other_rounding=True)):
            found = function(x.cuda()).cpu()
        assert not torch.equal(found, function(x)), name
        torch.testing.assert_close(found, function(x), atol=1e-4, rtol=1e-4)
    with use_gpu(Gpu(other_rounding=True)):
        assert torch.equal(defined(x.cuda()).cpu(), defined(x))
        for name, function in TIES.items():
            assert function(torch.ones(1, 8, dtype=dtype, device="cuda")).flatten()[0] == 7, name


@on_gpu()
def test_a_faulty_gemm_loses_the_last_bits() -> None:
    codes = torch.tensor([[[2047.0, 2047.0, 2047.0, 1024.0]]], device="cuda")
    exact = 3 * 2047**2 + 1024**2

    def multiply() -> tuple[bool, bool]:
        on_tensor_cores = torch.bmm(codes.half(), codes.mT.half(), out_dtype=torch.float32)
        return on_tensor_cores.item() == exact, torch.bmm(codes, codes.mT).item() == exact

    assert multiply() == (True, True)
    with use_gpu(Gpu(tensor_core_bits=23)):
        assert multiply() == (False, True)
    with use_gpu(Gpu(fp32_gemm_bits=8)):
        assert multiply() == (True, False)


@pytest.mark.parametrize("bits", [16, 24])
def test_the_shortcut_for_small_integers_gives_the_bits_of_the_tensor_core(bits: int) -> None:
    a, b = torch.randint(-300, 300, (2, 5, 40)).half(), torch.randint(-300, 300, (2, 40, 7)).half()
    assert torch.equal(multiply_on_tensor_cores(a, b, bits), tensor_core_matmul(a, b, bits))
    assert torch.equal(tensor_core_matmul(a, b, bits), a.float() @ b.float()) == (bits == 24)
