"""A run in this process, and its result folder."""

import csv
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Any
from unittest import mock
from unittest.mock import Mock

import pytest
import torch

import sentinel_market
from sentinel_market.cli.options import format_flags
from sentinel_market.engine.compute.classes import class_settings
from sentinel_market.engine.config.spec import ComputeClass
from sentinel_market.engine.layers import layer_runner
from sentinel_market.engine.stages.streaming import StreamedStage
from sentinel_market.engine.steps.step import ValidationMetrics
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.estimates import placement
from sentinel_market.submitter.options import Options
from sentinel_market.train import device_trainer, loop, tune
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.evaluation.generation import TextGenerator
from sentinel_market.train.evaluation.progress import TrainProgress
from sentinel_market.train.evaluation.trackers import CurveReporter
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.card import model_card
from sentinel_market.train.output.record import BEST_FOLDER, RunRecord, read_record
from sentinel_market.train.output.verify import find_changes
from sentinel_market.train.planning import hyperparameters
from sentinel_market.train.planning.local import LocalPlan
from sentinel_market.train.terminal import ProgressPrinter, Terminal
from sentinel_market.utils.errors import ConfigError, DivergedError, SpecError
from sentinel_market.utils.settings import load_settings
from testbed.models import ALL_CONFIGS, write_model
from tests.support.command_line import CommandLine
from tests.support.results import without_card
from tests.support.variants import soak
from tests.unit.submitter.support import chat_rows, quote, write_rows

pytestmark = pytest.mark.slow

OPTIONS = TrainOptions(steps=6, batch_size=2, microbatch_size=1, eval_steps=2, lora_rank=4)
TUNE = ("tune", "base", "rows.jsonl", "--steps", "6", "--yes")


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    with mock.patch.dict(ALL_CONFIGS["llama-3.2"], num_hidden_layers=2):
        folder = write_model(tmp_path_factory.mktemp("base"))
    byte_tokenizer().save_pretrained(folder)
    return folder


