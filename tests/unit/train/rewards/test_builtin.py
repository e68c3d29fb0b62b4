"""The built-in rewards give exact scores for any text."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sentinel_market.train.config.rewards import parse_reward
from sentinel_market.train.rewards.builtin import check_reference, score_builtin
from sentinel_market.train.rewards.inputs import Completion

TAGS = "start=<a> end=</a>"
REWARDS = [
    "exact",
    "number weight=3 start=####",
    r"number start=\boxed{ end=}",
    "contains text='thank you'",
    "json keys=name,age",
    f"format {TAGS}",
    "length max_chars=4",
]


def score(reward: str, text: str, *references: str, finished: bool = True) -> float:
    return score_builtin(parse_reward(reward), Completion(text=text, answer=text, finished=finished), references)


@pytest.mark.parametrize(
    ("reward", "reference", "right", "wrong"),
    [
        ("exact", "Paris\n", [" Paris "], ["paris", "Paris.", ""]),
        ("number", "2 * 500\n#### 1,000", ["3, 1000.", "$1,000.00", "5-1000"], ["1000 or 3", "-1000", "1,0000", "x"]),
        ("number", "-0.5", ["it is -.50"], ["0.5", "-0.5000000000000000000000000000000001"]),
        ("number", "1/2", ["1/2"], ["2", "1/3", "1"]),
        ("number", "3", ["3"], ["\u0663"]),
        ("number", "none", [], ["none"]),
        ("contains", "New York", ["in new\nyork."], ["New Yorker", "York"]),
        ("contains", "1", ["(1)"], ["12"]),
        ("contains", "", [], ["anything"]),
        ("contains text=please", "no", ["Please!"], ["no"]),
        ("json keys=a,b", "", ['{"a": 1, "b": [], "c": 2}'], ['{"a": 1}', '["a", "b"]', '{"a": NaN, "b": 1}', "{"]),
        (f"exact {TAGS}", "7", ["<a>1</a> <a> 7 </a> 8"], ["7", "<a>7", "7</a>", "<a>7</a><a>1</a>"]),
        (f"exact {TAGS}", "so <a>7</a>", ["<a>7</a>"], ["<a>so</a>"]),
        (f"format {TAGS}", "", ["<a>x</a>"], ["<a> </a>", "</a>x<a>"]),
        ("length max_chars=4", "", ["a", "abcd"], [" "]),
    ],
)
def test_scores(reward: str, reference: str, right: list[str], wrong: list[str]) -> None:
    scores = [score(reward, completion, reference) for completion in right + wrong]
    assert scores == [1] * len(right) + [0] * len(wrong)


def test_a_long_or_unfinished_completion_loses_the_reward_for_its_length() -> None:
    assert score("length max_chars=4", "it is 12") == 0.5
    assert score("length", "12", finished=False) == 0


@pytest.mark.parametrize("piece", ["[", '{"a":', "1", "1,111", "-", " ", "<a>", "a ", "\ud800"], ids=ascii)
def test_long_hostile_texts_are_graded(piece: str) -> None:
    text = piece * 20_000
    for reward in [*REWARDS, "number", "contains"]:
        assert 0 <= score(reward, text, text[: len(text) // 2] + "b") <= 1


def test_json_may_have_more_digits_than_python_converts() -> None:
    assert score("json", '{"a": ' + "1" * 5000 + "}") == 1


@given(st.text(), st.text())
def test_any_text_has_a_score(completion: str, reference: str) -> None:
    assert all(0 <= score(reward, completion, reference) <= 1 for reward in REWARDS)


@pytest.mark.parametrize(
    ("reward", "reference", "is_readable"),
    [
        ("number", "2 + 3\n#### 5", True),
        ("number", "five", False),
        ("number", r"\frac{1}{2}", False),
        ("exact", " ", False),
        ("json", "", True),
    ],
)
def test_unreadable_reference_answers_are_found(reward: str, reference: str, is_readable: bool) -> None:
    assert (not check_reference(parse_reward(reward), reference)) == is_readable
