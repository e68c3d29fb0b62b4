"""Agents as a user meets them: their data, plan, metrics, transcripts, and recovery from a failure."""

from __future__ import annotations

import csv
import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch

import sentinel_market
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.layers.sampling import sample_tokens
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.values.completions import PADDING, LiveEpisodes, pad_rows
from sentinel_market.submitter.quoting.trial import measure_reply_seconds
from sentinel_market.train import tune
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.output.card import model_card
from sentinel_market.train.output.record import read_record
from sentinel_market.train.planning.local import LocalPlan
from sentinel_market.utils.errors import ConfigError, RewardError
from sentinel_market.utils.settings import load_settings
from testbed.agents import write_agent
from testbed.models import write_model
from testbed.tool_templates import tool_tokenizer, write_call
from tests.support.command_line import CommandLine
from tests.unit.submitter.support import write_rows

pytestmark = pytest.mark.slow

SOURCE = '''\
import random

class Guess:
    def reset(self, secret, **columns):
        self.secret = secret
        self.task = random.random()
        self.won = False
        return " Go."

    def guess(self, number: int) -> str:
        """Guess the number.

        Args:
            number: The guess.
        """
        self.won = number == self.secret
        return "right" if self.won else "wrong\\x1b"

    def get_reward(self):
        return float(self.won)

def task(environments, **kwargs):
    return [game.task for game in environments]
'''
PLAIN_TOOL = '''\
def guess(number: int) -> str:
    """Guess the number.

    Args:
        number: The guess.
    """
    return "@"

def turns(completions, **kwargs):
    return [len(chat) for chat in completions]
'''
SCRIPT_LIKE = '''\
import signal
import numpy

class Guess:
    def reset(self, **columns):
        self.done = numpy.False_

    def guess(self, number: int) -> str:
        """Guess the number.

        Args:
            number: The guess.
        """
        self.done = numpy.int64(number) == 3

    def get_reward(self):
        signal.signal(signal.SIGUSR2, signal.getsignal(signal.SIGUSR2))
        return self.done
'''
TOKENIZER = tool_tokenizer()
ROWS = [{"prompt": "Guess.", "secret": number} for number in range(8)]
TOOLS = [{"type": "function", "function": {"name": "guess", "parameters": {}}}]
GRPO: dict[str, Any] = {"objective": "grpo", "steps": 1, "group_size": 2, "batch_size": 2, "max_tokens": 100}
AGENT: dict[str, Any] = GRPO | {"environment_factory": "env.py:Guess"}


def call_and_answer(
    _model: StageModel,
    prompts: Sequence[Sequence[int]],
    config: TrainingConfig,
    _index: int | None,
    _claimed: object = None,
    live: LiveEpisodes | None = None,
    *_: object,
) -> tuple[torch.Tensor, torch.Tensor]:
    """Stand in for sampling: guess 3 in the first turn, and answer in the second."""
    assert config.sampling is not None
    is_first = not live or len(next(iter(live.values()))) == 1
    text = write_call("guess", number=3) if is_first else "Done."
    turn = TOKENIZER.encode(text + "<|end|>", add_special_tokens=False)
    tokens = pad_rows([turn] * len(live or prompts), length=config.sampling.max_tokens)
    return tokens, (tokens != PADDING) / 2


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = write_model(tmp_path_factory.mktemp("base"))
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"max_position_embeddings": 512}))
    TOKENIZER.save_pretrained(folder)
    return folder


