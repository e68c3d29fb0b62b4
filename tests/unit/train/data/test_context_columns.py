"""Columns on which an answer depends must reach the prompt, and the advice for them works."""

import re
from typing import Any

import pytest

from tests.unit.train.data.support import get_refusal, marked_texts, prepare_rows
from tests.unit.train.data.templates import get_tokenizer

STORIES = [
    {"Body": f"Ada has {pens} pens and finds 4.", "prompt": "How many?", "completion": pens} for pens in range(6)
]


def read_first(rows: list[Any], **settings: Any) -> str:
    return marked_texts(prepare_rows(rows, validation=0, **settings).corpus.train, get_tokenizer("smollm2"))[0]


def test_a_story_must_be_in_the_prompt_whatever_its_column_is_called() -> None:
    assert re.search("has text in Body .*--prompt .*ignore=Body", get_refusal(STORIES))
    assert "How many?\nAda has 0 pens" in read_first(STORIES, prompt=r"{prompt}\n{Body}")


@pytest.mark.parametrize(
    ("rows", "settings"),
    [
        (STORIES, {"mapping": "ignore=Body"}),
        (STORIES, {"prompt": "{prompt}"}),
        ([row | {"Body": "The same licence is in each row."} for row in STORIES], {}),
        ([row | {"Body": f"id {row['completion']}", "worked_solution": row["Body"]} for row in STORIES], {}),
    ],
)
def test_other_columns_stay_out_of_the_prompt(rows: list[Any], settings: dict[str, str]) -> None:
    assert "user\nHow many?<|im_end|>" in read_first(rows, **settings)


def test_an_exam_is_not_taken_without_its_choices() -> None:
    refusal = get_refusal([{"prompt": "q", "A": "q", "B": "y", "completion": "B"}])
    assert re.search(r"has text in A, B .*--prompt .*ignore=A\+B", refusal)


@pytest.mark.parametrize("choices", [["9", "3", "11"], [9, 3], "['9', '3']"])
@pytest.mark.parametrize(("form", "label"), [("0", "1"), ("A", "B")])
def test_a_list_of_choices_must_be_in_the_prompt(choices: Any, form: str, label: str) -> None:
    rows = [{"prompt": "Which is 2 + 1?", "choices": choices, "completion": label}]
    assert "has text in choices" in get_refusal(rows)
    assert f"\n{label}. 3" in read_first(rows, prompt=f"{{prompt}}\n{{choices:{form}}}")


def test_an_input_is_not_appended_to_a_formatted_prompt() -> None:
    formatted = "<|im_start|>user\nq<|im_end|>\n<|im_start|>assistant\n"
    assert "already formatted" in get_refusal([{"instruction": formatted, "input": "i", "output": "a"}])
