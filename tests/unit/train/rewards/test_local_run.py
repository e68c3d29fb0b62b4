"""A reward function in a local run: its inputs, its failures, and the ways to resume."""

from __future__ import annotations

import errno
import json
import shlex
import sys
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

import sentinel_market
from sentinel_market.engine.corpus.vocabulary import make_vocabulary
from sentinel_market.engine.steps.inputs import read_corpus
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.output.record import TaskMetric, read_record
from sentinel_market.train.output.store import RunStore
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.settings import load_settings
from testbed.models import CONFIGS
from tests.support.command_line import CommandLine
from tests.unit.submitter.support import write_rows

pytestmark = pytest.mark.slow

TUNE = shlex.split(
    "tune base rows.jsonl --objective grpo --group-size 2 --batch-size 2 --max-tokens 3 --steps 2 --eval-steps 1 --yes"
)
FUNCTION = """
import numpy
calls = []
def f(completion_ids, **kwargs):
    calls.append(1)
    if len(calls) >= {call}:
        raise {error}
    return [numpy.sum(ids) for ids in completion_ids]
"""


@pytest.fixture(autouse=True)
def sentinel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CommandLine:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    sizes = {"num_hidden_layers": 1, "vocab_size": len(byte_tokenizer()), "tie_word_embeddings": False}
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**CONFIGS["qwen3"] | sizes))
    model.lm_head.weight.data.zero_()  # Greedy decoding repeats the first token.
    model.save_pretrained("base")
    byte_tokenizer().save_pretrained("base")
    write_rows(Path("rows.jsonl"), [{"prompt": str(number)} for number in range(10)])
    return CommandLine(tmp_path / "home")


def write_function(call: int, error: str = "ValueError") -> None:
    Path("r.py").write_text(FUNCTION.format(call=call, error=error))


def test_the_same_command_resumes_after_ctrl_c_in_a_function(sentinel: CommandLine) -> None:
    write_function(4, "KeyboardInterrupt")
    command = (*TUNE, "--reward", "r.py:f", "--out", "first")
    assert "same command" in sentinel(*command, code=130).output
    write_function(99)
    assert "--reward" in sentinel("job", "continue", "first", "--local", "--dry-run", code=2).output
    assert "resumes after step" in sentinel(*command).output


def test_a_run_resumes_with_the_last_evaluation_if_that_has_failed(sentinel: CommandLine) -> None:
    write_function(5)
    assert "same command" in sentinel(*TUNE, "--reward", "r.py:f", "--out", "first", code=2).output
    write_function(4)  # The evaluation, and the answers before and after.
    sentinel(*TUNE, "--reward", "r.py:f", "--out", "first")
    assert [point.steps for point in read_record(Path("first")).validation] == [0, 1, 2]


def test_a_resumed_run_keeps_its_wave_size(sentinel: CommandLine) -> None:
    write_function(4)
    sentinel(*TUNE, "--reward", "r.py:f", "--wave-size", "1", "--out", "first", code=2)
    assert "waves of up to 1." in sentinel(*TUNE, "--reward", "r.py:f", "--out", "first", "--dry-run").output


def test_the_answers_are_saved_if_a_metric_fails(sentinel: CommandLine) -> None:
    write_function(2)
    sentinel(*TUNE, "--reward", "length", "--metric", "r.py:f", "--out", "result", code=2)
    assert "after" in json.loads(Path("result/samples.jsonl").read_text())


def test_a_metric_without_examples_has_no_score() -> None:
    assert "%" not in str(TaskMetric(name="f", examples=0, before=0, after=0))


@pytest.mark.parametrize("stops", [False, True])
def test_validation_and_the_metric_get_the_same_text(stops: bool) -> None:
    path = Path("base/tokenizer.json")
    content = json.loads(path.read_text())
    vocabulary = content["model"]["vocab"]
    first = min(vocabulary, key=vocabulary.get)
    vocabulary[first], vocabulary["\u010a"] = vocabulary["\u010a"], 0  # A line break.
    path.write_text(json.dumps(content))
    Path("base/generation_config.json").write_text(json.dumps({"eos_token_id": [0] if stops else []}))
    greedy = []

    def record(completions: list[str], **_: object) -> list[int]:
        greedy.extend(completions if len(completions) == 1 else [])
        return [0] * len(completions)

    sizes = {"group_size": 2, "batch_size": 2, "max_tokens": 3, "steps": 1}
    sentinel_market.tune("base", "rows.jsonl", objective="grpo", rewards=[record], **sizes)
    assert greedy == ["" if stops else "\n\n\n"] * 4


