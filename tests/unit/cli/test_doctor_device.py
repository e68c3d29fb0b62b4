"""`sentinel doctor --device` needs no network, no download and no key."""

import getpass
import json
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.engine.compute.classes import portable_class
from sentinel_market.engine.compute.fusion import Implementation
from sentinel_market.engine.conformance.self_test import RUN_VECTORS, SelfTest
from sentinel_market.engine.conformance.vectors import load_vectors
from sentinel_market.utils.errors import DeviceError, ProcessFailedError, StoppedError
from sentinel_market.utils.isolation import fork_launcher
from testbed.machines import MACHINES
from testbed.models import cpu_class
from testbed.simulated_cuda import Gpu, call_on_gpu, on_gpu, use_gpu
from tests.support.command_line import CommandLine
from worker import device_check

pytestmark = pytest.mark.slow

KNOWN = load_vectors()["digests"]


def run_doctor(home: Path, device: str) -> Any:
    if device == "cuda":
        fork_launcher()
    return CommandLine(home).json("doctor", "--device", device)


@pytest.mark.soak
@pytest.mark.timeout(1500)
@pytest.mark.parametrize("device", ["cuda", "cpu"])
def test_a_sound_device_passes_with_each_kind_of_job(device: str, tmp_path: Path) -> None:
    report = run_doctor(tmp_path, device) if device == "cpu" else call_on_gpu(Gpu(), run_doctor, tmp_path, device)

    precisions = ["fp32", "bf16"] if device == "cuda" else ["fp32"]
    native = (*RUN_VECTORS, device_check.CPU_COMPARISON) if device == "cuda" else RUN_VECTORS
    expected = [(precision, name) for precision in precisions for name in (*native, "large step")]
    expected += [("portable", name) for name in (*KNOWN, "large step")]
    assert [(check["arithmetic"], check["name"]) for check in report["checks"]] == expected
    own_digests = {check["digest"] for check in report["checks"]} - set(KNOWN.values())
    assert len(own_digests) == len(expected) - len(KNOWN)
    assert list(report["flops"]) == [*precisions, "portable"]
    assert all(report["flops"].values())
    assert report["native"]["kind"] == device
    assert report["portable"]["id"] == portable_class().id
    assert report["implementation"]["tensor_cores"] == (device == "cuda")
    assert json.loads((tmp_path / f"device-report-{device}.json").read_text()) == report


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_mac_passes_without_the_portable_class(tmp_path: Path) -> None:
    report = call_on_gpu(Gpu(has_fp64=False, long_sums_are_wrong=True), run_doctor, tmp_path, "cuda")

    assert report["ok"]
    assert {check["arithmetic"] for check in report["checks"]} == {"fp32", "bf16"}


@pytest.mark.slow
@pytest.mark.parametrize("arithmetic", ["fp32", "bf16"])
@on_gpu(Gpu(other_rounding=True))
def test_a_gpu_that_repeats_a_wrong_long_sum_is_far_from_the_cpu(arithmetic: Any) -> None:
    assert device_check._compute(device_check.CPU_COMPARISON, "cuda", arithmetic)
    with use_gpu(Gpu(long_sums_are_wrong=True)), pytest.raises(DeviceError, match="differs from the CPU"):
        device_check._compute(device_check.CPU_COMPARISON, "cuda", arithmetic)


def script_device(monkeypatch: pytest.MonkeyPatch, fault: Callable[[str, int], str | None]) -> None:
    """Give each computation its right digest, unless `fault` returns another for its label and its run."""
    runs: Counter[str] = Counter()

    def compute(runner: device_check._Runner, name: str) -> str:
        label = f"{runner._arithmetic} {name}"
        runs[label] += 1
        return fault(label, runs[label]) or KNOWN.get(name, "0" * 64)

    monkeypatch.setattr(device_check._Runner, "compute", compute)
    monkeypatch.setattr(device_check, "run_self_test", lambda *_, **__: SelfTest(Implementation()))


def test_a_step_that_differs_or_crashes_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fault(label: str, run: int) -> str | None:
        if label == "portable operations/exp":
            raise ProcessFailedError(f"no kernel in {tmp_path}/cache for {getpass.getuser()}")
        return "f" * 64 if (label, run) in (("fp32 large step", 2), ("portable steps/qwen3", 1)) else None

    script_device(monkeypatch, fault)
    output = CommandLine(tmp_path)("doctor", "--device", "cpu", code=2).stdout

    assert output.count("FAIL") == 3
    assert "run 2 gave" in output
    assert KNOWN["steps/qwen3"][:16] in output
    assert cpu_class().id in output
    assert "bf16" not in output.partition("DIGEST")[2]
    assert "no kernel in PATH for USER" in (tmp_path / "device-report-cpu.json").read_text()


def test_a_burn_in_ends_at_the_first_flipped_bit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script_device(monkeypatch, lambda label, run: "f" * 64 if (label, run) == ("fp32 large step", 7) else None)

    assert "run 7 gave" in CommandLine(tmp_path)("doctor", "--device", "cpu", "--burn-in", "60", code=2).stdout


def test_only_the_native_class_of_a_gpu_is_compared_with_the_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    script_device(monkeypatch, lambda *_: None)

    def is_compared(device: str, arithmetic: Any) -> bool:
        checks = device_check._run_checks(device, arithmetic, None, burn_in_seconds=0)
        return device_check.CPU_COMPARISON in [check.name for check in checks]

    assert is_compared("cuda", "bf16")
    assert not is_compared("cuda", "portable")
    assert not is_compared("cpu", "fp32")


def script_compiler(monkeypatch: pytest.MonkeyPatch, outcome: Callable[[], SelfTest]) -> None:
    """Let the eager kernels pass, and call `outcome` in place of the self-test that compiles."""

    def run_self_test(_device: str, *, compiles: bool = False, again: bool = False) -> SelfTest:
        return outcome() if compiles else SelfTest(Implementation())

    monkeypatch.setattr(device_check, "run_self_test", run_self_test)
    monkeypatch.setattr(device_check, "measure_devices", Mock(return_value=MACHINES["cpu"]))


def test_the_verdict_comes_before_compiling_which_can_be_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script_device(monkeypatch, lambda *_: None)
    script_compiler(monkeypatch, Mock(side_effect=StoppedError("the compiler was interrupted")))
    command_line = CommandLine(tmp_path)

    output = command_line("doctor", "--device", "cpu", code=1).output
    assert output.index("cpu has passed") < output.index("interrupted")
    assert json.loads((tmp_path / "device-report-cpu.json").read_text())["ok"]
    assert command_line.json("doctor", "--device", "cpu", "--no-compile")["ok"]


def test_compiled_kernels_are_checked_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script_device(monkeypatch, lambda label, run: "f" * 64 if (label, run) == ("portable steps/qwen3", 2) else None)
    script_compiler(monkeypatch, lambda: SelfTest(Implementation(compiled=True)))

    output = CommandLine(tmp_path)("doctor", "--device", "cpu", code=2).stdout
    assert output.count("FAIL") == 1
    assert "compiled kernels" in output


def test_a_mistake_names_its_option(tmp_path: Path) -> None:
    assert "--device cuda:99" in CommandLine(tmp_path)("doctor", "--device", "cuda:99", code=2).output
