"""The kinds of device. No GPU is at hand, so these tests replace what torch reports about one."""

import os
from functools import partial
from types import SimpleNamespace
from typing import Any, get_args
from unittest.mock import Mock, patch

import click
import pytest
import torch

from sentinel_market.cli.main import cli
from sentinel_market.cli.roles import parse_role_options
from sentinel_market.engine.compute import classes
from sentinel_market.engine.compute.device import (
    BACKENDS,
    choose_device,
    describe_untested,
    find_backend,
    free_device_memory,
    require_device,
)
from sentinel_market.engine.config.spec import ClassKind
from sentinel_market.engine.conformance import self_test
from sentinel_market.network.hosting.options import ShareOptions
from sentinel_market.protocol.job import is_slashable
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.planning.local import local_devices
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.isolation import run_isolated
from testbed.simulated_cuda import Gpu, on_gpu

pytestmark = pytest.mark.slow

GPU = SimpleNamespace(name="GPU", major=9, minor=4, multi_processor_count=304, gcnArchName="gfx942")


@pytest.fixture(params=["cuda", "rocm", "mps"])
def kind(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    reports = {
        "torch.cuda.is_available": request.param != "mps",
        "torch.cuda.get_device_properties": GPU,
        "torch.cuda.mem_get_info": (8 << 30, 8 << 30),
        "torch.cuda.memory_reserved": 0,
        "torch.cuda.memory_allocated": 0,
        "torch.backends.mps.is_available": request.param == "mps",
        "torch.backends.mps.get_name": "Apple M3",
        "torch.mps.recommended_max_memory": 8 << 30,
        "torch.mps.current_allocated_memory": 0,
        "sentinel_market.engine.compute.classes._run_probe": "0",
    }
    for name, value in reports.items():
        monkeypatch.setattr(name, lambda *_, value=value: value)
    monkeypatch.setattr(torch.version, "hip", "7.0" if request.param == "rocm" else None)
    return request.param


def test_a_gpu_is_an_untested_class_of_its_own(kind: str) -> None:
    device = BACKENDS[kind].device_type
    native = classes.identify_class(device)
    assert native.kind == kind
    assert describe_untested(device)
    assert not is_slashable(native, [], test_token=True)
    assert is_slashable(native, [native.id], test_token=False)
    assert free_device_memory(device)


@pytest.mark.parametrize("kind", ["cuda"], indirect=True)
@pytest.mark.parametrize(("major", "minor", "precision"), [(7, 5, "fp32"), (8, 0, "bf16"), (12, 0, "bf16")])
def test_bf16_is_the_default_since_ampere(
    kind: str, major: int, minor: int, precision: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(GPU, "major", major)
    monkeypatch.setattr(GPU, "minor", minor)
    assert classes.identify_class(kind).default_precision == precision


def test_rdna3_is_not_tried_with_tensor_cores_and_mps_not_at_all(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(self_test, "prepare_child", lambda _: None)
    for architecture, has_tensor_cores in (("gfx942", True), ("gfx1100", kind == "cuda")):
        monkeypatch.setattr(GPU, "gcnArchName", architecture)
        _, candidates = self_test._inspect_device(BACKENDS[kind].device_type)
        expected = [True, False] if has_tensor_cores else [False]
        assert [candidate.tensor_cores for candidate in candidates] == ([] if kind == "mps" else expected)


def test_a_machine_without_a_gpu_uses_its_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    monkeypatch.setattr("torch.backends.mps.is_available", lambda: False)
    assert choose_device() == "cpu"
    assert describe_untested("cpu") is None
    with pytest.raises(ConfigError, match="mps"):
        classes.class_fields("mps")


def test_each_kind_of_class_has_a_backend() -> None:
    assert set(get_args(ClassKind)) == {*BACKENDS, "portable"}


@pytest.mark.soak
def test_on_macos_a_child_is_a_new_interpreter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("psutil.MACOS", True)
    assert run_isolated(os.getpid, timeout=60) != os.getpid()
    assert run_isolated(eval, "__import__('sys').argv[0]", timeout=60).endswith("isolation.py")


def install_driver(monkeypatch: pytest.MonkeyPatch, *, version: int, init_error: int = 0) -> None:
    """Let the machine have an NVIDIA driver that supports this version of CUDA, and let torch see no GPU."""

    def get_version(pointer: Any) -> int:
        pointer.contents.value = version
        return 0

    driver = SimpleNamespace(cuInit=lambda _: init_error, cuDriverGetVersion=get_version)
    monkeypatch.setattr("ctypes.CDLL", lambda _: driver)
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    monkeypatch.setattr("torch.backends.mps.is_available", lambda: False)


@pytest.mark.parametrize(
    ("built_for", "version", "named"),
    [("13.0", 12_080, r"12\.8.*driver 580"), (None, 13_000, "without CUDA"), ("13.0", 13_000, "nvidia-smi")],
)
def test_a_card_that_torch_cannot_use_stops_the_command(
    monkeypatch: pytest.MonkeyPatch, built_for: str | None, version: int, named: str
) -> None:
    install_driver(monkeypatch, version=version)
    monkeypatch.setattr(torch.version, "cuda", built_for)
    for attempt in (choose_device, partial(find_backend, "cuda:1"), partial(require_device, "cuda")):
        with pytest.raises(ConfigError, match=f"{named}.*--device cpu"):
            attempt()
    assert local_devices(TrainOptions(device="cpu")) == ("cpu",)


def test_a_driver_without_a_visible_card_is_no_obstacle(monkeypatch: pytest.MonkeyPatch) -> None:
    install_driver(monkeypatch, version=12_080, init_error=100)
    assert choose_device() == "cpu"


@pytest.mark.parametrize("words", ["join", "run worker", "run verifier", "network up", "tune", "generate"])
def test_no_command_that_trains_or_generates_defaults_to_the_cpu(words: str) -> None:
    command: Any = cli
    for word in words.split():
        command = command.get_command(click.Context(command), word)
    (option,) = (parameter for parameter in command.get_params(click.Context(command)) if parameter.name == "device")
    assert option.to_info_dict()["default"] is None


def test_a_missing_device_means_the_gpu_unless_it_is_apples(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.planning.local.require_device", lambda _: None)
    context: Any = SimpleNamespace(keystore=None)
    role = parse_role_options(context, "verifier", device=None, private_submitters=(), min_pay=None, max_disk_gb=1)
    assert role.device == local_devices(TrainOptions())[0] == ("cpu" if kind == "mps" else "cuda")
    assert ShareOptions().device is None


@pytest.mark.parametrize("kind", ["mps"], indirect=True)
def test_apples_gpu_serves_only_a_local_run(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.planning.local.require_device", lambda _: None)
    assert local_devices(TrainOptions(device="mps")) == ("mps",)

    for role in ("worker", "verifier"):
        with pytest.raises(ConfigError, match=r"--device mps.*--device cpu"):
            parse_role_options(Mock(), role, device="mps", private_submitters=(), min_pay=None, max_disk_gb=1)


@pytest.mark.parametrize("kind", ["cuda"], indirect=True)
def test_another_card_or_driver_repeats_the_self_test(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(self_test, "prepare_child", lambda _: None)

    def fingerprint(uuid: str, driver: str) -> str:
        monkeypatch.setattr(GPU, "uuid", uuid, raising=False)
        monkeypatch.setattr("sentinel_market.engine.compute.device.Path", lambda _: Mock(read_text=lambda: driver))
        return self_test._inspect_device("cuda")[0]

    first = fingerprint("GPU-1", "580.65")
    assert fingerprint("GPU-1", "580.65") == first
    assert fingerprint("GPU-2", "580.65") != first
    assert fingerprint("GPU-1", "580.82") != first


@pytest.mark.slow
@on_gpu(Gpu(memory_gib=1, has_values=False, spills=True))
def test_a_card_on_wsl_runs_out_of_memory_instead_of_spilling() -> None:
    allocate = partial(torch.empty, dtype=torch.uint8, device="cuda")
    with patch("platform.release", return_value="6.8.0-generic"):
        require_device("cuda")
    allocate(1 << 30)

    with patch("platform.release", return_value="6.6.87.2-microsoft-standard-WSL2"):
        require_device("cuda")
    free = free_device_memory("cuda") or 0
    allocate(free - 4096)
    with pytest.raises(torch.OutOfMemoryError):
        allocate(free + 4096)


@on_gpu()
def test_cuda_gets_expandable_segments_unless_the_user_has_settings() -> None:
    require_device("cuda")
    assert torch._C._accelerator_getAllocatorSettings() == "expandable_segments:True"

    torch._C._accelerator_setAllocatorSettings("max_split_size_mb:64")
    require_device("cuda")
    assert torch._C._accelerator_getAllocatorSettings() == "max_split_size_mb:64"


@on_gpu()
def test_a_card_that_cannot_map_memory_works_without_expandable_segments() -> None:
    with patch("torch.ones", side_effect=[RuntimeError("operation not supported"), torch.ones(1)]):
        require_device("cuda")
    assert torch._C._accelerator_getAllocatorSettings() == "expandable_segments:False"


def test_cudnn_is_off_only_while_a_step_computes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.backends.cudnn, "enabled", True)
    with classes.class_settings(threads=1):
        during = torch.backends.cudnn.enabled
    assert not during
    assert torch.backends.cudnn.enabled
