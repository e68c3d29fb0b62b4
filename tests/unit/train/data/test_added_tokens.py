"""The added tokens that the answers use are trained, or the plan warns."""

from pathlib import Path
from typing import Any

import pytest
from transformers import AutoModelForCausalLM

from sentinel_market import generate, tune
from sentinel_market.engine.config.spec import MAX_TRAINABLE_TOKENS
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from testbed.models import write_model

pytestmark = pytest.mark.slow

LABELS = [f"<topic{number}>" for number in range(90)]
FIRST_LABEL = len(byte_tokenizer())


@pytest.fixture(autouse=True)
def own_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def write_grown(family: str = "llama-3.2", *, special: bool = False, mean_resizing: bool = True) -> str:
    """Write a model to which `LABELS` were added in the usual way."""
    tokenizer = byte_tokenizer()
    tokenizer.add_tokens(LABELS, special_tokens=special)
    model = AutoModelForCausalLM.from_pretrained(write_model(Path("base"), family))
    model.resize_token_embeddings(len(tokenizer), mean_resizing=mean_resizing)
    model.save_pretrained("grown")
    tokenizer.save_pretrained("grown")
    return "grown"


def make_rows(labels: list[str]) -> list[dict[str, str]]:
    return [{"prompt": chr(ord("!") + number), "completion": label} for number, label in enumerate(labels)]


def plan(model: str, labels: list[str], **options: Any) -> tuple[list[str], str]:
    """Return the labels that a run would train, and its warnings about frozen tokens."""
    planned = tune(model, make_rows(labels), dry_run=True, validation=0, **options)
    trained = [LABELS[token - FIRST_LABEL] for token in planned.spec.model.trainable_tokens]
    return trained, " ".join(warning for warning in planned.warnings if "frozen" in warning)


@pytest.mark.parametrize(
    ("family", "special", "mean_resizing"), [("llama-3.2", False, False), ("qwen3", True, True), ("gpt-2", True, False)]
)
def test_the_labels_of_the_answers_are_trained(family: str, special: bool, mean_resizing: bool) -> None:
    model = write_grown(family, special=special, mean_resizing=mean_resizing)
    assert plan(model, LABELS[40:44]) == (LABELS[40:44], "")


def test_a_token_of_the_template_is_trained_only_if_its_row_has_a_twin() -> None:
    Path("chat.jinja").write_text(f"{{# {LABELS[50]} #}}{byte_tokenizer().chat_template}")
    assert plan(write_grown(), [LABELS[50]], chat_template="chat.jinja") == ([LABELS[50]], "")
    assert plan(write_grown(mean_resizing=False), [LABELS[50]], chat_template="chat.jinja") == ([], "")


def test_a_label_that_only_a_shard_has_is_trained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.data.reading.BLOCK_TOKENS", 8 * 64)
    monkeypatch.setattr("sentinel_market.engine.config.spec.SHARD_TOKENS", 32)
    assert plan(write_grown(), LABELS[20:80], seq_len=8) == (LABELS[20:80], "")


def test_the_plan_warns_of_the_labels_that_stay_frozen() -> None:
    model = write_grown()
    trained, warning = plan(model, [*LABELS[:70], LABELS[69]])
    assert len(trained) == MAX_TRAINABLE_TOKENS
    assert LABELS[69] in trained
    assert "6 added tokens" in warning
    assert "--method full" in warning
    assert plan(model, LABELS[:70], method="full") == ([], "")

    trained, warning = plan(model, LABELS[40:42], trainable_tokens=[LABELS[40]])
    assert trained == [LABELS[40]]
    assert f"1 added token, such as '{LABELS[41]}'" in warning
    for method in ("lora", "full"):
        trained, warning = plan(model, LABELS[40:42], method=method, stages=2)
        assert not trained
        assert "--stages 1" in warning


def test_the_labels_are_learned_and_an_adapter_cannot_learn_further_ones() -> None:
    model = write_grown()
    rows = make_rows(LABELS[40:44])
    tune(model, rows, out="result", steps=150, learning_rate=5e-3, validation=0)
    assert [generate("result", row["prompt"], max_tokens=1).answer for row in rows] == LABELS[40:44]
    assert "merge it first" in plan(model, LABELS[40:45], adapter="result")[1]
