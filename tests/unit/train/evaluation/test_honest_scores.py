"""A score compares whole answers, and `evaluate` says if it covers training rows."""

from pathlib import Path

import pytest
import torch

from sentinel_market import evaluate, tune
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.models.base_model import resolve_model
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.evaluation.generation import TextGenerator
from sentinel_market.train.output.record import RunSources
from testbed.models import write_model
from testbed.preparing import prepare_with
from tests.unit.train.data.support import jsonl, write

pytestmark = pytest.mark.slow

TURNS = (
    "{% for message in messages %}<|{{ message.role }}|>{{ message.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}<|assistant|>{% endif %}"
)


@pytest.fixture(autouse=True)
def own_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    write_model(Path("base"), changes={"num_hidden_layers": 1})
    byte_tokenizer().save_pretrained("base")


def make_rows(numbers: range, **columns: str) -> list[dict[str, str]]:
    return [{"prompt": f"Crate {number}?", "completion": "Left.", **columns} for number in numbers]


@pytest.mark.parametrize("instruction", ["", "Answer with <red> or <blue>."])
def test_a_label_that_is_a_special_token_stays_in_the_text(instruction: str) -> None:
    tokenizer = byte_tokenizer()
    tokenizer.add_tokens(["<red>", "<blue>", "<pad>"], special_tokens=True)
    tokenizer.pad_token = "<pad>"
    tokenizer.chat_template = instruction + TURNS
    validation = [{"prompt": "Sky?", "completion": "<blue>"}]
    prepared = prepare_with(make_rows(range(4)), tokenizer, validation=validation, max_seq_len=64)
    assert [sample.answer for sample in prepared.samples] == ["<blue>"]

    model, _ = resolve_model(ModelSection(name="base"))
    generator = TextGenerator(model, tokenizer, torch.empty(0), source=RunSources(chat=True))
    tokens = tokenizer.encode(f"<|assistant|>Lane: <red><pad><|user|>{tokenizer.eos_token}")
    completion = generator._read_completion(generator.prompt("Rose?"), tokens)
    assert completion.answer == completion.text == "Lane: <red>"


def test_evaluate_counts_the_rows_that_a_column_marks_for_training() -> None:
    rows = make_rows(range(3), split="train") + make_rows(range(3, 5), split="test")
    assert "In 3 rows, the column split says train" in str(evaluate("base", rows))


def test_evaluate_counts_the_rows_of_the_training_set() -> None:
    write("data/train.jsonl", jsonl(make_rows(range(6))))
    write("data/test.jsonl", jsonl(make_rows(range(4, 9))))
    tune("base", "data", out="result", steps=1, validation=0)
    assert "In 2 rows, the text is also in the model's training set" in str(evaluate("result", "data"))
    assert "training set" not in str(evaluate("result", make_rows(range(6, 9))))
