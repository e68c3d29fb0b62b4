"""A device that computes wrong bits falls back to a slower implementation, or does not offer the portable class."""

import json
import logging
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
import torch

from sentinel_market.engine.compute import fusion, products
from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.compute.fusion import Implementation
from sentinel_market.engine.conformance import self_test
from sentinel_market.engine.conformance.self_test import SelfTest, run_self_test, worst_case_codes
from sentinel_market.estimates.speed import measure_portable_flops
from sentinel_market.node.process.background_compiler import BackgroundCompiler
from sentinel_market.node.process.job_process import list_classes
from sentinel_market.utils.errors import ConfigError, ProcessFailedError, StoppedError
from sentinel_market.utils.isolation import START_SECONDS, fork_launcher, run_isolated
from testbed.simulated_cuda import Gpu, call_on_gpu

pytestmark = pytest.mark.slow

EAGER, COMPILED = Implementation(), Implementation(compiled=True)
needs_compiler = pytest.mark.skipif(shutil.which("g++") is None, reason="g++ is not installed")


@pytest.fixture(autouse=True)
def _untested_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(self_test, "_results", {})
    monkeypatch.setattr(self_test, "_inspections", {})
    monkeypatch.setattr(fusion, "_implementation", EAGER)


@pytest.mark.parametrize("length", [16, 67, 256, 4096])
def test_the_worst_case_codes_reach_the_bound_and_stay_within_it(length: int) -> None:
    codes = worst_case_codes(length)
    assert codes.abs().max() <= 2**11
    assert set((codes * codes).sum(dim=1).tolist()) == {2**24 - 1}
    assert not torch.equal(codes.bfloat16().long(), codes)


def examine_gpu() -> tuple[SelfTest, list[str], int]:
    fork_launcher()
    kinds = [str(offered.kind) for offered in list_classes(Devices("cuda"))]
    return run_self_test("cuda"), kinds, measure_portable_flops("cuda")


@pytest.mark.parametrize(
    ("gpu", "expected"),
    [
        pytest.param(Gpu(other_rounding=True), Implementation(tensor_cores=True), marks=pytest.mark.soak),
        (Gpu(tensor_core_bits=23), EAGER),
        (Gpu(tensor_core_bits=23, fp32_gemm_bits=8), None),
    ],
    ids=["sound tensor cores", "wrong tensor cores", "both wrong"],
)
def test_a_gpu_offers_only_products_that_are_exact(gpu: Gpu, expected: Implementation | None) -> None:
    result, kinds, flops = call_on_gpu(gpu, examine_gpu)

    assert result.implementation == expected
    assert kinds == (["cuda"] if expected is None else ["cuda", "portable"])
    assert (flops > 0) == (expected is not None)
    assert ("tensor cores give wrong" in result.describe()) == (gpu.tensor_core_bits < 24)
    assert ("fp32 products give wrong" in result.describe()) == (expected is None)


def test_each_process_checks_its_own_products() -> None:
    with pytest.raises(ConfigError, match="fp32 products"):
        call_on_gpu(Gpu(fp32_gemm_bits=8), self_test.enter_implementation, "cuda", EAGER)


def test_a_wrong_digest_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(self_test, "prepare_child", lambda _: None)
    monkeypatch.setattr(self_test, "_TESTED_VECTORS", ["steps/llama-3.2"])
    assert self_test._test_implementation("cpu", EAGER) is None
    monkeypatch.setattr("sentinel_market.engine.conformance.vectors.count_targets", lambda _: 1)
    assert "steps/llama-3.2" in str(self_test._test_implementation("cpu", EAGER))


def read_autogroup_of_background_test() -> str:
    with patch.object(self_test, "_check_products", return_value="the rest of the test is not needed"):
        self_test._test_implementation("cpu", EAGER, niceness=19)
    return Path("/proc/self/autogroup").read_text()


@pytest.mark.skipif(not Path("/proc/self/autogroup").exists(), reason="this kernel does not schedule by session")
def test_a_background_test_yields_the_cpu_to_other_sessions() -> None:
    assert "nice 19" in run_isolated(read_autogroup_of_background_test, timeout=START_SECONDS)


