"""A job that is trained in this process, and its result folder."""

from __future__ import annotations

import shlex
import signal
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch

from sentinel_market.node import rank
from sentinel_market.submitter import Client, Options, Quote, ResultReceipt
from sentinel_market.submitter.receipt import RECEIPT_FILE, read_receipt
from sentinel_market.train import loop as local_run
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.engine.step import Metrics
from sentinel_market.train.engine.streaming import StreamedStage
from sentinel_market.train.engine.tensors import NonFiniteError
from sentinel_market.train.evaluation.generation import TextGenerator
from sentinel_market.train.output.record import BEST_FOLDER
from sentinel_market.train.output.verify import find_changes
from sentinel_market.utils.errors import ConfigError, DivergedError
from tests.support.command_line import CommandLine
from tests.support.models import write_model
from tests.unit.submitter.support import chat_rows, write_rows

OPTIONS = Options(steps=6, batch_size=4, microbatch_size=1, eval_steps=2, lora_rank=4)
TUNE = ("tune", "base", "rows.jsonl", "--steps", "6", "--yes")


@pytest.fixture(autouse=True)
def sentinel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CommandLine:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    byte_tokenizer().save_pretrained(write_model(tmp_path / "base"))
    write_rows(tmp_path / "rows.jsonl", chat_rows(60))
    return CommandLine(tmp_path / "home")


def quote(**changes: Any) -> Quote:
    return Client.local().quote("base", "rows.jsonl", replace(OPTIONS, **changes))


def train(quoted: Quote, folder: str) -> ResultReceipt:
    with Client.local() as client:
        number = client.tune(quoted)
        *_, last = client.follow(number)
        assert last.step == last.steps
        return client.result(number, folder)


def abandon(quoted: Quote, *, steps: int) -> None:
    with Client.local() as client:
        *_, last = islice(client.follow(client.tune(quoted), interval=0), steps + 1)
        assert last.step == steps


@pytest.mark.parametrize("stages", [1, 2])
def test_an_abandoned_run_resumes_to_the_same_files_and_is_then_forgotten(stages: int) -> None:
    whole = train(quote(stages=stages), "whole")
    abandon(quote(stages=stages), steps=3)
    again = quote(stages=stages, microbatch_size=None)
    assert again.notes and again.spec.training.microbatch_size == 1
    with Client.local() as client:
        assert next(client.follow(client.tune(again))).step == 2
        with pytest.raises(ConfigError, match="same job"):
            train(again, "twice")
    assert train(again, "resumed").files == whole.files
    assert not quote(stages=stages).notes


def test_a_damaged_checkpoint_or_another_base_is_not_resumed() -> None:
    whole = train(quote(), "whole")
    abandon(quote(), steps=2)
    max(Path("home/runs").glob("*/checkpoint/*"), key=lambda path: path.stat().st_size).write_bytes(b"damaged")
    assert train(quote(), "again").checkpoint == whole.checkpoint

    abandon(quote(), steps=2)
    with Path("base/model.safetensors").open("r+b") as file:
        file.seek(-4, 2)
        file.write(bytes(4))
    with Client.local() as client:
        assert next(client.follow(client.tune(quote()))).step == 0


def test_layers_that_do_not_fit_are_streamed_to_the_same_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    resident = train(quote(), "resident")
    streamed_stages = []

    def make_streamed_stage(*args: Any, **kwargs: Any) -> StreamedStage:
        streamed_stages.append(StreamedStage(*args, **kwargs))
        return streamed_stages[-1]

    monkeypatch.setattr(rank, "require_memory", lambda *_, **__: rank.MemoryPlan(2, 0, 0))
    monkeypatch.setattr(rank, "StreamedStage", make_streamed_stage)
    assert train(quote(), "streamed").checkpoint == resident.checkpoint
    assert streamed_stages


def test_the_best_checkpoint_survives_a_crash_and_can_be_continued(monkeypatch: pytest.MonkeyPatch) -> None:
    losses = iter([5.0, 2.0, 3.0, 4.0])
    monkeypatch.setattr(local_run, "evaluate", lambda *_, **__: Metrics(next(losses), None))
    abandon(quote(), steps=4)
    receipt = train(quote(), "model")
    best = read_receipt(Path("model", BEST_FOLDER))
    assert (receipt.held_out_loss, best.held_out_loss, best.steps) == (4.0, 2.0, 2)
    assert find_changes(Path("model")) == []
    assert Client.local().read_checkpoint("model", best=True).start.checkpoint == best.checkpoint