@pytest.mark.parametrize("adds_space", [False, True])
def test_the_first_space_is_decoded_as_sentencepiece_does(adds_space: bool) -> None:
    names = ["</s>", "\u2581", "\u2581a", "a", *(f"<0x{byte:02X}>" for byte in range(256))]
    backend = Tokenizer(models.BPE({name: index for index, name in enumerate(names)}, [], byte_fallback=True))
    backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first" if adds_space else "never")
    steps = [decoders.Replace("\u2581", " "), decoders.ByteFallback(), decoders.Fuse()]
    backend.decoder = decoders.Sequence([*steps, decoders.Strip(" ", int(adds_space), 0)])
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="</s>")
    vocabulary = make_vocabulary(tokenizer, len(names))
    for ids in ([2, 2], [3, 2], [1, 2], [0, 2]):
        assert vocabulary.decode(ids) == tokenizer.decode(ids, skip_special_tokens=True)


def test_a_template_cannot_steer_the_terminal(sentinel: CommandLine) -> None:
    sentinel(*TUNE, "--reward", "length", "--validation", "0", "--out", "result")
    Path("result/chat_template.jinja").write_text("{{ raise_exception('\x07') }}")
    assert "\x07" not in sentinel("generate", "result", "a", code=2).output


def test_rollouts_survive_a_resume_and_not_a_new_start(sentinel: CommandLine) -> None:
    write_function(4)
    sentinel(*TUNE, "--reward", "r.py:f", "--out", "first", code=2)
    write_function(99)
    sentinel(*TUNE, "--reward", "r.py:f", "--out", "first")
    assert {path.name for path in Path("first/rollouts").iterdir()} == {"step-1.jsonl", "step-2.jsonl"}
    write_function(4, "KeyError")
    sentinel(*TUNE, "--reward", "r.py:f", "--out", "again", code=2)
    assert {path.name for path in Path("again/rollouts").iterdir()} == {"step-1.jsonl"}


def test_beta_is_a_keyword_and_its_reference_is_the_starting_adapter() -> None:
    sizes = {"group_size": 2, "batch_size": 2, "max_tokens": 3, "steps": 1, "validation": 0}
    tune = partial(sentinel_market.tune, "base", "rows.jsonl", objective="grpo", rewards=["length"], **sizes)
    tune(out="first")
    tune(out="second", adapter="first", beta=0.04)
    spec = sentinel_market.resume("second", steps=1, beta=0.1).record.spec
    assert spec.training.beta == 0.1
    assert read_corpus(spec, RunStore(load_settings().data_dir).read(spec.data.digest)).reference_adapter is not None
    with pytest.raises(ConfigError, match="beta"):
        sentinel_market.resume("second", steps=1, beta=0)


def test_a_run_resumes_with_its_reward_file_at_another_path(sentinel: CommandLine) -> None:
    write_function(4)
    sentinel(*TUNE, "--reward", "r.py:f", "--out", "first", code=2)
    write_function(99)
    reward = f"{Path.cwd()}/r.py:f"
    assert "unfinished run" in sentinel(*TUNE, "--reward", f"{reward} weight=2", "--out", "first", code=2).output
    assert "resumes after step" in sentinel(*TUNE, "--reward", reward, "--out", "first", "--dry-run").output


def test_a_full_disk_promises_no_checkpoint_that_was_not_saved(sentinel: CommandLine) -> None:
    with mock.patch("sentinel_market.train.loop.LocalRun._save", side_effect=OSError(errno.ENOSPC, "full")):
        output = sentinel(*TUNE, "--reward", "length", "--out", "first", code=2).output
    assert "same command resumes" not in output
    assert "No step could be saved" in output
