"""`sentinel doctor --device` needs no network and no key."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path

import pytest
import torch
from torch import Tensor

from sentinel_market.compute.classes import portable_class
from sentinel_market.runtime.job_process import JobProcess, RemoteStage
from sentinel_market.utils.errors import ProcessFailedError
from tests.support.command_line import CommandLine
from tests.support.models import cpu_class, write_model
from worker import device_check


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_model(tmp_path_factory.mktemp("model"))


def watch_gradients(monkeypatch: pytest.MonkeyPatch, hook: Callable[[RemoteStage, Tensor, int], None]) -> None:
    """Call `hook` with the stage, the gradient and the number of each run, counted from 1 over all precisions."""
    runs = count(1)

    class WatchedStage(RemoteStage):
        def accumulated_gradient(self) -> Tensor:
            gradient = super().accumulated_gradient()
            hook(self, gradient, next(runs))
            return gradient

    monkeypatch.setattr(device_check, "JobProcess", partial(JobProcess, stage_class=WatchedStage))


def flip_bit(gradient: Tensor) -> None:
    gradient.view(torch.int32)[0] ^= 4  # Clipping could round away the last bit.


def test_a_sound_device_repeats_each_step_in_two_processes(
    model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    processes = set()

    def require_whole_gradient(stage: RemoteStage, gradient: Tensor, _: int) -> None:
        processes.add(stage.process)
        assert all(spec.view(gradient).any() for spec in stage.specs)

    watch_gradients(monkeypatch, require_whole_gradient)
    report = CommandLine(tmp_path).json("doctor", "--device", "cpu", "--model", model)

    assert (report["native"]["id"], report["portable"]["id"]) == (cpu_class().id, portable_class().id)
    assert report["fields"]["threads"] == "1"
    checks = {check["name"]: check for check in report["checks"]}
    assert list(checks) == ["fp32", "bf16", "portable"] and len(processes) == 6
    assert len({digest for check in checks.values() for digest in check["digests"]}) == 3
    assert all(check["tokens_per_second"] > 0 < check["peft_tokens_per_second"] for check in checks.values())
    assert str(model.parent) not in str(report)


def test_a_step_that_differs_or_crashes_fails(model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def break_device(_: RemoteStage, gradient: Tensor, run: int) -> None:
        if run == 2:
            flip_bit(gradient)
        if run > 2:
            raise ProcessFailedError("no such kernel")

    watch_gradients(monkeypatch, break_device)
    output = CommandLine(tmp_path)("doctor", "--device", "cpu", "--model", model, code=2).stdout

    assert output.count("FAIL") == 3 and "run 2 gave" in output and "no such kernel" in output
    assert cpu_class().id in output


def test_a_burn_in_ends_at_the_first_flipped_bit(model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    watch_gradients(monkeypatch, lambda _, gradient, run: flip_bit(gradient) if run == 7 else None)
    output = CommandLine(tmp_path)("doctor", "--device", "cpu", "--model", model, "--burn-in", "10", code=2).stdout

    assert "run 7 gave" in output and "bf16" not in output.partition("DIGEST")[2]


@pytest.mark.parametrize("option", [("--device", "cuda:99"), ("--burn-in", "5")])
def test_a_mistake_names_its_option(option: tuple[str, str], tmp_path: Path) -> None:
    assert " ".join(option) in CommandLine(tmp_path)("doctor", *option, code=2).output