def test_a_stopped_command_writes_a_result_that_continues_to_the_same_bits(
    sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    sentinel(*TUNE, "--out", "whole")
    train_step = local_run.LocalRun._train_step

    def stop_in_step_4(run: local_run.LocalRun) -> None:
        if run.steps == 3:
            signal.raise_signal(signal.SIGTERM)
        train_step(run)

    with monkeypatch.context() as patch:
        patch.setattr(local_run.LocalRun, "_train_step", stop_in_step_4)
        output = sentinel(*TUNE, "--out", "my model", "--merge", "--max-tokens", "4", code=130).output
    advice = shlex.split(output.partition("To resume: sentinel ")[2].splitlines()[0])
    assert "--max-tokens" in advice
    result = sentinel.json(*advice, "--yes")
    assert (result["steps_before"], result["steps"], result["cost"]) == (3, 3, "0")
    finished = read_receipt(Path("my model-2"))
    assert finished.merged and finished.checkpoint == read_receipt(Path("whole")).checkpoint


def test_a_raw_job_without_held_out_data_trains_and_answers_in_its_format(sentinel: CommandLine) -> None:
    result = sentinel.json(*TUNE, "--out", "model", "--held-out", "0", "--chat-template", "none")
    assert (result["steps"], result["held_out"], result["answers"]) == (6, [], [])
    generator = TextGenerator.from_result(Path("model"))
    assert generator.tokenizer.decode(generator.prompt("def f():\n")) == "def f():\n"


def test_a_merged_result_with_trainable_tokens_answers_like_its_adapter(sentinel: CommandLine) -> None:
    train(quote(trainable_tokens=["<|end|>"]), "model")
    sentinel("model", "merge", "model", "merged")
    answers = {sentinel("generate", folder, "Hello", "--max-tokens", 4).stdout for folder in ("model", "merged")}
    assert len(answers) == 1


def test_a_converter_that_writes_nothing_is_no_export(sentinel: CommandLine) -> None:
    train(quote(), "model")
    Path("other.py").touch()
    assert "other.py" in sentinel("model", "export", "model", "gguf", "--converter", "other.py", code=2).output
    assert not list(Path().glob("gguf/*"))


def test_a_result_is_merged_and_verified_but_no_chain_vouches_for_it(sentinel: CommandLine) -> None:
    receipt = train(quote(), "model")
    sentinel("model", "merge", "model", "merged")
    assert not sentinel.json("model", "verify", "merged")["confirmed_by_chain"]
    sentinel("model", "verify", "model", "--chain", code=6)
    assert "--replay" in sentinel("model", "verify", "model", "--replay", code=2).output

    forgeries: Sequence[dict[str, Any]] = [{"verifiers": ("0x" + "11" * 20,)}, {"local": None}]
    for forgery in forgeries:
        Path("model", RECEIPT_FILE).write_bytes(receipt.model_copy(update=forgery).to_bytes())
        sentinel("model", "verify", "model", code=2)


def test_a_run_that_diverges_writes_its_last_and_best_checkpoints_and_is_then_forgotten(
    sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    train_step = local_run.LocalRun._train_step

    def diverge_in_step_4(run: local_run.LocalRun) -> None:
        if run.steps == 3:
            raise NonFiniteError
        train_step(run)

    losses = iter([5.0, 2.0])
    monkeypatch.setattr(local_run, "evaluate", lambda *_, **__: Metrics(next(losses), None))
    monkeypatch.setattr(local_run.LocalRun, "_train_step", diverge_in_step_4)
    Path("job.toml").write_text("eval_steps = 2")
    assert "step 4" in sentinel(*TUNE, "--config", "job.toml", "--out", "model", code=DivergedError.exit_code).output
    assert (read_receipt(Path("model")).steps, read_receipt(Path("model", BEST_FOLDER)).steps) == (3, 2)
    assert find_changes(Path("model")) == []
    assert not list(Path("home/runs").glob("*/checkpoint"))


def test_a_resumed_run_warns_of_another_compute_class_and_of_a_damaged_state(caplog: pytest.LogCaptureFixture) -> None:
    quoted = quote()
    abandon(quoted, steps=2)
    other_class = replace(quoted.spec.compute_class, id="f" * 64)
    with Client.local() as client:
        client.tune(replace(quoted, spec=replace(quoted.spec, compute_class=other_class)))
        (path,) = Path("home/runs").glob("*/checkpoint/state.json")
        path.write_text("damaged")
        client.tune(quoted)
    assert [record.name for record in caplog.records].count(local_run.__name__) == 2


def test_the_callers_code_runs_without_deterministic_mode() -> None:
    torch.set_deterministic_debug_mode("default")
    try:
        abandon(quote(), steps=1)
        assert not torch.are_deterministic_algorithms_enabled()
    finally:
        torch.set_deterministic_debug_mode("error")


def test_options_of_a_market_are_named_and_replicas_are_refused() -> None:
    quoted = quote(budget="0.0000001", audit="all")
    assert quoted.budget == 0 and "budget, audit" in quoted.notes[0]
    assert "Price" not in str(quoted)
    with pytest.raises(ConfigError, match="replicas is 2"):
        quote(replicas=2)
