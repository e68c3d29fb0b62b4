"""`sentinel doctor --device`: test that a device is bit-exact, and measure its speed.

The portable class must give the known digests. A native class has no known digests, so two processes must agree
with each other instead, and one step must be close to the CPU's. All models are generated, so nothing is downloaded.
"""

import getpass
import re
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, replace
from functools import cache
from typing import Final, Literal

from sentinel_market.engine.compute.classes import class_fields, portable_class
from sentinel_market.engine.compute.device import BACKENDS, Devices, is_cpu
from sentinel_market.engine.compute.fusion import Implementation
from sentinel_market.engine.config.spec import ComputeClass, Precision
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.conformance import vectors
from sentinel_market.engine.conformance.self_test import (
    COMPILE_SECONDS,
    RUN_VECTORS,
    enter_implementation,
    prepare_child,
    run_self_test,
)
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.estimates.speed import choose_timed_model, measure_portable_flops
from sentinel_market.node.process.job_process import native_class
from sentinel_market.node.process.measurement import measure_devices
from sentinel_market.utils.errors import DeviceError, SentinelError
from sentinel_market.utils.isolation import START_SECONDS, ChildProcess, call_all, run_isolated
from sentinel_market.utils.version import __version__

Arithmetic = Literal["fp32", "bf16", "portable"]
"""A precision of the native class, or the portable class."""

LARGE_STEP: Final = "large step"
"""This step fills the device, and so reaches the kernels that real models use. A burn-in repeats the step."""
CPU_COMPARISON: Final = "step close to the CPU's"
"""This finds a deterministic but wrong GPU. The step has GPT-2's vocabulary, which makes the head's sums long."""
_VOCABULARY_SIZE: Final = 50_257
_TOLERANCES: Final = {"fp32": 0.001, "bf16": 0.1}
"""The greatest error of a GPU's losses or gradient, relative to their norm."""
_PATH: Final = re.compile(r"(?<![\w.])/[^\s'\"(),;]+")


@dataclass(frozen=True, kw_only=True)
class Check:
    """The outcome of one computation.

    Attributes:
        name: The name of a test vector, `CPU_COMPARISON` or `LARGE_STEP`.
        digest: The result of the computation's first run.
        num_runs: The number of runs in all processes.
        problem: The failure, or None.
    """

    arithmetic: Arithmetic
    name: str
    digest: str = ""
    num_runs: int = 0
    problem: str | None = None


@dataclass(frozen=True, kw_only=True)
class DeviceReport:
    """The command's report. It names no person, no path and no key.

    Attributes:
        fields: The facts that define the native class.
        implementation: The implementation of the portable class, or None if the self-test has failed.
        self_test: The self-test's outcome in words.
        flops: The FLOP/s in each arithmetic. After a failed check, none is measured.
    """

    ok: bool
    version: str
    native: ComputeClass
    fields: dict[str, str]
    portable: ComputeClass
    implementation: Implementation | None
    self_test: str
    flops: dict[Arithmetic, int]
    checks: list[Check]


def check_device(device: str, *, burn_in_seconds: float = 0.0) -> DeviceReport:
    """Repeat the self-test, run all checks, and measure the speed. That takes minutes, although nothing is compiled.

    Args:
        burn_in_seconds: The total time for repeating `LARGE_STEP`. The first mismatch ends the burn-in.

    Raises:
        UserError: The device cannot be used.
    """
    native = native_class(Devices(device))
    self_test = run_self_test(device, again=True)
    arithmetics: list[Arithmetic] = ["fp32", "bf16"] if native.default_precision == "bf16" else ["fp32"]
    if self_test.implementation is not None:
        arithmetics.append("portable")
    checks: list[Check] = []
    for arithmetic in arithmetics:
        has_failed = any(check.problem for check in checks)
        seconds = 0.0 if has_failed else burn_in_seconds / len(arithmetics)
        checks += _run_checks(device, arithmetic, self_test.implementation, burn_in_seconds=seconds)

    passed = not any(check.problem for check in checks)
    flops: dict[Arithmetic, int] = {}
    if passed:
        hardware = measure_devices(Devices(device))
        for arithmetic in arithmetics:
            flops[arithmetic] = hardware.portable_flops if arithmetic == "portable" else hardware.flops(arithmetic)
    # No Apple GPU can offer the portable class, so a missing implementation is no fault there.
    is_self_test_ok = self_test.implementation is not None or not BACKENDS[native.kind].is_auditable
    return DeviceReport(
        ok=passed and is_self_test_ok,
        version=__version__,
        native=native,
        fields=run_isolated(class_fields, device, timeout=START_SECONDS, builds_models=False),
        portable=portable_class(),
        implementation=self_test.implementation,
        self_test=anonymize(self_test.describe()),
        flops=flops,
        checks=checks,
    )


def check_compiled_kernels(device: str, report: DeviceReport, *, burn_in_seconds: float) -> DeviceReport:
    """Compile the portable kernels of a device that has passed, and return its report with their checks and speed.

    Args:
        burn_in_seconds: As in `check_device`. The compiled kernels get as much time as each arithmetic got there.
    """
    self_test = run_self_test(device, compiles=True)
    report = replace(report, self_test=anonymize(self_test.describe()))
    if self_test.implementation in (None, report.implementation):
        return report
    checks = [check for check in report.checks if check.arithmetic != "portable"]
    checks += _run_checks(
        device, "portable", self_test.implementation, burn_in_seconds=burn_in_seconds / len(report.flops)
    )
    measure_portable_flops.cache_clear()  # This process has measured the eager kernels.
    return replace(
        report,
        ok=not any(check.problem for check in checks),
        implementation=self_test.implementation,
        flops=report.flops | {"portable": measure_devices(Devices(device)).portable_flops},
        checks=checks,
    )


