"""`--prompt` and `--completion`, and the data that is refused until the user says what it means."""

import re
from typing import Any

import pytest

from tests.unit.train.data.support import assistant, get_refusal, prepare_rows, report_text, user
from tests.unit.train.data.test_conventions import taught, teach

ROW = {
    "story": "s",
    "question": "q",
    "choices": ["x", "y"],
    "meta": {"gold": ["a", "b"], "level": 0},
    "meta.flat": "f",
    "stored": '{"key": "k"}',
    "chat": [user("r"), assistant("c")],
    "none": None,
    "label": 3,
    "output": "a",
}


def teach_all(*rows: Any, **settings: Any) -> list[str]:
    return teach(*rows, validation=0, **settings)


@pytest.mark.parametrize(
    ("template", "text"),
    [
        (r"{story}\n{question}", "s\nq"),
        ("{story}\n{question}", "s\nq"),
        (r"{question} \boxed{{}} \times \\neq {{{story}}}", r"q \boxed{} \times \neq {s}"),
        ("{meta.gold.1} {meta.gold[0]} {chat[-1].content} {meta.level}", "b a c 0"),
        ("{meta.flat} {stored.key}", "f k"),
        ("{question} {choices}", "q x\ny"),
        ("{choices:1}", "1. x\n2. y"),
        ("{choices:json}", '["x", "y"]'),
        ("{question} {meta}", 'q {"gold": ["a", "b"], "level": 0}'),
        ("{question}{none}", "q"),
    ],
)
def test_a_prompt_is_built_from_any_columns(template: str, text: str) -> None:
    assert teach_all(ROW, prompt=template, mapping="ignore=label") == [f"U:{text}$ A:«a$»"]


def test_one_placeholder_keeps_its_structure() -> None:
    assert teach_all(ROW, prompt="{chat.0}", completion="{label}") == ["U:r$ A:«3$»"]


def test_the_columns_of_a_template_have_no_other_meaning() -> None:
    row = {"instruction": "q", "input": "WRONG", "system": "s", "reasoning": "r", "label": False}
    prepared = prepare_rows([row], validation=0, prompt="{instruction}", completion="{reasoning}, so {label}")
    assert taught(prepared) == ["S:s$ U:q$ A:«r, so false$»"]
    assert prepared.report.unused_columns == {"input"}


def test_the_other_field_comes_from_the_map_or_from_its_usual_name() -> None:
    row = {"question": "q", "answer": "a", "solution": "b"}
    assert teach_all(row, completion="{solution} {answer}") == ["U:q$ A:«b a$»"]
    assert teach_all(row, prompt="{question}?", mapping="completion=solution") == ["U:q?$ A:«b$»"]
    assert "completion=COLUMN" in get_refusal([row], prompt="{question}?")


@pytest.mark.parametrize(
    ("template", "named"),
    [
        ("{questoin}", ["questoin", "story, question"]),
        ("{meta.glod}", ["meta.glod", "gold, level"]),
        ("{choices.2}", ["choices.2", "2 items"]),
        ("{question.__class__}", ["question.__class__"]),
        ("{question!r}", ["question!r"]),
        ("question", ["{COLUMN}"]),
        (r"{question} \boxed{}", ["{{"]),
        ("{question", ["{{"]),
    ],
)
def test_a_wrong_template_is_refused_with_the_names_that_exist(template: str, named: list[str]) -> None:
    refusal = get_refusal([ROW], prompt=template)
    assert all(name in refusal for name in ["--prompt", *named])


def test_rows_that_lack_a_value_are_counted() -> None:
    rows = [{"b": "x"}, {"a": "", "b": ""}, {"a": None, "b": "y"}, {"a": "z", "b": "z"}]
    prepared = prepare_rows([row | {"output": "a"} for row in rows], validation=0, prompt="Q:{a}{b}")
    assert taught(prepared) == ["U:Q:y$ A:«a$»", "U:Q:zz$ A:«a$»"]
    assert sorted(prepared.report.dropped.values()) == [["row 1 of a.jsonl"], ["row 2 of a.jsonl"]]
    assert "{a} is empty" in report_text(prepared)


@pytest.mark.parametrize("mapping", ["", "prompt=question,completion=answer"])
@pytest.mark.parametrize(
    ("others", "columns"),
    [
        ({"A": "x", "B": "y"}, "A, B"),
        ({"option_a": "x", "option_b": 2}, "option_a, option_b"),
        ({"choices": ["x", "y"]}, "choices"),
        ({"passage": "p", "id": 1}, "passage"),
        ({"input": "i"}, "input"),
    ],
)
def test_the_refusal_names_all_that_the_answer_depends_on(others: dict[str, Any], columns: str, mapping: str) -> None:
    assert f"has text in {columns} that" in get_refusal([{"question": "q", **others, "answer": "B"}], mapping=mapping)


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (["card", "delay"], '["card", "delay"]'),
        ([], "[]"),
        ([{"type": "name", "text": "Ann"}], '[{"type": "name", "text": "Ann"}]'),
    ],
)
def test_a_list_is_learned_as_json(answer: list[Any], text: str) -> None:
    prepared = prepare_rows([{"prompt": "q", "completion": answer}])
    assert taught(prepared) == [f"U:q$ A:«{text}$»"]
    assert "JSON" in report_text(prepared)


@pytest.mark.parametrize(
    "answer",
    [
        assistant("A turn ends with <|im_end|>, always."),
        assistant("A turn begins with <|im_start|>."),
        assistant("a", reasoning_content="<|endoftext|> ends a text."),
        assistant("", tool_calls=[{"name": "f", "arguments": {"stop": "<|im_end|>"}}]),
    ],
)
def test_an_answer_that_would_end_its_turn_early_is_not_learned(answer: dict[str, Any]) -> None:
    assert re.search(r"contains <\|\w+\|>.*segments", get_refusal([{"messages": [user("q"), answer]}], "qwen3"))


@pytest.mark.parametrize("completion", ["6", [assistant("6")]])
def test_an_open_turn_is_not_closed(completion: Any) -> None:
    row = {"prompt": [user("q"), assistant("It is")], "completion": completion}
    assert "ends with an assistant message" in get_refusal([row])
