"""The prompts of GRPO, and the rows that rewards and metrics see."""

from __future__ import annotations

import datetime
import json
import math
import re
from pathlib import Path
from typing import Any

import datasets
import pytest

from sentinel_market.engine.config.rewards import Reward
from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.engine.corpus.vocabulary import make_vocabulary
from sentinel_market.train.data.prepare import PreparedData
from sentinel_market.train.data.prompts import PromptTask
from sentinel_market.train.rewards.functions import call_function
from sentinel_market.train.rewards.inputs import Completion
from sentinel_market.utils.errors import ConfigError
from testbed.preparing import prepare_with
from tests.unit.train.data.support import assistant, jsonl, report_text, system, user, write
from tests.unit.train.data.templates import get_tokenizer

EXACT = Reward(kind="exact")
PYTHON = Reward(kind="python", function="f", file="f.py")
CHAT = "<|im_start|>user\nq<|im_end|>\n<|im_start|>assistant\n"
STORIES = [
    {"Body": f"Ada has {pens} pens and finds 4.", "Question": "How many?", "Answer": pens + 4} for pens in range(6)
]


def prepare_prompts(rows: Any, reward: Reward, **settings: Any) -> PreparedData:
    tokenizer = get_tokenizer("qwen3")
    sampling = SamplingSection(max_tokens=32, stop_tokens=(tokenizer.eos_token_id,), rewards=(reward,))
    task = PromptTask(sampling=sampling, vocabulary=make_vocabulary(tokenizer, len(tokenizer)))
    return prepare_with(rows, tokenizer, **{"max_seq_len": 512, "validation": 0, "task": task} | settings)


def read_first(rows: Any, reward: Reward, **settings: Any) -> tuple[str, RewardRow]:
    """Return the text that the model continues, and the row as a worker reads it."""
    train = prepare_prompts(rows, reward, **settings).corpus.train
    assert train.reward_rows is not None
    return str(get_tokenizer("qwen3").decode(train.prompt(0))), RewardRow.from_bytes(train.reward_rows[0])


@pytest.mark.parametrize(
    ("row", "completion", "references"),
    [
        ({"question": "q", "answer": ["Earth", "", 3, ["a"]]}, "", ("Earth", "3", '["a"]')),
        ({"question": "q", "answer": ["long " * 40, "a"]}, "", ("long " * 40, "a")),
        ({"question": "q", "answer": {"a": 1}}, "", ('{"a": 1}',)),
        ({"question": "q", "answer": [{"a": 1}, {"a": 2}]}, "", ('[{"a": 1}, {"a": 2}]',)),
        ({"question": "q", "answer": 0}, "", ("0",)),
        ({"prompt": "q", "completion": ["a", "b"]}, "", ('["a", "b"]',)),
        ({"prompt": "q", "answer": ["a", "b"]}, "{answer:json}", ('["a", "b"]',)),
        ({"prompt": [user("q")], "gold": {"texts": ["a", "b"]}}, "{gold.texts}", ("a", "b")),
        ({"prompt": [user("q")], "completion": [assistant("a")]}, "", ("a",)),
        ({"messages": [user("q"), assistant("WRONG")], "answer": "a"}, "", ("a",)),
    ],
)
def test_references(row: dict[str, Any], completion: str, references: tuple[str, ...]) -> None:
    assert read_first([row], EXACT, completion=completion) == (CHAT, RewardRow(references=references))


@pytest.mark.parametrize("others", [{"answer": "6"}, {}])
@pytest.mark.parametrize(
    ("prefill", "continued"),
    [("Let me see.\n<think>", "Let me see.\n<think>"), ("It is ", "<think>\n\n</think>\n\nIt is ")],
)
def test_a_prefill_is_continued(prefill: str, continued: str, others: dict[str, Any]) -> None:
    text, row = read_first([{"prompt": [user("q"), assistant(prefill)], **others}], PYTHON)
    assert text == CHAT + continued

    def reward(prompts: Any, completions: Any, **_: Any) -> list[bool]:
        return [(prompts, completions) == ([[user("q")]], [[assistant(f"{prefill}6")]])]

    assert call_function(reward, [row], [Completion(text="6", answer="6")]) == [1]