def anonymize(text: str) -> str:
    """Return an error's message without absolute paths and the user's name."""
    text = _PATH.sub("PATH", text)
    with suppress(KeyError, OSError):  # A container's user may have no name.
        text = re.sub(rf"\b{re.escape(getpass.getuser())}\b", "USER", text)
    return text


def _run_checks(
    device: str, arithmetic: Arithmetic, implementation: Implementation | None, *, burn_in_seconds: float
) -> Iterator[Check]:
    """Run each computation in one process, and compare the result with a known digest or with a second process."""
    known: dict[str, str] = vectors.load_vectors()["digests"] if arithmetic == "portable" else {}
    names = list(known or RUN_VECTORS)
    if not known and not is_cpu(device):
        names.append(CPU_COMPARISON)
    with ExitStack() as children:
        tested = children.enter_context(closing(_Runner(device, arithmetic, implementation)))
        # The second process uses the plainest implementation of the portable class.
        second = children.enter_context(closing(_Runner(device, arithmetic, Implementation())))
        for name in (*names, LARGE_STEP):
            check = Check(arithmetic=arithmetic, name=name)
            try:
                check = replace(check, digest=tested.compute(name), num_runs=1)
                if name not in known:
                    check = _repeat(check, second.compute, seconds=0.0)
                elif check.digest != known[name]:
                    check = replace(check, problem=f"the known digest is {known[name][:16]}")
                if name == LARGE_STEP and check.problem is None:
                    second.close()
                    check = _repeat(check, tested.compute, seconds=burn_in_seconds)
            except SentinelError as error:
                check = replace(check, problem=anonymize(str(error)))
            yield check


def _repeat(check: Check, compute: Callable[[str], str], *, seconds: float) -> Check:
    """Run a computation again, at least once, until the time is over or its digest differs."""
    deadline = time.monotonic() + seconds
    while True:
        check = replace(check, num_runs=check.num_runs + 1)
        digest = compute(check.name)
        if digest != check.digest:
            return replace(check, problem=f"run {check.num_runs:,} gave {digest[:16]}")
        if time.monotonic() >= deadline:
            return check


class _Runner:
    """A child process that computes in one arithmetic. The process starts on demand, and again after a failure."""

    def __init__(self, device: str, arithmetic: Arithmetic, implementation: Implementation | None) -> None:
        self._device = device
        self._arithmetic = arithmetic
        self._implementation = implementation if arithmetic == "portable" else None
        self._child: ChildProcess | None = None

    def compute(self, name: str) -> str:
        """Return the digest of a computation. Raises the errors of `call_all`."""
        try:
            if self._child is None:
                self._child = ChildProcess()
                call_all([self._child], _prepare, self._device, self._implementation, timeout=COMPILE_SECONDS)
            return call_all([self._child], _compute, name, self._device, self._arithmetic, timeout=START_SECONDS)[0]
        except SentinelError:
            self.close()
            raise

    def close(self) -> None:
        if self._child is not None:
            self._child.close()
        self._child = None


def _prepare(device: str, implementation: Implementation | None) -> None:
    prepare_child(device)
    if implementation is not None:
        enter_implementation(device, implementation)


def _compute(name: str, device: str, arithmetic: Arithmetic) -> str:
    precision: Precision = "fp32" if arithmetic == "portable" else arithmetic
    if name == LARGE_STEP:
        case, stages = _build_large_step(device, precision, portable=arithmetic == "portable")
        return case.compute_digest(stages, precision)
    with vectors.temporary_store():
        if name == CPU_COMPARISON:
            return _compare_with_cpu(device, precision)
        if arithmetic == "portable":
            return next(digest for key, digest in vectors.compute_digests([name], device) if key == name)
        case = vectors.StepCase(**vectors.load_vectors()["steps"][name.removeprefix("steps/")])
        return case.compute_digest(case.build_stages(portable=False, device=device, precision=precision), precision)


def _compare_with_cpu(device: str, precision: Precision) -> str:
    """Return the digest of a native step. Raises DeviceError if the step is far from the CPU's in fp32."""
    model = vectors.load_vectors()["steps"]["llama-3.2"]["model"] | {"vocab_size": _VOCABULARY_SIZE}
    case = vectors.StepCase(model=model, method="lora", seq_len=32)
    stages = case.build_stages(portable=False, device=device, precision=precision)
    results = case.run(stages, TrainingConfig(steps=1, learning_rate=0.01, precision=precision))
    for result, expected in zip(results, case.run(case.build_stages(portable=False)), strict=True):
        error = (result - expected).norm() / expected.norm()
        if not error <= _TOLERANCES[precision]:  # NaN fails too.
            raise DeviceError(f"it differs from the CPU's by {error:.1%}")
    return case.compute_digest(stages, precision)


@cache
def _build_large_step(
    device: str, precision: Precision, *, portable: bool
) -> tuple[vectors.StepCase, list[StageModel]]:
    settings, _, length = choose_timed_model(device)
    settings["num_key_value_heads"] = 2  # Most models have grouped-query attention.
    case = vectors.StepCase(model=settings, method="lora", stored_type="bfloat16", seq_len=length)
    with vectors.temporary_store():
        return case, case.build_stages(portable=portable, device=device, precision=precision)
