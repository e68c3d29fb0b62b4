"""Every example runs as written, on a tiny model. `make test-docs` runs these tests."""

import json
import os
import signal
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from transformers import AutoConfig

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.output.record import read_record
from sentinel_market.train.output.verify import find_changes
from testbed.models import write_model
from testbed.ports import find_free_port
from testbed.simulated_cuda import Gpu, gpu_environment
from tests.support.shared_network import assert_no_verifier_has_crashed
from tests.unit.lab.test_examples import EXAMPLES

pytestmark = [pytest.mark.e2e, pytest.mark.docs, pytest.mark.timeout(900)]

STEPS = 3
GPU_REPLAY = EXAMPLES / "gpu_replay" / "replay.py"


@pytest.fixture(autouse=True)
def in_a_folder_with_a_tiny_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    base = write_model(tmp_path / "base", "qwen3")
    byte_tokenizer().save_pretrained(base)
    # Each byte is a token, so a chat with tools is long.
    AutoConfig.from_pretrained(base, max_position_embeddings=1024).save_pretrained(base)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("MODEL", str(base))
    monkeypatch.setenv("STEPS", str(STEPS))
    monkeypatch.setenv("OUT", "out")
    monkeypatch.setenv("PORT", str(find_free_port()))


def run_example(*command: str | Path, timeout: float = 600, exit_code: int = 0) -> str:
    """Run a command to its end, and return its output. If it hangs, stop it with its children."""
    log = Path("example.log")
    with log.open("w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)
    try:
        process.wait(timeout=timeout)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGTERM)
            process.wait(timeout=120)
    assert process.returncode == exit_code, log.read_text()
    return log.read_text()


def test_the_detector_bans_no_honest_rank() -> None:
    """test_installed.py runs this example with its liar."""
    output = run_example(sys.executable, EXAMPLES / "detector" / "pipeline.py", "--honest")
    assert "step 100: loss" in output
    assert "banned" not in output


def test_chat() -> None:
    run_example(EXAMPLES / "chat" / "run.sh")

    assert read_record(Path("out")).steps == STEPS


def test_extraction() -> None:
    run_example(EXAMPLES / "extraction" / "run.sh")

    record = read_record(Path("out/model"))
    assert record.steps == STEPS
    assert [(metric.name, metric.examples) for metric in record.metrics] == [("json", 50)]
    assert find_changes(Path("out/model")) == []


def test_swarm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOKENS", "20K")

    output = run_example(EXAMPLES / "swarm" / "run.sh")

    stable = read_record(Path("out/stable"))
    cooled = read_record(Path("out/model"))
    assert stable.source.data_weights == (3, 1)
    assert cooled.spec.start.checkpoint == stable.checkpoint
    assert cooled.spec.model.seq_len == 2 * stable.spec.model.seq_len
    assert cooled.spec.parallelism.replicas == 4
    assert output.count(", perplexity ") == 2


def test_tool_calls() -> None:
    output = run_example(sys.executable, EXAMPLES / "tool_calls" / "train.py")

    assert "count_stock" in output
    assert read_record(Path("out/model")).steps == STEPS


def read_notebook(name: str) -> str:
    cells = json.loads((EXAMPLES / name).read_text())["cells"]
    return "\n".join("".join(cell["source"]) for cell in cells if cell["cell_type"] == "code")


def run_notebook(name: str, timeout: float = 600) -> str:
    return run_example(sys.executable, "-c", read_notebook(name), timeout=timeout)


def test_notebook() -> None:
    assert f"validation loss after {STEPS} steps" in run_notebook("notebook.ipynb")


def read_replay_table(output: str) -> list[tuple[str, ...]]:
    """Return the results with fp32 products and with tensor cores: four boundaries, three updates and the control."""
    rows = [line.split("|")[2:-1] for line in output.splitlines() if line.startswith(("| stage", "| control"))]
    return [tuple(cell.strip() for cell in column) for column in zip(*rows, strict=True)]


def test_gpu_replay_shows_fp32_products_that_lose_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in gpu_environment(Gpu(fp32_gemm_bits=8)).items():
        monkeypatch.setenv(name, value)

    output = run_example(sys.executable, GPU_REPLAY, exit_code=2)

    fp32, tensor_cores = read_replay_table(output)
    assert tensor_cores == ("equal",) * 7 + ("differs",)
    assert fp32 == ("differs in step 1",) * 4 + ("differs",) * 4


def test_gpu_replay_and_colab_say_one_sentence_without_a_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent))

    for arguments in ([GPU_REPLAY], ["-c", read_notebook("colab.ipynb")]):
        [sentence] = run_example(sys.executable, *arguments, exit_code=1).splitlines()
        assert "has no GPU" in sentence


@pytest.mark.timeout(1800)
def test_colab_notebook_on_a_simulated_t4(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    archive = tmp_path / "sentinel-market.tar.gz"
    subprocess.run(["git", "archive", "-o", archive, "HEAD"], cwd=EXAMPLES.parent, check=True)
    nvidia_smi = tmp_path / "bin" / "nvidia-smi"
    nvidia_smi.parent.mkdir()
    nvidia_smi.write_text("#!/bin/sh\necho 580.82.07\n")
    nvidia_smi.chmod(0o755)
    monkeypatch.setenv("PATH", str(nvidia_smi.parent), prepend=os.pathsep)
    # pip installs only the package. Its dependencies come from the environment of the tests.
    settings = {
        "SOURCE": str(archive),
        "PYTHONPATH": sysconfig.get_path("purelib"),
        "UV_PYTHON": sys.executable,
        "PIP_NO_DEPS": "1",
        "PIP_IGNORE_INSTALLED": "1",
        "PIP_NO_BUILD_ISOLATION": "0",  # pip reads this variable inverted.
    }
    for name, value in gpu_environment(Gpu(memory_gib=15, has_bf16=False), settings).items():
        monkeypatch.setenv(name, value)

    output = run_notebook("colab.ipynb", timeout=1500)

    assert "GPU: Simulated GPU, driver 580.82.07, torch " in output
    assert read_replay_table(output) == [("equal",) * 7 + ("differs",)] * 2
    report = json.loads(Path("sentinel-home/device-report-cuda.json").read_text())
    assert report["ok"]
    assert {check["arithmetic"] for check in report["checks"]} == {"fp32", "portable"}


def test_several_gpus_on_cpu_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DEVICE", "cpu,cpu")
    run_example(EXAMPLES / "several_gpus" / "run.sh")

    assert read_record(Path("out")).steps == STEPS
    assert read_record(Path("out")).spec.parallelism.devices == 2


def test_private_network() -> None:
    run_example(EXAMPLES / "private_network" / "run.sh")

    assert read_record(Path("out/model")).steps == STEPS
    assert_no_verifier_has_crashed(Path("out/operator"))