@pytest.mark.parametrize("reward", [EXACT, PYTHON])
def test_an_exam_is_not_taken_without_its_choices(reward: Reward) -> None:
    with pytest.raises(ConfigError, match=r"--prompt '\{question\}\\nA\. \{A\}.*ignore=A\+B"):
        prepare_prompts([{"question": "q", "A": "q", "B": "y", "answer": "B"}], reward)


@pytest.mark.parametrize(
    "columns",
    [
        {"nums": [1, 2], "target": 3.5, "hint": None},
        {"reward_model": {"ground_truth": ["a"], "style": None}, "extra_info": {"split": "test"}},
        {
            "label": 2,
            "weight": 0,
            "correct": "B",
            "mask": [1],
            "history": "long",
            "functions": ["f"],
            "tools": ["saw"],
            "limit": math.inf,
        },
        {"context": "c", "choices": ["x"], "reasoning": "r", "answer": "<think>1</think>" + "2" * 5000},
        {"solution": [assistant("", tool_calls=[{"name": "f"}])], "output": "\0"},
        {"chat_template_kwargs": {"enable_thinking": True}, "answer": [[1], []]},
    ],
)
@pytest.mark.parametrize("prompt", ["q", [user("q", name="Ann")]])
def test_a_function_gets_a_row_of_trl_unchanged(prompt: Any, columns: dict[str, Any]) -> None:
    rows = [{"prompt": prompt, **columns, "secret": 1}]
    wanted = RewardRow(prompt=prompt, columns=columns, location="row 1 of the list")
    assert read_first(rows, PYTHON, mapping="ignore=secret") == (CHAT, wanted)
    report = prepare_prompts(rows, PYTHON).report
    assert not (report.notes or report.unused_columns)


def test_a_function_gets_the_built_fields_and_their_columns() -> None:
    columns = {"nums": [1, 2], "goal": {"sum": 3}}
    _, row = read_first([columns], PYTHON, prompt="Use {nums}.", completion="{goal.sum}")
    assert row.prompt == "Use [1, 2]."
    assert row.columns == columns | {"completion": 3}


def test_the_types_of_arrow() -> None:
    columns = {"prompt": ["q"], "day": [datetime.date(2020, 1, 2)], "raw": [b"\xff"], "label": ["b"]}
    dataset = datasets.Dataset.from_dict(columns | {"info": [{"a": None, "b": b"text"}]})
    dataset = dataset.cast_column("label", datasets.ClassLabel(names=["a", "b"]))
    assert read_first(dataset, PYTHON)[1].columns == {"day": "2020-01-02", "label": 1, "info": {"a": None, "b": "text"}}
    assert "the column raw" in report_text(prepare_prompts(dataset, PYTHON))


def test_the_data_does_not_depend_on_its_folder() -> None:
    name = write("private/a.jsonl", jsonl([{"prompt": "q"}]))
    assert {read_first(path, PYTHON)[1].location for path in (name, Path(name).resolve())} == {"row 1 of a.jsonl"}


def test_one_prompt_with_different_columns_is_no_duplicate() -> None:
    rows = [{"prompt": "q", "seed": seed} for seed in range(10)]
    assert len(prepare_prompts(rows, PYTHON, validation=0.2).corpus.validation) == 2
    assert len(prepare_prompts(rows, PYTHON, validation=rows[:1]).corpus.train) == 9


@pytest.mark.parametrize(
    ("row", "pairs", "prompt", "columns"),
    [
        ({"prompt": "q", "completion": "a", "day": datetime.date(2020, 1, 2)}, False, "q", {"day": "2020-01-02"}),
        ({"instruction": "q", "input": "i", "output": "a"}, False, "q\n\ni", {"output": "a"}),
        ({"messages": [system("s"), user("q"), assistant("a")]}, False, [system("s"), user("q")], {"completion": "a"}),
        ({"prompt": [user("q")], "chosen": "a", "rejected": "b"}, True, [user("q")], {"rejected": "b"}),
        ({"chosen": [user("q"), assistant("a")], "rejected": [user("q"), assistant("b")]}, True, [user("q")], {}),
    ],
)
def test_the_row_of_a_metric(row: dict[str, Any], pairs: bool, prompt: Any, columns: dict[str, Any]) -> None:
    train = [{"prompt": "other", "chosen": "a", "rejected": "b"} if pairs else {"text": "other"}]
    (sample,) = prepare_with(train, get_tokenizer("smollm2"), max_seq_len=512, validation=[row], pairs=pairs).samples
    assert sample.row.prompt == prompt
    assert sample.row.references == ("a",)
    assert {name: sample.row.columns.get(name) for name in columns} == columns


