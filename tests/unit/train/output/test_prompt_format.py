"""Training, the metrics, `generate`, plain `transformers` and later runs all see the same prompt."""

import json
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from sentinel_market.engine.corpus.sequences import token_ids
from sentinel_market.engine.steps.inputs import read_corpus
from sentinel_market.train import tune
from sentinel_market.train.evaluation.generation import TextGenerator
from sentinel_market.train.options import TrainOptions
from sentinel_market.train.planning.local import LocalPlan
from sentinel_market.train.terminal import Terminal
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.settings import load_settings
from testbed.models import CONFIGS, write_peft_adapter
from testbed.thinking import MODES, QUESTION, SYSTEM, make_rows, make_tokenizer, read_template

pytestmark = pytest.mark.slow

OFF, ON = {"enable_thinking": False}, {"enable_thinking": True}
QUICK_MODES = ("qwen3 off", "qwen3.5 on", "qwen3.5 off by default", "gpt-oss high")


@pytest.fixture(autouse=True)
def in_a_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))


def write_base(template: str = "qwen3") -> Any:
    sizes = {"num_hidden_layers": 1, "vocab_size": 1024, "max_position_embeddings": 512}
    AutoModelForCausalLM.from_config(AutoConfig.for_model(**CONFIGS["qwen3"] | sizes)).save_pretrained("base")
    tokenizer = make_tokenizer(template)
    tokenizer.save_pretrained("base")
    return tokenizer


def plan(rows: list[dict[str, Any]], **options: Any) -> LocalPlan:
    values = {"steps": 1, "max_tokens": 3, "validation": 0} | options
    return tune.plan_run("base", rows, TrainOptions.from_values(values), load_settings())


def train(planned: LocalPlan, folder: str = "result") -> Path:
    tune.train(planned, Path(folder), load_settings(), terminal=Terminal())
    return Path(folder)


def plain_prompt(folder: Path | str, *messages: dict[str, str], **arguments: Any) -> list[int]:
    tokenizer = AutoTokenizer.from_pretrained(folder)
    chat = list(messages or [QUESTION])
    return list(tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False, **arguments))


def base_prompt(system: str = SYSTEM, **arguments: Any) -> list[int]:
    chat = {"role": "system", "content": system}, QUESTION
    return plain_prompt("base", *chat, **arguments)


def is_trained_after(planned: LocalPlan, prompt: list[int]) -> bool:
    return token_ids(read_corpus(planned.spec, planned.data).train.tokens[0])[: len(prompt)].tolist() == prompt


@pytest.mark.parametrize(
    "mode", [pytest.param(mode, marks=[] if mode in QUICK_MODES else [pytest.mark.soak]) for mode in MODES]
)
def test_every_program_sees_the_prompt_of_training(mode: str) -> None:
    template, arguments, reasoning = MODES[mode]
    tokenizer = write_base(template)
    row, validation = make_rows(arguments, reasoning, numbers=range(2))
    sft = plan([row], validation=[validation], metrics=["exact"])
    folder = train(sft)

    prompt, generator = plain_prompt(folder), TextGenerator.from_result(folder)
    dated = read_template(template).replace('strftime_now("%Y-%m-%d")', '"01 Jan 2025"')
    chat = [{"role": "system", "content": SYSTEM}, QUESTION]
    assert prompt == tokenizer.apply_chat_template(
        chat, chat_template=dated, add_generation_prompt=True, return_dict=False, **arguments
    )
    assert prompt == generator.prompt(row["prompt"])
    assert is_trained_after(sft, prompt)
    assert sft.source.saved_template == generator.tokenizer.chat_template
    assert [sample.prompt_tokens for sample in sft.samples] == [generator.prompt(validation["prompt"])]
    assert reasoning in tokenizer.decode(token_ids(read_corpus(sft.spec, sft.data).train.tokens[0])[len(prompt) :])
    assert prompt == plain_prompt(folder, enable_thinking=True)  # llama.cpp passes this unasked.


def test_the_option_sets_an_argument_for_rows_that_have_none() -> None:
    write_base()
    row = {"system": SYSTEM, "prompt": QUESTION["content"], "completion": "red"}
    planned = plan([row], chat_template="enable_thinking=False")
    assert is_trained_after(planned, base_prompt(**OFF))
    assert plain_prompt(train(planned), **ON) == base_prompt(**OFF) != base_prompt(**ON)

    del row["system"]  # The adapter's template has it.
    assert is_trained_after(plan([row], adapter="result", chat_template="enable_thinking=true"), base_prompt(**ON))
    with pytest.raises(ConfigError, match="no argument think"):
        plan([row], chat_template="thinks=false")
    with pytest.raises(ConfigError, match="true or false"):  # The template would take it for true.
        plan([row], chat_template="enable_thinking=off")


def test_a_caller_chooses_among_the_formats_of_mixed_rows() -> None:
    write_base()
    folder = train(plan([*make_rows(OFF), *make_rows(ON, "Hm.", numbers=range(1))]))
    assert plain_prompt(folder) == base_prompt(**OFF)
    assert plain_prompt(folder, **ON) == base_prompt(**ON)
    assert plain_prompt(folder, {"role": "system", "content": "Other"}, QUESTION) == base_prompt("Other", **OFF)


def test_a_later_run_keeps_the_format_unless_its_rows_have_their_own() -> None:
    write_base()
    first = train(plan(make_rows(OFF)), "first")
    continued = tune.plan_continuation(tune.read_checkpoint(first, load_settings(), best=False), {"steps": 1})
    assert plain_prompt(train(continued)) == base_prompt(**OFF)

    bare = {"prompt": QUESTION["content"], "completion": "red"}
    inherited = plan([bare], adapter="first")
    assert is_trained_after(inherited, base_prompt(**OFF))
    assert inherited.source.saved_template == (first / "chat_template.jinja").read_text()
    changed = plan([bare | {"system": "New", "reasoning": "Hm.", "chat_template_kwargs": ON}], adapter="first")
    assert is_trained_after(changed, base_prompt("New", **ON))
    assert plain_prompt(train(changed, "changed")) == base_prompt("New", **ON)


def test_a_foreign_adapter_brings_its_template() -> None:
    tokenizer = write_base()
    write_peft_adapter(Path("adapter"), Path("base"))
    rows, template = make_rows({}, numbers=range(1)), "{{ 'Own ' }}" + read_template("qwen3")
    prompt = tokenizer.encode("Own ") + base_prompt()
    Path("adapter/tokenizer_config.json").write_text(json.dumps({"chat_template": template}))
    assert is_trained_after(plan(rows, adapter="adapter"), prompt)
    Path("adapter/tokenizer_config.json").write_text("{}")
    Path("adapter/chat_template.jinja").write_text(template)
    assert is_trained_after(plan(rows, adapter="adapter"), prompt)
    Path("adapter/chat_template.jinja").write_text("A linked file")
    with pytest.raises(ConfigError, match=r"chat template.*--chat-template"):
        plan(rows, adapter="adapter")
    assert not is_trained_after(plan(rows, adapter="adapter", chat_template="none"), prompt)


def test_a_result_warns_of_the_path_in_its_adapter_config(capsys: pytest.CaptureFixture[str]) -> None:
    write_base()
    planned = plan(make_rows({}))
    tune.evaluate(planned, train(planned), Terminal())
    assert "adapter_config.json" in capsys.readouterr().out
