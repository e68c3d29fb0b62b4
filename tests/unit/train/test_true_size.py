"""`tune` and `generate` with models of true size, on the simulated device without values.

They stay within the memory that the plan states. `pytest -m "" -s` on this file prints the figures of every case.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest
import torch

from sentinel_market.engine.compute.device import free_device_memory
from sentinel_market.estimates.hardware import Hardware
from testbed.job_requests import CONFIGS
from testbed.machines import MACHINES
from testbed.simulated_cuda import Gpu, call_on_gpu
from testbed.simulated_cuda.state import CONTEXT_BYTES
from tests.support.command_line import CommandLine
from tests.unit.submitter.support import sparse_model, write_rows

_COMMON: Final = {"head_dim": 128, "max_position_embeddings": 40_960, "dtype": "bfloat16"}
QWEN3_8B: Final = (
    CONFIGS["Llama-3.1-8B"]
    | _COMMON
    | {"model_type": "qwen3", "intermediate_size": 12_288, "num_hidden_layers": 36, "vocab_size": 151_936}
)
LLAMA_70B: Final = CONFIGS["Llama-3.3-70B"] | _COMMON
pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
METRIC: Final = ("--metric", "exact", "--max-tokens", "2")


@dataclass(frozen=True)
class Outcome:
    """The output of a command without its line breaks, and the device's peak with the CUDA context, in GB."""

    text: str
    peak: float

    @property
    def quoted(self) -> list[float]:
        """The GB on the GPU that the plan states for training, and for the answers if there are any."""
        return [float(number) for number in re.findall(r"([\d.]+) GB on its GPU", self.text)]


@contextmanager
def _as_rtx_4090() -> Iterator[None]:
    """Give this machine the speed and the main memory of a typical one. The GPU's memory stays the simulated one."""

    def measure_hardware(device: str, **_: object) -> Hardware:
        return MACHINES["24gb"].model_copy(update={"gpu_bytes": free_device_memory(device)})

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sentinel_market.train.planning.local.measure_hardware", measure_hardware)
        patch.setattr("sentinel_market.train.planning.local.measure_disk_speed", lambda: MACHINES["24gb"].disk_speed)
        patch.setattr("sentinel_market.estimates.placement.free_memory", lambda: MACHINES["24gb"].host_bytes)
        yield


def run_command(home: Path, arguments: tuple[object, ...], code: int) -> Outcome:
    with _as_rtx_4090():
        output = CommandLine(home)(*arguments, code=code).output
    assert torch.cuda.memory_allocated() < 10**7  # No model outlives its command.
    return Outcome(" ".join(output.split()), (torch.cuda.max_memory_allocated() + CONTEXT_BYTES) / 1e9)


def run(folder: Path, gib: float, *arguments: object, code: int = 0) -> Outcome:
    """Run a command, which chooses its device by itself, on a card of this size."""
    outcome = call_on_gpu(Gpu(memory_gib=gib, has_values=False), run_command, folder / "home", arguments, code)
    figures = f"{arguments[0]} at {gib} GiB, peak {outcome.peak:.1f} GB, quoted {outcome.quoted}"
    print(f"\n{folder.name}: {figures}")  # noqa: T201
    return outcome


def tune(
    folder: Path, gib: float, config: dict[str, Any], *flags: str, length: int, num_validation: int = 1
) -> Outcome:
    """Train one step on rows of nearly `length` tokens, and require that it stays within the quoted memory."""
    rows = [{"prompt": f"{row:03} " + "a" * (length - 20), "completion": "yes"} for row in range(2 + num_validation)]
    data, validation = write_rows(folder / "train.jsonl", rows[:2]), write_rows(folder / "validation.jsonl", rows[2:])
    (folder / "job.toml").write_text(f"steps = 1\nbatch_size = 2\neval_sequences = 1\nseq_len = {length}\n")
    model = sparse_model(folder / "base", **config)
    options = ("--validation", validation, "--config", folder / "job.toml", "--out", folder / "result", "--yes")
    outcome = run(folder, gib, "tune", model, data, *options, *flags)
    assert "The model after step 1 of 1" in outcome.text
    assert outcome.peak <= max(outcome.quoted)
    return outcome


def generate(folder: Path, gib: float, code: int = 0) -> Outcome:
    return run(folder, gib, "generate", folder / "result", "Hi", "--max-tokens", "2", code=code)


def test_a_card_that_holds_the_model_only_once_also_answers(tmp_path: Path) -> None:
    config = QWEN3_8B | {"num_hidden_layers": 2}
    outcome = tune(tmp_path, 6, config, *METRIC, length=512, num_validation=16)
    assert outcome.text.index("The model after step") < outcome.text.index("Metric exact")


@pytest.mark.soak
def test_8b_at_24_gb(tmp_path: Path) -> None:
    assert "Metric exact" in tune(tmp_path, 24, QWEN3_8B, *METRIC, length=2000, num_validation=4).text
    assert generate(tmp_path, 24).peak > 16


@pytest.mark.soak
def test_8b_at_12_gb(tmp_path: Path) -> None:
    outcome = tune(tmp_path, 12, QWEN3_8B, *METRIC, length=2000, num_validation=4)
    assert "streamed" in outcome.text
    assert "metrics will be skipped" in outcome.text
    refusal = generate(tmp_path, 12, code=2)
    assert "--device cpu" in refusal.text
    assert refusal.peak < 1


@pytest.mark.soak
def test_8b_in_nf4_at_12_gb(tmp_path: Path) -> None:
    outcome = tune(tmp_path, 12, QWEN3_8B, *METRIC, "--quantization", "nf4", length=2000, num_validation=4)
    assert "Metric exact" in outcome.text
    assert generate(tmp_path, 12).peak > 6


@pytest.mark.soak
def test_rows_of_9000_tokens_at_24_gb(tmp_path: Path) -> None:
    assert "Validation loss" in tune(tmp_path, 24, QWEN3_8B, *METRIC, length=9000).text


@pytest.mark.soak
def test_70b_in_nf4_at_24_gb(tmp_path: Path) -> None:
    outcome = tune(tmp_path, 24, LLAMA_70B, "--quantization", "nf4", length=2048)
    assert "sample answers will be skipped" in outcome.text