def test_a_column_that_few_rows_have_is_a_keyword_in_every_step() -> None:
    rows = [{"prompt": f"q{number}"} for number in range(9)] + [{"prompt": "q", "hint": "h"}]
    prepared = prepare_prompts(rows, PYTHON, validation=[{"prompt": "a"}, {"prompt": "b", "hint": "h"}])
    stored = prepared.corpus.train.reward_rows
    assert [RewardRow.from_bytes(data).columns["hint"] for data in stored].count(None) == 9
    assert {sample.row.columns["hint"] for sample in prepared.samples} == {None, "h"}


def test_an_input_is_not_appended_to_a_formatted_prompt() -> None:
    with pytest.raises(ConfigError, match="already formatted"):
        prepare_with(
            [{"instruction": CHAT, "input": "i", "output": "a"}], get_tokenizer("qwen3"), max_seq_len=99, validation=0
        )


def test_a_deeply_nested_column_is_readable_or_left_out() -> None:
    columns = {str(depth): json.loads("[" * depth + "1" + "]" * depth) for depth in range(195, 205)}
    assert "195" in read_first([{"prompt": "q", **columns}], PYTHON)[1].columns


def follow_advice(rows: Any) -> tuple[str, RewardRow]:
    with pytest.raises(ConfigError) as refusal:
        prepare_prompts(rows, EXACT)
    (template,) = re.findall("--prompt '(.*?)'", str(refusal.value))
    return read_first(rows, EXACT, prompt=template)


def test_the_advice_adds_a_story_whatever_its_column_is_called() -> None:
    text, row = follow_advice(STORIES)
    assert f"How many?\nAda has {int(row.references[0]) - 4} pens" in text


@pytest.mark.parametrize("pairs", [False, True])
def test_an_unseen_story_stops_sft_and_dpo_too(pairs: bool) -> None:
    answers = {"chosen": "a", "rejected": "b"} if pairs else {"completion": "a"}
    rows = [{"prompt": "q", "Body": row["Body"], **answers} for row in STORIES]
    with pytest.raises(ConfigError, match="ignore=Body"):
        prepare_prompts(rows, EXACT, task=None, pairs=pairs)


@pytest.mark.parametrize(
    ("rows", "reward", "settings"),
    [
        (STORIES, PYTHON, {}),
        (STORIES, EXACT, {"mapping": "ignore=Body"}),
        (STORIES, EXACT, {"prompt": "{Question}"}),
        ([row | {"Body": "The same licence is in each row."} for row in STORIES], EXACT, {}),
        ([row | {"Body": f"id {row['Answer']}", "worked_solution": row["Body"]} for row in STORIES], EXACT, {}),
    ],
)
def test_other_columns_stay_out_of_the_prompt(rows: Any, reward: Reward, settings: dict[str, str]) -> None:
    text, _ = read_first(rows, reward, **settings)
    assert "user\nHow many?<|im_end|>" in text


@pytest.mark.parametrize("choices", [["9", "3", "11"], [9, 3], "['9', '3']"])
@pytest.mark.parametrize("answer", [1, "1", "B"])
def test_the_advice_labels_the_right_choice_with_the_reference(choices: Any, answer: Any) -> None:
    text, row = follow_advice([{"question": "Which is 2 + 1?", "choices": choices, "answer": answer}])
    assert f"\n{row.references[0]}. 3\n" in text


@pytest.mark.parametrize("answer", ["3", "11"])
def test_choices_get_no_labels_if_the_reference_is_one_of_them(answer: str) -> None:
    text, _ = follow_advice([{"question": "q", "choices": ["9", "3", "11"], "answer": answer}])
    assert "q\n9\n3\n11<|im_end|>" in text


def test_an_unnamed_index_column_is_no_prompt() -> None:
    rows = [{"": str(index), "puzzle": f"Double {index}.", "answer": str(2 * index)} for index in range(6)]
    with pytest.raises(ConfigError, match="puzzle"):
        prepare_prompts(rows, EXACT)
