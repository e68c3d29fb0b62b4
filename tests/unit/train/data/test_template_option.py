"""`--chat-template`, and text that must reach the model as it was written."""

import copy
from typing import Any

import pytest

from sentinel_market.train.data.prepare import PreparedData
from sentinel_market.train.data.tokenization.encoder import prompt_tokens
from sentinel_market.train.data.tokenization.template_option import read_template_option
from sentinel_market.utils.errors import ConfigError
from testbed.preparing import prepare_with
from tests.unit.train.data.support import assistant, marked_texts, report_text, system, user, write
from tests.unit.train.data.templates import get_tokenizer

TURNS = (
    "{% for m in messages if m.role != 'system' %}{{ m.role }}:{{ m.content }}<|im_end|>{% endfor %}"
    "{% if add_generation_prompt %}assistant:{% endif %}"
)
REFUSES_SYSTEM = "{% if messages[0].role == 'system' %}{{ raise_exception('No system role') }}{% endif %}" + TURNS
CHAT = {"messages": [user("Say 2"), assistant("2")]}
SYSTEM_CHAT = {"messages": [system("Be brief."), *CHAT["messages"]]}


def tokenizer_with(option: str, family: str = "smollm2", **attributes: Any) -> Any:
    tokenizer = copy.deepcopy(get_tokenizer(family))
    for name, value in attributes.items():
        setattr(tokenizer, name, value)
    tokenizer.chat_template = read_template_option(option, tokenizer) or tokenizer.chat_template
    return tokenizer


def run(rows: Any, tokenizer: Any, **settings: Any) -> PreparedData:
    return prepare_with(rows, tokenizer, **{"max_seq_len": 512, "validation": 0} | settings)


def taught(rows: Any, tokenizer: Any, **settings: Any) -> list[str]:
    return marked_texts(run(rows, tokenizer, **settings).corpus.train, tokenizer)


@pytest.mark.parametrize(("family", "start", "end"), [("smollm2", "", "<|im_end|>"), ("mistral", "<s>", "</s>")])
def test_none_adds_only_the_start_and_the_end_token(family: str, start: str, end: str) -> None:
    rows = [{"prompt": "def f():\n", "completion": "    return 2\n"}]
    assert taught(rows, tokenizer_with("none", family)) == [f"{start}def f():\n«    return 2\n{end}»"]


def test_a_raw_answer_is_learned_after_the_tokens_that_its_prompt_has_at_inference() -> None:
    tokenizer = tokenizer_with("none")
    assert len(tokenizer.encode(" time")) == 1
    rows = [{"prompt": "What is the ti", "completion": "me \n"}]
    (sample,) = run([CHAT], tokenizer, validation=rows).samples
    assert sample.prompt_tokens == prompt_tokens(tokenizer, "What is the ti", chat=True)
    assert sample.answer == "me \n"


def test_a_model_without_a_template_is_told_of_none() -> None:
    assert "--chat-template none" in report_text(run([CHAT], tokenizer_with("", chat_template=None)))
    with pytest.raises(ConfigError, match="fold-system"):
        tokenizer_with("fold-system", chat_template=None)


@pytest.mark.parametrize("template", [REFUSES_SYSTEM, TURNS], ids=["refused", "dropped"])
def test_a_system_message_that_the_template_cannot_take_is_folded_on_request(template: str) -> None:
    with pytest.raises(ConfigError, match="--chat-template fold-system"):
        run([CHAT, SYSTEM_CHAT], tokenizer_with("", chat_template=template))
    tokenizer = tokenizer_with("fold-system", chat_template=template)
    folded = "user:Be brief.\n\nSay 2<|im_end|>assistant:"
    assert taught([CHAT, SYSTEM_CHAT], tokenizer) == [
        f"{folded}«2<|im_end|>»",
        "user:Say 2<|im_end|>assistant:«2<|im_end|>»",
    ]
    prompt = SYSTEM_CHAT["messages"][:2]
    assert tokenizer.apply_chat_template(prompt, add_generation_prompt=True, tokenize=False) == folded