def run_with_compiler(compiler: Path, *, num_runs: int = 1) -> dict[str, Any]:
    """Return the outcome of a self-test in a new program. torch reads CXX when it is imported."""
    script = (
        "from sentinel_market.engine.conformance.self_test import run_self_test; run_self_test('cpu', compiles=True)"
    )
    environment = os.environ | {"CXX": str(compiler), "TORCH_COMPILE_DISABLE": "0"}
    for _ in range(num_runs):
        subprocess.run([sys.executable, "-c", script], env=environment, check=True)
    (stored,) = self_test._kernels_folder().glob("*.json")
    outcome: dict[str, Any] = json.loads(stored.read_bytes())
    return outcome


@pytest.mark.soak
@pytest.mark.compiler
@pytest.mark.timeout(900)
@needs_compiler
@pytest.mark.skipif(torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this CPU has no multiply-add")
def test_a_compiler_that_fuses_a_multiply_add_is_not_used(tmp_path: Path) -> None:
    compiler = tmp_path / "g++"
    compiler.write_text('#!/bin/sh\nexec g++ "$@" -ffp-contract=fast\n')
    compiler.chmod(0o700)
    outcome = run_with_compiler(compiler)

    assert outcome["implementation"] == {"tensor_cores": False, "compiled": False}
    assert "gives wrong bits" in outcome["failures"][0]


@pytest.mark.soak
@pytest.mark.timeout(1800)
@needs_compiler
def test_a_sound_compiler_is_used() -> None:
    outcome = run_with_compiler(Path("g++"))

    assert outcome == {"implementation": {"tensor_cores": False, "compiled": True}, "failures": []}
    assert list((self_test._kernels_folder() / "inductor").rglob("*.so"))


@pytest.mark.soak
def test_a_missing_compiler_is_only_slower(tmp_path: Path) -> None:
    outcome = run_with_compiler(tmp_path / "g++", num_runs=2)

    assert outcome["implementation"] == {"tensor_cores": False, "compiled": False}
    assert "compile" in outcome["failures"][0]


def test_a_process_that_cannot_compile_later_uses_eager_kernels(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise fusion.CompileError("the disk is full")

    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(self_test._kernels_folder()))
    monkeypatch.setattr(fusion.Kernel, "compile", fail)
    monkeypatch.setattr(self_test, "_run_kernel", lambda *_: "")
    with caplog.at_level(logging.WARNING):
        self_test.enter_implementation("cpu", COMPILED)

    assert fusion.get_implementation() == EAGER
    assert "the disk is full" in caplog.text


def test_the_host_of_a_gpu_compiles_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fusion.Kernel, "compile", lambda *_: pytest.fail("the self-test has not checked this graph"))
    monkeypatch.setattr(fusion, "_device_type", None)
    fusion.use_implementation(COMPILED, "cuda:1")
    assert products.matmul(torch.ones(2, 4), torch.ones(4, 3)).shape == (2, 3)


@dataclass
class ScriptedMachine:
    """Gives the verdict on each implementation, so that only the decisions and the stored result are tested."""

    verdicts: dict[Implementation, str | Exception] = field(default_factory=dict)
    tried: list[Implementation] = field(default_factory=list)
    is_compiler_held: bool = False
    is_compiling: threading.Event = field(default_factory=threading.Event)

    def call(
        self, function: Callable[..., object], *args: Any, stopping: threading.Event | None, **_: object
    ) -> object:
        if function is not self_test._test_implementation:
            return function(*args)
        self.tried.append(args[1])
        while args[1].compiled and self.is_compiler_held:
            self.is_compiling.set()
            if (stopping or threading.Event()).wait(0.01):
                self.is_compiling.clear()
                raise StoppedError("stopped")
        if isinstance(verdict := self.verdicts.get(args[1]), Exception):
            raise verdict
        return verdict

    def start_program(self, *, compiles: bool = True, again: bool = False) -> SelfTest:
        self_test._inspections.clear()
        self_test._results.clear()
        self.tried.clear()
        return run_self_test("cpu", compiles=compiles, again=again)


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> ScriptedMachine:
    scripted = ScriptedMachine()
    monkeypatch.setenv("TORCH_COMPILE_DISABLE", "0")
    monkeypatch.setattr(self_test, "prepare_child", lambda _: None)
    monkeypatch.setattr(self_test, "run_isolated", scripted.call)
    return scripted


