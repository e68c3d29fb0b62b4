"""Graders give exact scores for any text, and users' mistakes are refused."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sentinel_market.train.config.graders import MAX_REWARD, grade, parse_grader
from sentinel_market.utils.errors import ConfigError

TAGS = "start=<a> end=</a>"
GRADERS = [
    "exact",
    "number weight=3 start=####",
    r"number start=\boxed{ end=}",
    "contains text='thank you'",
    "json keys=name,age",
    f"format {TAGS}",
    "length max_chars=4",
]


@pytest.mark.parametrize(
    ("grader", "reference", "right", "wrong"),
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
def test_scores(grader: str, reference: str, right: list[str], wrong: list[str]) -> None:
    scores = [parse_grader(grader).score(completion, reference) for completion in right + wrong]
    assert scores == [MAX_REWARD] * len(right) + [0] * len(wrong)


def test_the_reward_is_the_weighted_mean_rounded_down() -> None:
    graders = [parse_grader("number weight=2"), parse_grader("length max_chars=4")]
    assert grade(graders, "it is 12", "12") == 833_333
    assert grade(graders, "it is 13", "12") == 166_666
    assert grade(graders, "12", "12", finished=False) == 666_666


@pytest.mark.parametrize("piece", ["[", '{"a":', "1", "1,111", "-", " ", "<a>", "a ", "\ud800"], ids=ascii)
def test_long_hostile_texts_are_graded(piece: str) -> None:
    text = piece * 20_000
    graders = [parse_grader(grader) for grader in [*GRADERS, "number", "contains"]]
    assert 0 <= grade(graders, text, text[: len(text) // 2] + "b") < MAX_REWARD


def test_json_may_have_more_digits_than_python_converts() -> None:
    assert parse_grader("json").score('{"a": ' + "1" * 5000 + "}", "") == MAX_REWARD


@given(st.text(), st.text())
def test_any_text_has_a_score(completion: str, reference: str) -> None:
    assert 0 <= grade([parse_grader(grader) for grader in GRADERS], completion, reference) <= MAX_REWARD


@pytest.mark.parametrize("text", GRADERS)
def test_a_grader_prints_as_it_is_written(text: str) -> None:
    assert str(parse_grader(text)) == text


@pytest.mark.parametrize(
    "text", ["", "regex", "exact weight=0", "exact weight=x", "exact keys=a", "format", "json a", "exact end='"]
)
def test_a_bad_grader_is_refused(text: str) -> None:
    with pytest.raises(ConfigError) as raised:
        parse_grader(text)
    assert repr(text) in str(raised.value)


@pytest.mark.parametrize(
    ("grader", "reference", "is_readable"),
    [
        ("number", "2 + 3\n#### 5", True),
        ("number", "five", False),
        ("number", r"\frac{1}{2}", False),
        ("exact", " ", False),
        ("json", "", True),
    ],
)
def test_unreadable_reference_answers_are_found(grader: str, reference: str, is_readable: bool) -> None:
    assert (not parse_grader(grader).check_reference(reference)) == is_readable
