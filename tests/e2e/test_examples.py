"""Every example runs as written, on a tiny model. `make test-docs` runs these tests."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from transformers import AutoConfig

from examples import experts
from lab.harness.network import PASSWORD, LabNetwork
from sentinel_market.network.testnet.process import find_free_port
from sentinel_market.submitter.receipt import read_receipt
from sentinel_market.submitter.verify import find_changes
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.evaluation.generation import TextGenerator
from tests.support.models import write_model
from tests.support.shared_network import assert_no_verifier_has_crashed
from tests.unit.lab.test_examples import EXAMPLES, NEW_PROMPTS, write_two_tasks

pytestmark = [pytest.mark.e2e, pytest.mark.docs, pytest.mark.timeout(900)]

STEPS = 3
TRAIN_EXPERTS = (sys.executable, EXAMPLES / "experts.py", "train", "base", "rows.jsonl", "out", "--config", "job.toml")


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


def run_example(*command: str | Path) -> str:
    """Run a command to its end, and return its output. If it hangs, stop it with its children."""
    log = Path("example.log")
    with log.open("w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)
    try:
        process.wait(timeout=600)
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGTERM)
            process.wait(timeout=120)
    assert process.returncode == 0, log.read_text()
    return log.read_text()


def test_chat() -> None:
    run_example(EXAMPLES / "chat" / "run.sh")

    assert read_receipt(Path("out")).steps == STEPS


def test_dpo() -> None:
    run_example(EXAMPLES / "dpo" / "run.sh")

    receipt = read_receipt(Path("out"))
    assert (receipt.steps, receipt.spec.training.objective) == (STEPS, "dpo")


def test_arithmetic() -> None:
    run_example(EXAMPLES / "arithmetic" / "run.sh")

    receipt = read_receipt(Path("out"))
    assert (receipt.steps, receipt.spec.training.objective) == (STEPS, "grpo")
    assert [(metric.grader, metric.examples) for metric in receipt.metrics] == [("number", 20)]
    assert find_changes(Path("out")) == []


def test_tool_calls() -> None:
    output = run_example(sys.executable, EXAMPLES / "tool_calls" / "train.py")

    assert "count_stock" in output
    assert read_receipt(Path("out/model")).steps == STEPS


def test_notebook() -> None:
    cells = json.loads((EXAMPLES / "notebook.ipynb").read_text())["cells"]
    sources = ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"]

    output = run_example(sys.executable, "-c", "\n".join(sources))

    assert f"held-out loss after {STEPS} steps" in output


def test_several_gpus_on_cpu_ranks() -> None:
    run_example(EXAMPLES / "several_gpus" / "run.sh")

    assert read_receipt(Path("out/model")).steps == STEPS
    assert_no_verifier_has_crashed(Path("out/home"))


def test_private_network() -> None:
    run_example(EXAMPLES / "private_network" / "run.sh")

    assert read_receipt(Path("out/model")).steps == STEPS
    assert_no_verifier_has_crashed(Path("out/operator"))


@pytest.fixture
def two_tasks() -> None:
    write_two_tasks(Path("rows.jsonl"))
    Path("job.toml").write_text("steps = 12\nround_steps = 6\nlearning_rate = 0.03\n")


def assert_each_prompt_gets_its_expert() -> None:
    lines = CliRunner().invoke(experts.cli, ["ask", "out", *NEW_PROMPTS], catch_exceptions=False).stdout.splitlines()
    for line, prompt, letter in zip(lines, NEW_PROMPTS, "az", strict=True):
        name, _, answer = line.partition(": ")
        generator = TextGenerator.from_result(Path("out", name))
        assert answer.startswith(letter)
        assert answer[:16] == generator.answers([generator.prompt(prompt)], 16)[0]


@pytest.mark.usefixtures("two_tasks")
def test_experts_on_this_machine() -> None:
    run_example(*TRAIN_EXPERTS, "--yes")

    assert_each_prompt_gets_its_expert()


@pytest.mark.usefixtures("two_tasks")
def test_experts_on_a_network(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with LabNetwork(tmp_path / "network") as network:
        settings = network.submitter_settings
        monkeypatch.setenv("SENTINEL_HOME", str(settings.home))
        monkeypatch.setenv("SENTINEL_NETWORK", str(settings.network_file))
        monkeypatch.setenv("SENTINEL_PASSWORD", PASSWORD)
        network.start_verifiers()
        network.start_worker("worker")
        network.wait_until_listed()

        output = run_example(*TRAIN_EXPERTS, "--key", "submitter", "--yes")

    assert "expert 1, job 2: step 12/12" in output
    assert_each_prompt_gets_its_expert()
