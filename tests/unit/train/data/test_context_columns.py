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


def follow_advice(rows: list[Any]) -> str:
    (template,) = re.findall("--prompt '(.*?)'", get_refusal(rows))
    return read_first(rows, prompt=template)


def test_the_advice_adds_a_story_whatever_its_column_is_called() -> None:
    assert "ignore=Body" in get_refusal(STORIES)
    assert "How many?\nAda has 0 pens" in follow_advice(STORIES)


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
    assert re.search(r"--prompt '\{prompt\}\\nA\. \{A\}.*ignore=A\+B", refusal)


@pytest.mark.parametrize("choices", [["9", "3", "11"], [9, 3], "['9', '3']"])
@pytest.mark.parametrize("answer", [1, "1", "B"])
def test_the_advice_labels_the_right_choice_with_the_answer(choices: Any, answer: Any) -> None:
    assert f"\n{answer}. 3\n" in follow_advice(
        [{"prompt": "Which is 2 + 1?", "choices": choices, "completion": answer}]
    )


@pytest.mark.parametrize("answer", ["3", "11"])
def test_choices_get_no_labels_if_the_answer_is_one_of_them(answer: str) -> None:
    assert "q\n9\n3\n11<|im_end|>" in follow_advice(
        [{"prompt": "q", "choices": ["9", "3", "11"], "completion": answer}]
    )


def test_an_input_is_not_appended_to_a_formatted_prompt() -> None:
    formatted = "<|im_start|>user\nq<|im_end|>\n<|im_start|>assistant\n"
    assert "already formatted" in get_refusal([{"instruction": formatted, "input": "i", "output": "a"}])