def test_a_file_replaces_the_template() -> None:
    path = write("t.jinja", TURNS)
    assert taught([CHAT], tokenizer_with(path)) == ["user:Say 2<|im_end|>assistant:«2<|im_end|>»"]
    assert "<|im_end|>" not in report_text(run([CHAT], tokenizer_with(path)))
    assert "<|im_end|>" in report_text(run([CHAT], tokenizer_with(path, "mistral")))


@pytest.mark.parametrize(
    "content",
    [None, "", "Hello", "{% for %}", b"\xff\x00\xff", '{"chat_template": "{{ messages }}"}'],
    ids=["missing", "empty", "text", "broken", "binary", "json"],
)
def test_a_file_that_is_no_template_is_named(content: str | bytes | None) -> None:
    if content is not None:
        write("t.jinja", content)
    with pytest.raises(ConfigError, match=r"t\.jinja"):
        tokenizer_with("t.jinja")


def parts(*texts: str) -> list[dict[str, str]]:
    return [{"type": "text", "text": text} for text in texts]


@pytest.mark.parametrize(
    ("row", "text"),
    [
        ({"messages": [user(parts("What is ", "2?")), assistant(parts("It is ", "2."))]}, "What is 2?«It is 2."),
        ({"messages": [user(parts("a", "\n\n", "b")), assistant(parts("c", " ", "d"))]}, "a\n\nb«c d"),
        ({"prompt": parts("a", "b"), "completion": parts("c", "d"), "system": parts("x", "y")}, "xyab«cd"),
        ({"prompt": "Is it?", "completion": True}, "Is it?«true"),
    ],
)
def test_text_is_not_changed(row: dict[str, Any], text: str) -> None:
    assert taught([row], tokenizer_with("none")) == [f"{text}<|im_end|>»"]


@pytest.mark.parametrize(
    ("row", "mapping"),
    [
        ({"text": "Where is it?", "category": "arrival", "agent": "Ann"}, "prompt=text,completion=category"),
        (
            {"text": "Where is it?", "label": 3, "label_text": "arrival"},
            "prompt=text,completion=label_text,ignore=label",
        ),
        ({"sentence": "Where is it?", "Intent": "arrival"}, "prompt=sentence,completion=Intent"),
    ],
)
def test_a_table_of_texts_with_answers_needs_a_map(row: dict[str, Any], mapping: str) -> None:
    tokenizer = tokenizer_with("none")
    with pytest.raises(ConfigError, match="--map prompt=COLUMN,completion=COLUMN"):
        run([row], tokenizer)
    assert taught([row], tokenizer, mapping=mapping) == ["Where is it?«arrival<|im_end|>»"]


@pytest.mark.parametrize("others", [{"id": 1, "url": "a.example"}, {"page_title": "b"}, {"category": "Sports"}])
def test_a_text_with_metadata_or_with_its_answer_inside_needs_no_map(others: dict[str, Any]) -> None:
    assert taught([{"text": "Goal! Class: Sports", **others}], tokenizer_with(""))


@pytest.mark.parametrize(
    ("lines", "texts"),
    [
        ('"Hi" she said\tx\n"Bye"\ty\n', ['"Bye"«y', '"Hi" she said«x']),
        ('a\t"b\nc\t"d" e\n', ['a«"b', 'c«"d" e']),
        ('"""Hi"" she said"\tx\n', ['"Hi" she said«x']),
        ('"a\nb"\tx\n', ["a\nb«x"]),
    ],
    ids=["literal", "literal in two lines", "quoted", "quoted line break"],
)
def test_a_tsv_file_keeps_its_quotation_marks_unless_it_quotes_as_csv(lines: str, texts: list[str]) -> None:
    path = write("a.tsv", f"prompt\tcompletion\n{lines}")
    assert taught(path, tokenizer_with("none")) == [f"{text}<|im_end|>»" for text in texts]