@pytest.fixture(autouse=True)
def sentinel(base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CommandLine:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    shutil.copytree(base, tmp_path / "base")
    write_rows(tmp_path / "rows.jsonl", chat_rows(60))
    return CommandLine(tmp_path / "home")


def plan(out: str | None = None, **changes: Any) -> LocalPlan:
    return tune.plan_run("base", "rows.jsonl", replace(OPTIONS, **changes), load_settings(), out=out)


def train(planned: LocalPlan, folder: str) -> RunRecord:
    return tune.train(planned, Path(folder), load_settings(), terminal=Terminal())


def start(planned: LocalPlan) -> closing[loop.LocalRun]:
    return closing(loop.LocalRun(planned, planned.folder))


def abandon(planned: LocalPlan, *, steps: int) -> None:
    with start(planned) as run:
        *_, last = islice(run.train(), steps + 1)
        assert last.step == planned.spec.start.steps + steps


def test_one_call_trains_and_another_continues(capsys: pytest.CaptureFixture[str]) -> None:
    result = sentinel_market.tune("base", chat_rows(60), steps=3, lora_rank=4, weight_decay=0)
    assert result.folder == Path("base-tuned")
    assert result.record.steps == 3
    assert len(result.answers) == 3
    assert result.record == read_record(result.folder)
    assert result.record.validation_loss is not None
    output = capsys.readouterr().out
    phases = ["Loading the model", "Evaluating the model", "step 3/3", "Answering 3 validation prompts"]
    assert sorted(phases, key=output.index) == phases
    record = sentinel_market.resume(result.folder, steps=1).record
    assert record.end.steps == 4
    assert record.spec.training.weight_decay == 0
    assert record.spec.model.lora_rank == 4


def test_paths_may_be_objects_and_begin_with_a_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    first = sentinel_market.tune("~/base", "~/rows.jsonl", out="~/first", steps=1, max_tokens=1)
    second = sentinel_market.resume("~/first", out="~/second", steps=1)
    assert first.folder == tmp_path / "first"
    assert second.folder == tmp_path / "second"
    with pytest.raises(ConfigError, match="already exists"):
        sentinel_market.tune("missing", "rows.jsonl", out="~/first")
    options = TrainOptions.from_values({"adapter": first.folder, "chat_template": Path("chat.jinja")})
    assert options.adapter == str(first.folder)
    assert options.chat_template == "chat.jinja"


def test_a_tracker_that_is_not_in_a_list_is_named_whole() -> None:
    with pytest.raises(ConfigError, match="report_to is 'wandb'; it must be a list"):
        sentinel_market.tune("base", "rows.jsonl", report_to="wandb")


def test_a_folder_is_continued_locally_without_the_market(
    sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    train(plan(steps=2), "model")
    monkeypatch.delattr("sentinel_market.cli.posting", raising=False)
    monkeypatch.setitem(sys.modules, "sentinel_market.cli.posting", None)
    output = sentinel("job", "continue", "model", "--steps", "1", "--dry-run").output
    assert output.startswith("Reading the checkpoint and the data")
    assert "after step 2" in output


def test_a_job_that_is_paid_without_a_question_needs_a_budget() -> None:
    with pytest.raises(ConfigError, match="budget="):
        sentinel_market.tune("base", "rows.jsonl", network=True)


@pytest.mark.parametrize("arguments", [{"key": "sam"}, {"network": ""}])
def test_a_job_without_its_network_is_not_trained_locally(arguments: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="pass a join line"):
        sentinel_market.tune("base", "rows.jsonl", steps=1, **arguments)


@pytest.mark.parametrize("stages", [soak(1), 2])
def test_an_abandoned_run_resumes_to_the_same_files_and_is_then_forgotten(stages: int) -> None:
    shape = {"stages": stages, "local_steps": None if stages == 1 else 1}
    whole = train(plan(**shape), "whole")
    abandon(plan(**shape), steps=3)
    with pytest.MonkeyPatch.context() as patch:  # A busier machine could get other defaults.
        patch.setattr(hyperparameters, "choose_batch_size", lambda *_, **__: 5)
        again = plan(**shape, microbatch_size=None)
    assert again.warnings
    assert again.spec.training.microbatch_size == 1
    assert again.spec.training.batch_size == 2
    with start(again) as run:
        assert run.steps == 2
        with pytest.raises(ConfigError, match="another process"):
            train(again, "base-tuned")
    assert without_card(train(again, "base-tuned")) == without_card(whole)
    assert plan(**shape).folder == Path("base-tuned-2")


def read_files(folder: str) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def test_another_command_is_told_its_difference_and_changes_nothing() -> None:
    abandon(plan("model"), steps=2)
    files = read_files("model")
    changes: dict[str, dict[str, Any]] = {
        "--steps 6": {"steps": 7},
        "the default --seed": {"seed": 1},
        "number of devices": {"device": "cpu,cpu"},
    }
    for difference, change in changes.items():
        with pytest.raises(ConfigError, match=difference):
            plan("model", **change)
    write_rows(Path("rows.jsonl"), chat_rows(61))
    with pytest.raises(ConfigError, match="other data"):
        train(plan(), "model")
    with Path("base/model.safetensors").open("r+b") as file:
        file.seek(-4, 2)
        file.write(bytes(4))
    with pytest.raises(ConfigError, match="other weights"):
        plan("model")
    assert read_files("model") == files


def test_each_command_finds_its_own_default_folder() -> None:
    abandon(plan(), steps=0)
    assert not Path("base-tuned").exists()
    abandon(plan(), steps=2)
    abandon(plan(seed=1), steps=2)
    assert plan().folder == Path("base-tuned")
    shutil.rmtree("base-tuned")
    assert plan(seed=1).folder == Path("base-tuned-2")


def test_a_damaged_or_hostile_state_is_refused() -> None:
    planned = plan("model")
    abandon(planned, steps=2)
    state_file = Path("model/run-state/state.json")
    state = json.loads(state_file.read_text())
    outside = [{"steps": 2, "checkpoint": "../../../rows.jsonl"}]
    for change in ({"steps": 7}, {"steps": -1}, {"metrics": {}}, {"checkpoint": "0" * 64}, {"validation": outside}):
        state_file.write_text(json.dumps(state | change))
        with pytest.raises(ConfigError, match="run-state is damaged"):
            train(planned, "model")

    state_file.write_text(json.dumps(state | {"result_names": ["../rows.jsonl", "run-state"]}))
    link = Path("model/run-state/trained-rows")
    link.symlink_to(Path("base").resolve())
    with pytest.raises(ConfigError, match="run-state is damaged"):
        train(planned, "model")
    link.unlink()
    assert train(planned, "model").steps == 6
    assert Path("rows.jsonl").exists()


def move_to_a_new_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SENTINEL_HOME", str(Path("new-home").resolve()))
    monkeypatch.setenv("XDG_CACHE_HOME", str(Path("new-cache").resolve()))


@pytest.mark.parametrize("kind", ["the same data", "a second stage", "an adapter"])
def test_a_run_that_starts_from_a_result_resumes_on_a_new_machine(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def plan_from(result: str, out: str) -> LocalPlan:
        if kind == "an adapter":
            return plan(out, adapter=result, steps=3)
        changes = {"steps": 3, "data": "more.jsonl" if kind == "a second stage" else None}
        return tune.plan_continuation(tune.read_checkpoint(result, load_settings(), best=False), changes, out=out)

    write_rows(Path("more.jsonl"), chat_rows(100))
    train(plan(steps=2), "first")
    whole = train(plan_from("first", "whole"), "whole")
    abandon(plan_from("first", "model"), steps=2)
    with pytest.raises(ConfigError, match="unfinished run"):
        plan_from("whole", "model")
    move_to_a_new_machine(monkeypatch)
    Path("first").rename("moved")
    again = plan_from("moved", "model")
    assert "resumes after step" in again.warnings[-1]
    assert train(again, "model").end == whole.end


def test_a_strangers_paths_stay_untrusted_in_a_continued_run(monkeypatch: pytest.MonkeyPatch) -> None:
    train(plan(steps=1), "theirs")
    move_to_a_new_machine(monkeypatch)
    sentinel_market.resume("theirs", steps=1, out="mine")
    with pytest.raises(ConfigError, match=r"elsewhere.*rows\.jsonl"):
        sentinel_market.resume("mine", steps=1, seq_len=128, dry_run=True)


def test_a_script_saves_on_sigterm_and_then_calls_its_own_handler(monkeypatch: pytest.MonkeyPatch) -> None:
    saved_steps = []
    write_result = loop.write_result

    def handler(*_: object) -> None:
        saved_steps.append(read_record(Path("model")).steps)

    def stop_after_step_1(_: ProgressPrinter, progress: TrainProgress) -> None:
        if progress.step == 1:
            signal.raise_signal(signal.SIGTERM)

    def repeat_the_signal(*args: Any, **kwargs: Any) -> None:
        signal.raise_signal(signal.SIGTERM)
        write_result(*args, **kwargs)

    monkeypatch.setattr(ProgressPrinter, "show", stop_after_step_1)
    monkeypatch.setattr(loop, "write_result", repeat_the_signal)
    earlier_handler = signal.signal(signal.SIGTERM, handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            sentinel_market.tune("base", "rows.jsonl", steps=6, out="model")
        assert signal.getsignal(signal.SIGTERM) is handler
    finally:
        signal.signal(signal.SIGTERM, earlier_handler)
    assert saved_steps == [1]


def test_a_script_can_train_outside_of_the_main_thread() -> None:
    with ThreadPoolExecutor() as pool:
        assert pool.submit(sentinel_market.tune, "base", "rows.jsonl", steps=1, validation=0).result().record.steps == 1


def test_layers_that_do_not_fit_are_streamed_to_the_same_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    resident = train(plan(), "resident")
    streamed_stages = []

    def make_streamed_stage(*args: Any, **kwargs: Any) -> StreamedStage:
        streamed_stages.append(StreamedStage(*args, **kwargs))
        return streamed_stages[-1]

    monkeypatch.setattr(device_trainer, "require_free_memory", lambda *_, **__: placement.MemoryPlan(2, 0, 0))
    monkeypatch.setattr(placement, "StreamedStage", make_streamed_stage)
    assert train(plan(), "streamed").checkpoint == resident.checkpoint
    assert streamed_stages


def test_local_replicas_stream_their_trained_layers_to_the_same_bits(monkeypatch: pytest.MonkeyPatch) -> None:
    settings: dict[str, Any] = {"method": "full", "replicas": 2, "local_steps": 2, "steps": 8}
    resident = train(plan(**settings), "resident")
    build = Mock(wraps=placement.OffloadedStage)
    monkeypatch.setattr(device_trainer, "require_free_memory", lambda plans, *_, **__: plans[-1])
    monkeypatch.setattr(placement, "OffloadedStage", build)
    assert train(plan(**settings), "streamed").checkpoint == resident.checkpoint
    assert build.called


def test_the_best_checkpoint_survives_a_crash_and_can_be_continued(monkeypatch: pytest.MonkeyPatch) -> None:
    losses = iter([5.0, 2.0, 3.0, 4.0])
    monkeypatch.setattr(loop, "evaluate", lambda *_, **__: ValidationMetrics(next(losses)))
    abandon(plan("model"), steps=4)
    record = train(plan(), "model")
    best = read_record(Path("model", BEST_FOLDER))
    assert record.validation_loss == 4.0
    assert best.validation_loss == 2.0
    assert best.steps == 2
    assert find_changes(Path("model")) == []
    monkeypatch.setattr(loop, "evaluate", lambda *_, **__: ValidationMetrics(1.0))
    start = sentinel_market.resume("model", best=True, steps=1).record.spec.start
    assert start == replace(best.end, earliest_decay=2)


def list_checkpoints(folder: str) -> list[str]:
    return sorted(path.name for path in Path(folder).glob("checkpoint-*"))


def test_saved_checkpoints_are_results_that_survive_a_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    write_checkpoint = loop._write_checkpoint

    def crash_in_step_4(folder: Path, record: RunRecord, *args: Any, **kwargs: Any) -> None:
        if record.steps == 4:
            raise SystemExit
        write_checkpoint(folder, record, *args, **kwargs)

    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(loop, "_write_checkpoint", crash_in_step_4)
        train(plan(save_steps=2, eval_steps=6), "model")
    assert find_changes(Path("model/checkpoint-2")) == []
    assert not Path("model/checkpoint-4").exists()
    Path("model/scores.txt").write_text("The user has evaluated a checkpoint.")
    whole = train(plan("model", save_steps=4, eval_steps=6), "model")
    assert list_checkpoints("model") == ["checkpoint-2", "checkpoint-4"]
    shutil.rmtree("model/checkpoint-4")
    Path("model/scores.txt").unlink()
    assert find_changes(Path("model")) == []

    earlier = tune.read_checkpoint("model/checkpoint-2", load_settings(), best=False)
    assert train(tune.plan_continuation(earlier, {"save_steps": 3}), "branch").end == whole.end
    assert list_checkpoints("branch") == ["checkpoint-3", "checkpoint-6"]


def test_replicas_save_the_first_round_after_each_multiple() -> None:
    train(plan(replicas=2, local_steps=1, steps=7, batch_size=1, save_steps=3), "model")
    assert list_checkpoints("model") == ["checkpoint-4", "checkpoint-6"]


def test_a_checkpoint_that_cannot_be_written_costs_no_step(caplog: pytest.LogCaptureFixture) -> None:
    with mock.patch.object(Path, "rename", side_effect=OSError("full")):
        assert train(plan(steps=3, save_steps=2), "model").steps == 3
    assert "checkpoint-2" in caplog.text
    assert list_checkpoints("model") == []


def test_save_total_limit_keeps_the_newest_checkpoints(sentinel: CommandLine) -> None:
    Path("job.toml").write_text("save_total_limit = 2")
    sentinel(*TUNE, "--steps", "12", "--save-steps", "4", "--config", "job.toml", "--max-tokens", "1", "--out", "model")
    assert list_checkpoints("model") == ["checkpoint-12", "checkpoint-8"]
    sentinel_market.resume("model", steps=3, save_steps=1, out="continued")
    assert list_checkpoints("continued") == ["checkpoint-14", "checkpoint-15"]
    assert "add --save-steps" in sentinel(*TUNE, "--save-total-limit", "2", code=2).output
    with pytest.raises(ConfigError, match=r"--save-total-limit is 2.*--local"):
        Options(save_steps=1, save_total_limit=2)


def test_only_a_network_limits_the_number_of_saves() -> None:
    assert plan(steps=1001, save_steps=1, save_total_limit=2).spec.num_saves == 1001
    with pytest.raises(SpecError, match="save_steps is 1;"):
        quote("base", rows="rows.jsonl", steps=1001, save_steps=1)


def stop_in_step_4(sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch, *arguments: str) -> str:
    """Run `TUNE` until a signal stops it, and return its output."""
    train_step = loop.LocalRun._train_step

    def stop_and_train(run: loop.LocalRun) -> None:
        if run.steps == 3:
            signal.raise_signal(signal.SIGTERM)
        train_step(run)

    with monkeypatch.context() as patch:
        patch.setattr(loop.LocalRun, "_train_step", stop_and_train)
        return sentinel(*TUNE, *arguments, code=130).output


def test_a_stopped_command_resumes_or_continues_to_the_same_bits(
    sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    arguments = ("--out", "model", "--merge", "--max-tokens", "1", "--save-steps", "2")
    whole = sentinel.json(*TUNE, "--out", "whole", *arguments[2:])
    assert "run the same command again" in stop_in_step_4(sentinel, monkeypatch, *arguments)
    continued = sentinel.json("job", "continue", "model", "--out", "continued", "--max-tokens", "1", "--yes")
    assert (continued["steps_before"], continued["steps"]) == (3, 3)
    assert "resumes after step 3" in sentinel(*TUNE, *arguments).output
    assert read_record(Path("model")).merged
    assert not find_changes(Path("model"))
    assert sorted(path.name[-1] for path in Path("model").glob("checkpoint-*")) == list("246")
    assert len({read_record(Path(name)).checkpoint for name in (whole["result"], "continued", "model")}) == 1


def test_a_stopped_result_stays_until_the_model_has_loaded(
    sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop_in_step_4(sentinel, monkeypatch, "--out", "model")
    monkeypatch.setattr(loop, "DeviceTrainer", Mock(side_effect=ConfigError("no memory")))
    sentinel(*TUNE, "--out", "model", code=2)
    assert not find_changes(Path("model"))


def test_each_validation_loss_says_what_it_covers(capsys: pytest.CaptureFixture[str]) -> None:
    result = sentinel_market.tune("base", "rows.jsonl", steps=2, validation=0.3, eval_sequences=2, max_tokens=1)
    total = result.record.source.validation_sequences
    coverage = f"2 of {total} sequences"
    assert total > 2

    output = capsys.readouterr().out
    card = (result.folder / "README.md").read_text()
    lines = re.findall(r"(?i)validation loss\W.*\d\.\d{3}.*", output + card)
    assert [coverage in line for line in lines] == [True] * 6  # The log has three, the summary one, and the card two.
    assert f"measured on {coverage}" in " ".join(output.split())
    assert result.record.validation_coverage == coverage
    rows = csv.DictReader((result.folder / "loss.csv").read_text().splitlines())
    assert [row["eval/num_sequences"] for row in rows] == ["2"] * 3


def test_the_plan_the_log_the_curve_and_the_card_count_the_same_tokens(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [{"prompt": f"{number}?", "completion": "a" * (70 + 3 * number)} for number in range(16)]
    options: dict[str, Any] = {"epochs": 1, "batch_size": 4, "microbatch_size": 4, "seq_len": 128, "validation": 0}
    true_tokens = int(sentinel_market.tune("base", rows, dry_run=True, **options).read_corpus().train.lengths().sum())
    first = sentinel_market.tune("base", rows, out="first", **options)
    first_output = capsys.readouterr().out
    second = sentinel_market.resume("first", steps=4, out="second")

    for result, output, epochs in ((first, first_output, 1), (second, capsys.readouterr().out, 2)):
        tokens = result.record.end.tokens
        assert tokens == pytest.approx(epochs * true_tokens, rel=0.01)  # The padding does not count.
        assert f"{tokens:,} in all" in " ".join(output.split())
        assert re.search(rf"step {4 * epochs}/.* {tokens:,} tokens", output)
        *_, last = csv.DictReader((result.folder / "loss.csv").read_text().splitlines())
        assert last["train/num_tokens"] == str(tokens)
        assert f"about {tokens:,} |" in (result.folder / "README.md").read_text()


def test_the_card_names_its_folder_and_its_data_but_no_path(sentinel: CommandLine, tmp_path: Path) -> None:
    Path("private").mkdir()
    data = [write_rows(Path("private/short.jsonl"), [{"text": "Short."}]), Path("private/long-*.jsonl")]
    write_rows(Path("private/long-1.jsonl"), [{"text": f"Text number {number}."} for number in range(40)])
    options: dict[str, Any] = {"data_weights": [1, 1], "validation": 0, "tokens": 128, "seq_len": 32, "save_steps": 1}
    record = sentinel_market.tune("base", data, out="private/helpdesk", **options).record
    sentinel("model", "merge", "private/helpdesk", "private/helpdesk-merged")

    for folder, title in (("helpdesk",) * 2, ("helpdesk/checkpoint-1", "helpdesk"), ("helpdesk-merged",) * 2):
        card = Path("private", folder, "README.md").read_text()
        assert f"\n# {title}\n" in card
        assert "| data | `short.jsonl`, `long-*.jsonl` |" in card
        assert "smaller than its share" in card
        assert "private" not in card
        assert tmp_path.name not in card
    source = replace(record.source, data=("owner/dataset", "~/private/rows.jsonl"))
    assert "| data | `owner/dataset`, `rows.jsonl` |" in model_card(record.model_copy(update={"source": source}))


def test_a_damaged_default_folder_is_not_skipped_in_silence() -> None:
    abandon(plan(), steps=2)
    Path("base-tuned/run-state/state.json").write_text("{")
    with pytest.raises(ConfigError, match="run-state is damaged"):
        plan()


def test_a_strangers_record_is_bounded_and_adds_no_markup_to_the_card() -> None:
    record = train(plan("model"), "model")
    hostile = "<img src=x>\n# Title"
    source = replace(record.source, adapter=hostile, data="`|" + hostile.replace("<", ""))
    warnings = [f"{number} {hostile} ![](x)" + "a" * 10**4 for number in range(500)]
    changes = {"source": source, "provenance": {hostile: hostile}, "folder_name": hostile, "warnings": warnings}
    card = model_card(record.model_copy(update=changes))
    assert not any(markup in card for markup in (" <img", "\n# Title", "![", "`|"))
    assert len(card) < 60_000

    os.truncate("model/run.json", 2**30 + 1)
    with pytest.raises(ConfigError, match="too large"):
        read_record(Path("model"))


def test_a_stopped_result_is_replaced_and_the_users_files_stay(
    sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    arguments = ("--out", "model", "--max-tokens", "1")
    stop_in_step_4(sentinel, monkeypatch, *arguments)
    sentinel("model", "verify", "model")
    sentinel("model", "merge", "model", "merged")
    assert not Path("merged/run-state").exists()
    Path("model/adapter").write_text("mine")
    assert "model/adapter" in sentinel(*TUNE, *arguments, "--merge", code=2).output
    assert "repeat its command" in sentinel("model", "verify", "model", code=2).output
    assert "resumes after step 6" in sentinel(*TUNE, *arguments).output
    assert Path("model/adapter").read_text() == "mine"
    assert "has ended" in sentinel(*TUNE, *arguments, code=2).output


@pytest.mark.parametrize(("local_steps", "shown"), [(1, list(range(6))), (2, list(range(11)))])
def test_replicas_show_their_steps_and_log_their_rounds(
    local_steps: int, shown: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    progress: list[TrainProgress] = []
    tracked: dict[tuple[str, int], float] = {}
    monkeypatch.setattr(ProgressPrinter, "show", lambda _, value: progress.append(value))
    monkeypatch.setattr(CurveReporter, "report", lambda _, points: tracked.update(points))
    planned = plan(replicas=2, local_steps=local_steps, steps=5 * local_steps, batch_size=1)
    tune.train(planned, Path("model"), load_settings(), terminal=Terminal(), report_to=["tensorboard"])

    assert list(dict.fromkeys(value.step for value in progress)) == shown
    assert all(value.loss for value in progress[1:])
    assert all(value.tokens == value.step * planned.spec.step_tokens for value in progress)
    assert re.search(r"ppl [\d.]+  [\d,]+ tokens  [\d,]+ tokens/s", str(progress[-1]))
    assert ("train/tokens_per_second", shown[-1]) in tracked
    rows = csv.DictReader(Path("model/loss.csv").read_text().splitlines())
    losses = {int(row["step"]): float(row["train/loss"]) for row in rows if row["train/loss"]}
    assert list(losses) == [2 * local_steps, 4 * local_steps, 5 * local_steps]
    assert losses == pytest.approx({step: value for (name, step), value in tracked.items() if name == "train/loss"})
    assert f"| replicas | 2 |\n| local steps | {local_steps} |" in Path("model/README.md").read_text()
    assert find_changes(Path("model")) == []


@pytest.mark.parametrize(("local_steps", "stages"), [soak(1, 1), (2, 1), (2, 2)])
def test_stopped_replicas_resume_and_continue_to_the_same_bits(
    local_steps: int, stages: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = {"replicas": 2, "stages": stages, "local_steps": local_steps, "steps": 4 * local_steps, "batch_size": 1}
    whole = train(plan(**options), "whole")

    def stop_in_round_2(_: ProgressPrinter, progress: TrainProgress) -> None:
        if progress.step > 2 * local_steps:
            raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(ProgressPrinter, "show", stop_in_round_2)
        train(plan(**options), "stopped")
    assert read_record(Path("stopped")).steps == 2 * local_steps

    shutil.copytree("stopped", "resumed")
    again = plan("resumed", **options)
    assert again.warnings
    assert without_card(train(again, "resumed")) == without_card(whole)
    continuation = tune.plan_continuation(tune.read_checkpoint("stopped", load_settings(), best=False), {})
    assert train(continuation, "continued").end == whole.end


def test_replicas_from_scratch_take_muon_at_any_length() -> None:
    assert plan(replicas=2, local_steps=2).spec.training.optimizer == "adamw"
    Path("base/model.safetensors").unlink()
    scratch = {"replicas": 2, "lora_rank": None}
    with_adamw = plan(**scratch, optimizer="adamw").spec.training
    for steps, local_steps in ((6, 2), (1000, 25)):
        default = plan(**scratch, steps=steps).spec.training
        assert (default.optimizer, default.local_steps) == ("muon", local_steps)
        assert default.learning_rate == 4 * with_adamw.learning_rate


def test_only_one_replica_in_one_stage_has_no_rounds() -> None:
    assert not plan(steps=1000).spec.training.has_local_steps
    assert plan(steps=1000, replicas=2).spec.training.local_steps == 25
    assert plan(steps=1000, stages=2).spec.training.local_steps == 100
    assert "rounds of up to 1 step," in " ".join(str(plan(local_steps=1)).split())


def test_a_run_without_rounds_continues_in_rounds_and_such_a_run_keeps_them() -> None:
    first = train(plan(), "first")
    earlier = tune.read_checkpoint("first", load_settings(), best=False)
    with pytest.raises(ConfigError, match="local_steps cannot become 3"):
        tune.plan_continuation(earlier, {"steps": 4, "local_steps": 3})
    second = train(tune.plan_continuation(earlier, {"steps": 4, "replicas": 2}), "second")
    assert second.spec.training.local_steps == 2
    assert second.validation[-1].loss < second.validation[0].loss == first.validation[-1].loss

    earlier = tune.read_checkpoint("second", load_settings(), best=False)
    assert tune.plan_continuation(earlier, {"steps": 4, "replicas": 1}).spec.training.local_steps == 2


def test_one_replica_takes_adamw_at_any_length_and_on_any_devices() -> None:
    def choose(**changes: Any) -> tuple[str, int]:
        training = plan(lora_rank=None, **changes).spec.training
        return training.optimizer, training.local_steps

    assert choose(optimizer="muon", stages=2) == choose(optimizer="muon")
    Path("base/model.safetensors").unlink()
    for steps in (149, 150, 5000):
        assert choose(steps=steps) == choose(steps=steps, device="cpu,cpu") == ("adamw", 0)
    assert choose(steps=400, local_steps=7) == ("adamw", 7)
    assert choose(steps=400, optimizer="muon") == ("muon", 50)


def test_one_replica_with_muon_learns_resumes_and_continues(capsys: pytest.CaptureFixture[str]) -> None:
    Path("base/model.safetensors").unlink()
    options: dict[str, Any] = {"optimizer": "muon", "lora_rank": None}
    whole = train(plan(**options), "whole")
    assert "step 1/6" in capsys.readouterr().out
    assert [point.steps for point in whole.validation] == [0, 2, 4, 6]
    assert whole.validation[-1].loss < whole.validation[0].loss - 0.1
    assert "| local steps | 2 |" in Path("whole/README.md").read_text()

    with start(plan("stopped", **options)) as run:
        list(islice(run.train(), 2))
        assert run.write_result().steps == 2
    shutil.copytree("stopped", "resumed")
    again = plan("resumed", **options)
    assert "resumes after step 2" in again.warnings[-1]
    assert without_card(train(again, "resumed")) == without_card(whole)
    assert sentinel_market.resume("stopped", out="continued").record.end == whole.end


def test_muon_is_in_the_plan_the_card_and_a_continued_run(sentinel: CommandLine) -> None:
    replicas = ("--replicas", "2", "--local-steps", "3", "--batch-size", "1", "--validation", "0")
    assert "Muon" in sentinel(*TUNE, *replicas, "--optimizer", "muon", "--out", "model").output
    assert "| optimizer | muon |" in Path("model/README.md").read_text()
    earlier = tune.read_checkpoint("model", load_settings(), best=False)
    assert tune.plan_continuation(earlier, {"steps": 6}).spec.training.optimizer == "muon"


def test_a_raw_job_without_validation_data_trains_and_answers_in_its_format(sentinel: CommandLine) -> None:
    result = sentinel.json(*TUNE, "--out", "model", "--validation", "0", "--chat-template", "none")
    assert result["steps"] == 6
    assert result["validation"] == []
    assert result["answers"] == []
    generator = TextGenerator.from_result(Path("model"))
    assert generator.tokenizer.decode(generator.prompt("def f():\n")) == "def f():\n"


def test_a_merged_result_with_trainable_tokens_answers_like_its_adapter(sentinel: CommandLine) -> None:
    train(plan(trainable_tokens=["<|end|>"]), "model")
    sentinel("model", "merge", "model", "merged")
    answers = {sentinel("generate", folder, "Hello", "--max-tokens", 4).stdout for folder in ("model", "merged")}
    assert len(answers) == 1


def test_a_converter_that_writes_nothing_is_no_export(sentinel: CommandLine) -> None:
    train(plan(), "model")
    Path("other.py").touch()
    assert "other" in sentinel("model", "export", "model", "gguf", "--converter", "other.py", code=2).output
    assert not list(Path().glob("gguf/*"))


def test_a_result_is_merged_and_verified_but_no_chain_vouches_for_it(sentinel: CommandLine) -> None:
    train(plan(), "model")
    sentinel("model", "merge", "model", "merged")
    assert not sentinel.json("model", "verify", "merged")["confirmed_by_chain"]
    sentinel("model", "verify", "model", "--chain", code=6)


def test_a_run_that_diverges_writes_its_last_and_best_checkpoints_and_is_then_forgotten(
    sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    train_step = loop.LocalRun._train_step

    def diverge_in_step_4(run: loop.LocalRun) -> None:
        if run.steps == 3:
            raise NonFiniteError
        train_step(run)

    losses = iter([5.0, 2.0])
    monkeypatch.setattr(loop, "evaluate", lambda *_, **__: ValidationMetrics(next(losses)))
    monkeypatch.setattr(loop.LocalRun, "_train_step", diverge_in_step_4)
    Path("job.toml").write_text("eval_steps = 2")
    assert "step 4" in sentinel(*TUNE, "--config", "job.toml", "--out", "model", code=DivergedError.exit_code).output
    assert "NaN or Inf in step 4" in Path("model", "README.md").read_text()
    assert read_record(Path("model")).steps == 3
    assert read_record(Path("model", BEST_FOLDER)).steps == 2
    assert find_changes(Path("model")) == []
    assert not Path("model/run-state").exists()


@pytest.mark.parametrize("steps", [12, 40])
def test_a_run_stops_as_damaged_after_three_left_out_rounds(steps: int) -> None:
    with pytest.raises(DivergedError, match="step 12"):
        train(
            plan(method="full", replicas=2, local_steps=2, steps=steps, learning_rate=5.0, schedule="constant"), "model"
        )

    assert read_record(Path("model")).steps == 12
    assert "damaged" in Path("model", "README.md").read_text()
    assert find_changes(Path("model")) == []


def test_a_run_counts_left_out_steps_as_a_verifier_does(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = device_trainer.DeviceTrainer.apply
    left_out = iter([[0, 1], [0, 1], [0]])  # In the last round, that is one update of two, but two steps of three.

    def leave_out(*arguments: Any) -> list[int]:
        apply(*arguments)
        return next(left_out)

    monkeypatch.setattr(device_trainer.DeviceTrainer, "apply", leave_out)
    with pytest.raises(DivergedError, match="step 11"):
        train(plan(replicas=2, local_steps=2, steps=11), "model")


@pytest.mark.parametrize(("local_steps", "advice"), [(1, "with --local-steps 10,"), (10, "with a lower --learning")])
def test_a_damaged_run_is_advised_longer_rounds_only_if_they_are_short(
    local_steps: int, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A huge learning rate is no sure damage, because a shortened update can lower the loss of the checked rows.
    monkeypatch.setattr("sentinel_market.engine.steps.merge.make_loss_check", Mock(return_value=lambda _: 1.0))
    with pytest.raises(DivergedError, match=f"in a new folder {advice}"):
        train(plan(method="full", local_steps=local_steps, steps=4 * local_steps), "model")


def test_a_resumed_run_remembers_its_first_rows_and_its_left_out_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    options = {"replicas": 2, "local_steps": 2, "steps": 40}
    with monkeypatch.context() as patch:
        patch.setattr(device_trainer, "measure_gradient_rows", Mock(return_value=10**6))  # No merge has so many.
        with start(plan("model", **options)) as run:
            assert next(islice(run.train(), 2, None)).step == 8

    with pytest.raises(DivergedError, match="step 12"):
        train(plan("model", **options), "model")


def test_a_run_of_release_0_30_resumes_with_its_left_out_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    options = {"replicas": 2, "local_steps": 2, "steps": 40}
    with monkeypatch.context() as patch:
        patch.setattr(device_trainer, "measure_gradient_rows", Mock(return_value=10**6))  # No merge has so many.
        with start(plan("model", **options)) as run:
            assert next(islice(run.train(), 2, None)).step == 8
    file = Path("model/run-state/state.json")
    state = json.loads(file.read_text())
    assert [metrics.pop("harmful_rounds") for metrics in state["metrics"].values()] == [1, 2]
    file.write_text(json.dumps(state))

    with pytest.raises(DivergedError, match="step 12"):
        train(plan("model", **options), "model")


def test_a_resumed_run_keeps_its_threads_and_warns_of_other_bits() -> None:
    with class_settings(1):
        planned = plan()
        abandon(planned, steps=2)
    with class_settings(2):
        assert plan().spec == planned.spec
    assert "another compute class" in plan(compile=True).warnings[-2]
    assert "microbatches of 1" in plan(microbatch_size=2).warnings[-2]


def test_the_callers_code_runs_without_deterministic_mode() -> None:
    torch.set_deterministic_debug_mode("default")
    try:
        abandon(plan(), steps=1)
        assert not torch.are_deterministic_algorithms_enabled()
    finally:
        torch.set_deterministic_debug_mode("error")


def test_compile_is_refused_on_a_network() -> None:
    with pytest.raises(ConfigError, match=r"--compile.*--local"):
        Options(compile=True)


def test_compile_is_refused_in_the_portable_class() -> None:
    with pytest.raises(ConfigError, match=r"--compile.*portable"):
        plan(compile=True, compute_class="portable")


def test_compile_is_refused_for_recurrent_layers() -> None:
    write_model(Path("base"), "qwen3.5")
    with pytest.raises(ConfigError, match=r"--compile.*recurrent"):
        plan(compile=True)


def test_a_compiled_run_has_its_own_class() -> None:
    assert plan(compile=True).spec.compute_class.id != plan().spec.compute_class.id


def test_a_suggested_command_gives_a_switch_no_value() -> None:
    assert format_flags(TrainOptions(compile=True, steps=1), ["compile", "steps"]) == ["--compile", "--steps", "1"]


def test_a_run_resumes_on_a_device_with_another_default_precision() -> None:
    with mock.patch.object(ComputeClass, "default_precision", "bf16"):
        abandon(plan(), steps=2)
    with start(plan()) as run:
        assert run.steps == 2
        assert run.spec.training.precision == "fp32"


def test_a_compiled_run_resumes_a_plain_one() -> None:
    abandon(plan(), steps=2)
    with start(plan(compile=True)) as run:
        assert run.steps == 2


def test_a_compiled_backward_pass_that_fails_leaves_no_trace(caplog: pytest.LogCaptureFixture) -> None:
    # The fourth call is for the first layer in the second microbatch, when most of the gradient is there.
    backward_kernel = mock.Mock(side_effect=[None, None, None, AssertionError("no kernel")])

    def call(forward: Any, *args: Any, **kwargs: Any) -> Any:
        output = forward(*args, **kwargs)
        output.register_hook(backward_kernel)
        return output

    with mock.patch.object(layer_runner, "_make_compiled_call", return_value=call):
        record = train(plan(steps=2, compile=True), "compiled")
    assert record.checkpoint == train(plan(steps=2), "plain").checkpoint
    assert caplog.text.count("without --compile") == 1


@pytest.mark.soak
def test_without_a_compiler_a_run_logs_one_line_and_trains(tmp_path: Path) -> None:
    changes = {"CXX": "missing", "TORCH_COMPILE_DISABLE": "0", "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "kernels")}
    command = [sys.executable, "-m", "sentinel_market", *TUNE, "--compile"]
    process = subprocess.run(command, env=os.environ | changes, capture_output=True, text=True, check=True)
    (line,) = [line for line in process.stderr.splitlines() if "compile" in line]
    assert "C++ compiler" in line
    assert read_record(Path("base-tuned")).steps == 6


@pytest.mark.soak
@pytest.mark.compiler
@pytest.mark.timeout(900)
def test_a_compiled_run_learns_what_a_plain_one_does(caplog: pytest.LogCaptureFixture) -> None:
    options: dict[str, Any] = {"method": "full", "lora_rank": None, "precision": "bf16", "learning_rate": 0.003}
    with torch._dynamo.config.patch(disable=False):
        compiled = train(plan(compile=True, **options), "compiled")
    plain = train(plan(**options), "plain")
    assert "without --compile" not in caplog.text
    assert compiled.checkpoint != plain.checkpoint
    assert compiled.validation_loss == pytest.approx(plain.validation_loss, abs=0.01)