@pytest.fixture(autouse=True)
def sentinel(base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CommandLine:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(StageModel, "sample", call_and_answer)
    shutil.copytree(base, "base")
    Path("env.py").write_text(SOURCE)
    return CommandLine(tmp_path / "home")


def plan(rows: list[Any], **changes: Any) -> LocalPlan:
    return tune.plan_run("base", rows, TrainOptions(**AGENT | changes), load_settings())


def edit_source(old: str, new: str) -> None:
    Path("env.py").write_text(SOURCE.replace(old, new))


def calls_tool(completions: list[Any], **_: Any) -> list[float]:
    return [float("tool_calls" in chat[0]) for chat in completions]


@pytest.mark.parametrize(
    "row", [{}, {"prompt": ""}, {"prompt": [{"role": "user", "content": ""}]}, {"question": "Why?"}]
)
def test_copies_of_a_row_without_a_prompt_are_separate_tasks(row: dict[str, Any]) -> None:
    planned = plan([row] * 20)
    assert planned.request.shape.sequences == 19
    assert TOKENIZER.decode(planned.samples[0].prompt_tokens) == "<|system|>guess<|end|><|user|>"


def test_an_episode_without_any_task_is_refused() -> None:
    rows = [{"question": "Guess.", "secret": 3}]
    options: dict[str, Any] = {"environment_factory": "env.py:Guess", "max_tokens": 100}
    assert sentinel_market.evaluate("base", rows, **options).metrics["reward"] == 1
    edit_source('return " Go."', "return None")
    assert sentinel_market.evaluate("base", rows, prompt="{question}", **options).metrics["reward"] == 1
    with pytest.raises(RewardError, match=r"row 1 .* has no prompt"):
        sentinel_market.evaluate("base", rows, **options)


def test_a_prompt_is_shown_whatever_the_case_of_its_column() -> None:
    planned = plan([{"Messages": [{"role": "user", "content": "Go."}]}] * 20)
    assert TOKENIZER.decode(planned.samples[0].prompt_tokens).endswith("Go.")


def test_only_placeholders_are_both_trained_on_and_validation() -> None:
    assert plan(ROWS[:1] * 8, validation=ROWS[:1]).request.shape.sequences == 8
    assert plan(ROWS, validation=ROWS[:1]).request.shape.sequences == 7


def test_columns_are_kept_for_reset_and_hidden_from_the_model() -> None:
    story = "A long text that only a tool reveals. " * 20
    cells = [{"label": 0, "context": f"{n} {story}", "tale": f"{story} {n}", "tools": ["saw"]} for n in range(20)]
    rows = [{"messages": [{"role": "user", "content": "Guess."}], **row} for row in cells]
    (sample,) = plan(rows).samples
    assert sample.row.columns in rows
    assert TOKENIZER.decode(sample.prompt_tokens) == "<|system|>guess<|end|><|user|>Guess."


def test_the_plan_shows_the_tools_their_format_and_the_turns() -> None:
    text = str(plan(ROWS, max_tool_calling_iterations=2))
    assert "3 turns in env.py:Guess. Tools: guess." in text
    assert "qwen_json" in text


def test_an_environment_without_any_reward_is_refused() -> None:
    edit_source("get_reward", "_unused")
    with pytest.raises(ConfigError, match="get_reward"):
        plan(ROWS)


def test_rows_cannot_differ_in_the_arguments_of_the_template() -> None:
    with pytest.raises(ConfigError, match="chat_template_kwargs"):
        plan([*ROWS, {"prompt": "Think.", "chat_template_kwargs": {"enable_thinking": True}}])


@pytest.mark.parametrize("objective", ["grpo", "sft"])
def test_a_single_turn_shows_the_tools_of_its_row_and_parses_the_call(objective: str) -> None:
    rows = [{"prompt": f"Guess {number}.", "completion": "No.", "tools": TOOLS} for number in range(8)]
    options = GRPO | {"rewards": [calls_tool]} if objective == "grpo" else {"steps": 1, "max_tokens": 100}
    record = sentinel_market.tune("base", rows, metrics=[calls_tool], **options).record
    assert record.metrics[0].after == 1
    assert record.last_reward == (1 if objective == "grpo" else None)


def test_metrics_play_the_same_tasks_before_and_after(capsys: pytest.CaptureFixture[str]) -> None:
    result = sentinel_market.tune("base", ROWS, validation=ROWS[2:4], metrics=["env.py:task"], **AGENT)
    before, after = zip(*(answer.scores["task"] for answer in result.answers), strict=True)
    assert before == after
    assert len(set(before)) == 2
    assert {answer.scores["Guess.get_reward"] for answer in result.answers} == {(0, 0), (1, 1)}
    saved = json.loads((result.folder / "samples.jsonl").read_text().splitlines()[0])
    assert [message["role"] for message in saved["chats"][1]] == ["assistant", "tool", "assistant"]
    episode = f"\n{'':12}".join(["-> Go.", "guess(number=3)", r"-> wrong\x1b", "Done."])
    output = capsys.readouterr().out
    assert f"  got 0     {episode}" in output
    assert f"  after     {episode}" in output
    assert '"your prompt" --environment ' in output


def test_a_result_runs_only_the_files_that_are_named(sentinel: CommandLine) -> None:
    sentinel_market.tune("base", ROWS, out="model", validation=0, **AGENT)
    edit_source('"right"', '"edited"')
    generate = ("generate", "model", "Guess.", "--row", '{"secret": 3}')
    assert "--environment" in sentinel(*generate, code=2).output
    with pytest.raises(ConfigError, match=r"env\.py:Guess"):
        sentinel_market.evaluate("model", ROWS)
    assert "-> edited" in sentinel(*generate, "--environment", "env.py:Guess").stdout

    edit_source("float(self.won)", "7")
    assert sentinel_market.resume("model", steps=1, environment_factory="env.py:Guess").record.last_reward == 7
    edit_source("The guess.", "Any number.")
    with pytest.raises(ConfigError, match="with adapter"):
        sentinel_market.resume("model", steps=1, environment_factory="env.py:Guess")


def test_a_corrected_environment_resumes_after_the_finished_steps() -> None:
    options = AGENT | {"steps": 3, "validation": 0}
    edit_source("float(self.won)", "SCORES.pop()\n\nSCORES = [5] * 4")
    with pytest.raises(RewardError, match=r"env\.py, line 20"):
        sentinel_market.tune("base", ROWS, out="failed", **options)
    assert read_record(Path("failed")).steps == 2
    Path("env.py").write_text(SOURCE.replace("float(self.won)", "7").replace("The guess.", "An answer."))
    record = sentinel_market.tune("base", ROWS, out="failed", **options).record
    assert record.first_reward == 5
    assert record.last_reward == 7


def test_plain_tools_answer_a_model_that_really_samples(sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StageModel, "sample", sample_tokens)
    write_agent(Path("agent"))
    write_rows(Path("rows.jsonl"), ROWS)
    Path("tools.py").write_text(PLAIN_TOOL)
    flags = "--objective grpo --tool tools.py:guess --reward tools.py:turns --steps 1 --batch-size 8 --max-tokens 32"
    result = sentinel("tune", "agent", "rows.jsonl", "--yes", "--out", "model", *flags.split())
    assert "-> @" in result.stdout
    assert "--row" not in result.stdout
    assert (
        sentinel.json("generate", "model", "Guess.", "--tool", "tools.py:guess")["messages"][-1]["role"] == "assistant"
    )


def test_evaluate_plays_each_row_several_times_with_an_untrained_model(sentinel: CommandLine) -> None:
    write_rows(Path("rows.jsonl"), ROWS)
    edit_source("float(self.won)", "next(COUNT) if self.won else 0\n\nCOUNT = iter(range(9))")
    flags = "evaluate base rows.jsonl --environment env.py:Guess --metric env.py:task --max-tokens 100"
    metrics = sentinel.json(*flags.split(), "--group-size", "3")["metrics"]
    assert metrics["reward"] == 1 / 8
    assert metrics["reward/best_of_3"] == 2 / 8
    assert metrics["tools/call_frequency"] == 1
    assert f"Metric task: {metrics['task']:.4g}" in sentinel(*flags.split()).stdout


def test_episodes_in_several_parts_get_the_same_tasks_and_scores(monkeypatch: pytest.MonkeyPatch) -> None:
    def measure(out: str) -> tuple[object, object]:
        result = sentinel_market.tune("base", ROWS, out=out, validation=ROWS[2:5], metrics=["env.py:task"], **AGENT)
        scores = sentinel_market.evaluate(out, ROWS, environment_factory="env.py:Guess", metrics=["env.py:task"])
        return [answer.scores for answer in result.answers], scores.metrics

    whole = measure("whole")
    monkeypatch.setattr("sentinel_market.train.evaluation.generation._MAX_OPEN_EPISODES", 2)
    assert measure("parts") == whole
    chat = [{"role": "system", "content": "Hi."}, {"role": "user", "content": "Guess."}]
    episode = sentinel_market.generate("parts", chat, environment_factory="env.py:Guess", row={"secret": 3})
    assert "-> right" in episode.transcript


def test_evaluate_inherits_only_built_in_rewards() -> None:
    sentinel_market.tune("base", ROWS, out="rule", validation=0, rewards=["length weight=2"], **GRPO)
    assert sentinel_market.evaluate("rule", ROWS).metrics == {"reward": 2, "length": 1}
    sentinel_market.tune("base", ROWS, out="code", validation=0, rewards=[calls_tool], **GRPO)
    with pytest.raises(ConfigError, match="calls_tool"):
        sentinel_market.evaluate("code", ROWS)


@pytest.mark.parametrize(
    ("reply", "curve", "advice"),
    [("'a' * 99", "episodes/long_reply_ratio", "does not fit"), ("{}[0]", "tools/failure_frequency", "calls fail")],
)
def test_curves_and_advice_name_the_cause(
    capsys: pytest.CaptureFixture[str], reply: str, curve: str, advice: str
) -> None:
    edit_source('return "right"', f"return {reply} #")
    folder = sentinel_market.tune("base", ROWS, validation=0, **AGENT | {"steps": 5}).folder
    rows = csv.DictReader(next(folder.glob("*.csv")).read_text().splitlines())
    assert [row[f"train/{curve}"] for row in rows] == ["1"] * 5
    assert "train/rewards/Guess_get_reward/mean" in (rows.fieldnames or ())
    output = " ".join("".join(capsys.readouterr()).split())
    # One warning comes in step 3, and another with the equal rewards. The end of the run repeats both.
    assert output.count(advice) == 4
    assert (folder / "README.md").read_text().count(advice) == 2


def test_a_server_that_goes_down_is_reported_as_seen_and_the_warnings_last(
    capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    # The server answers only the first evaluation.
    edit_source("        self.won = number", "        connect()\n        self.won = number")
    with Path("env.py").open("a") as file:
        file.write("UP = [1]\ndef connect():\n    if not UP: raise ConnectionRefusedError('?key=abc')\n    UP.pop()")
    failing_steps = {3}

    def interrupt(completions: list[Any], trainer_state: Any, **_: Any) -> list[float]:
        assert trainer_state.global_step not in failing_steps
        return [0] * len(completions)

    options = AGENT | {"steps": 4, "max_tokens": 150, "rewards": interrupt, "validation": ROWS[3:4], "out": "model"}
    with pytest.raises(RewardError):
        sentinel_market.tune("base", ROWS[:3], **options)
    failing_steps.clear()
    record = sentinel_market.tune("base", ROWS[:3], **options).record

    assert "--learning-rate" not in "".join(capsys.readouterr())
    assert caplog.text.count("guess has raised ConnectionRefusedError") == 1
    failures, validation = record.warnings
    assert "steps 1 to 3" in failures
    assert "from 1 at step 0 to 0 at step 4" in validation
    card = Path("model", "README.md").read_text()
    assert failures in card
    assert "key=" not in card
    continued = sentinel_market.resume("model", steps=1, rewards=interrupt, environment_factory="env.py:Guess")
    assert failures in continued.record.warnings


def test_a_game_with_a_hidden_secret_gets_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    edit_source("self.task = random.random()", "self.task = {random.random()}")
    sentinel_market.tune("base", [ROWS[0]] * 8, validation=0, **AGENT | {"batch_size": 16})
    assert not caplog.messages


def test_the_card_has_the_warnings_about_the_data_but_no_path_or_markup() -> None:
    write_rows(Path("private.jsonl"), [{"text": "Short."}])
    write_rows(Path("large.jsonl"), [{"text": f"Text number {number}."} for number in range(40)])
    data = ["private.jsonl", "large.jsonl"]
    result = sentinel_market.tune("base", data, data_weights=[1, 1], validation=0, tokens=128, seq_len=32)
    card = (result.folder / "README.md").read_text()
    assert "smaller than its share" in card
    assert "private" not in card

    hostile = [f"\n# {number} <img src=x> ![](x)" + "a" * 10**4 for number in range(500)]
    card = model_card(result.record.model_copy(update={"warnings": hostile}))
    assert len(card) < 60_000
    assert not any(markup in card for markup in ("\n# 0", " <img", "!["))


def test_code_behaves_as_in_a_script_in_a_run_an_evaluation_and_a_quote() -> None:
    Path("env.py").write_text(SCRIPT_LIKE)
    planned = plan(ROWS, validation=0)
    assert planned.spec.training.sampling
    measure_reply_seconds(planned, planned.spec.training.sampling)
    result = sentinel_market.tune("base", ROWS, validation=0, **AGENT)
    assert result.record.last_reward == 1
    metrics = sentinel_market.evaluate(result.folder, ROWS, environment_factory="env.py:Guess").metrics
    assert metrics["episodes/done_ratio"] == 1


def test_a_simulated_user_needs_no_template_with_tools() -> None:
    class Customer:
        def reset(self, **columns: object) -> None:
            self.heard: list[str] = []

        def respond(self, text: str) -> str | None:
            self.heard.append(text)
            return "Sure?" if len(self.heard) == 1 else None

        def get_reward(self) -> float:
            return self.heard.index("Done.")

    byte_tokenizer().save_pretrained("base")
    result = sentinel_market.tune("base", ROWS, validation=ROWS[:1], environment_factory=Customer, **GRPO)
    assert result.record.last_reward == 1
    assert result.answers[0].chats[1][1] == {"role": "user", "content": "Sure?"}
    assert result.answers[0].after.endswith("\n-> Sure?\nDone.")


def test_the_environments_are_closed_if_the_model_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    edit_source(
        "    def get_reward", "    def close(self):\n        open(f'closed{self.won}', 'w').close()\n    def get_reward"
    )
    monkeypatch.setattr(StageModel, "sample", lambda *_, **__: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        sentinel_market.tune("base", ROWS, validation=0, **AGENT)
    assert Path("closedFalse").exists()


def test_the_share_of_failed_calls_covers_all_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.evaluation.generation._MAX_OPEN_EPISODES", 1)
    source = SOURCE.replace("self.won = False", "self.won = self.done = secret == 0")  # This episode makes no call.
    Path("env.py").write_text(source.replace("self.won = number == self.secret", "raise ValueError"))
    metrics = sentinel_market.evaluate("base", ROWS[:2], environment_factory="env.py:Guess", max_tokens=100).metrics
    assert metrics["tools/call_frequency"] == 0.5
    assert metrics["tools/failure_frequency"] == 1