def test_the_outcome_is_stored_until_the_compiler_changes(
    machine: ScriptedMachine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compiler = tmp_path / "g++"
    monkeypatch.setenv("CXX", str(compiler))
    machine.verdicts[COMPILED] = "no compiler"
    assert machine.start_program() == SelfTest(EAGER, ("no compiler",))
    machine.verdicts.clear()
    assert machine.start_program().implementation == EAGER
    assert machine.tried == []

    compiler.touch(0o700)
    assert machine.start_program() == SelfTest(COMPILED)


def test_a_damaged_outcome_is_redone_and_the_doctor_replaces_one(machine: ScriptedMachine) -> None:
    machine.start_program()
    (stored,) = self_test._kernels_folder().glob("*.json")
    stored.write_bytes(stored.read_bytes()[:-9])
    assert machine.start_program().implementation == COMPILED
    assert machine.tried == [COMPILED]

    machine.verdicts = {COMPILED: "wrong", EAGER: "wrong"}
    assert machine.start_program(again=True) == machine.start_program() == SelfTest(None, ("wrong",))
    with pytest.raises(ConfigError, match="wrong"):
        self_test.require_implementation("cpu")


@pytest.mark.parametrize("error", [ProcessFailedError, fusion.CompileError])
@pytest.mark.parametrize(("num_errors", "expected"), [(1, COMPILED), (2, EAGER)])
def test_an_error_falls_back_and_is_stored_once_it_has_repeated(
    machine: ScriptedMachine, error: type[Exception], num_errors: int, expected: Implementation
) -> None:
    machine.verdicts[COMPILED] = error("out of memory")
    for _ in range(num_errors):
        result = machine.start_program()
        assert result.implementation == EAGER
        assert "out of memory" in result.describe()

    machine.verdicts.clear()
    assert machine.start_program().implementation == expected


def test_compiling_shows_its_progress_and_raises_the_compilers_error(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    kernel = Mock(examples=lambda _: [()], compile=Mock(side_effect=[None, fusion.CompileError("out of memory")]))
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(self_test._kernels_folder()))
    monkeypatch.setattr(fusion, "KERNELS", dict.fromkeys("abc", kernel))
    monkeypatch.setattr(fusion, "_device_type", None)
    for name in ("prepare_child", "_check_products", "_run_kernel"):
        monkeypatch.setattr(self_test, name, Mock(return_value=None))

    with pytest.raises(fusion.CompileError):
        self_test._test_implementation("cpu", COMPILED)
    assert caplog.messages == [f"Compiling kernel {number} of 3 ..." for number in (1, 2)]


@contextmanager
def compiling(machine: ScriptedMachine, compiler: BackgroundCompiler) -> Iterator[ThreadPoolExecutor]:
    """Run a background compiler that finishes only at the end of the block."""
    machine.is_compiler_held = True
    with ThreadPoolExecutor(2) as pool:
        try:
            pool.submit(compiler.run, "cpu")
            assert machine.is_compiling.wait(60)
            yield pool
        finally:
            machine.is_compiler_held = False


def test_programs_on_one_machine_share_one_test(machine: ScriptedMachine) -> None:
    stopped = threading.Event()
    stopped.set()
    with compiling(machine, BackgroundCompiler()) as pool:
        with pytest.raises(StoppedError):
            run_self_test("cpu", stopped, compiles=True)
        other_program = pool.submit(run_self_test, "cpu", compiles=True)

    assert other_program.result().implementation == COMPILED
    assert machine.tried == [COMPILED]


def test_a_program_starts_without_compiling(machine: ScriptedMachine) -> None:
    assert machine.start_program(compiles=False) == SelfTest(EAGER)
    assert machine.tried == [EAGER]


def test_jobs_get_eager_kernels_until_the_compiled_kernels_have_passed(machine: ScriptedMachine) -> None:
    with compiling(machine, BackgroundCompiler()) as pool:
        assert pool.submit(self_test.require_implementation, "cpu").result(60) == EAGER
    assert self_test.require_implementation("cpu") == COMPILED


def test_the_compiler_stops_for_a_job_and_goes_on_afterwards(machine: ScriptedMachine) -> None:
    compiler = BackgroundCompiler()
    with compiling(machine, compiler), compiler.paused():
        assert not machine.is_compiling.is_set()
    assert self_test.require_implementation("cpu") == COMPILED


def test_crashes_in_the_background_do_not_cost_the_portable_class(machine: ScriptedMachine) -> None:
    machine.start_program(compiles=False)
    machine.verdicts = dict.fromkeys((COMPILED, EAGER), ProcessFailedError("the GPU is busy"))
    for _ in range(2):
        machine.start_program(compiles=False)
        BackgroundCompiler().run("cpu")
    assert self_test.require_implementation("cpu") == EAGER
