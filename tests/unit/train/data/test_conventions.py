"""What rows in the conventions of other trainers teach, token by token. WRONG must never be learned."""

import csv
import io
import json
import re
from typing import Any

import pytest

from sentinel_market.train.data.prepare import PreparedData
from testbed.preparing import prepare_with
from tests.unit.train.data.support import (
    OTHER_ROW,
    assistant,
    get_refusal,
    marked_texts,
    prepare_rows,
    report_text,
    system,
    user,
    write,
)
from tests.unit.train.data.templates import get_tokenizer

_SHORT_FORMS = {
    "<|im_start|>system\nYou are small.<|im_end|>\n": "",
    "<think>\n\n</think>\n\n": "",
    "<|im_start|>system\n": "S:",
    "<|im_start|>user\n": "U:",
    "<|im_start|>assistant\n": "A:",
    "<|im_end|>\n": "$ ",
    "<|im_end|>»\n": "$» ",
    "<|im_end|>": "$",
}


def taught(prepared: PreparedData, family: str = "smollm2") -> list[str]:
    """Return the training documents with short role marks, $ for the end token, and the learned part in «»."""
    texts = marked_texts(prepared.corpus.train, get_tokenizer(family))
    for long, short in _SHORT_FORMS.items():
        texts = [text.replace(long, short) for text in texts]
    return sorted(texts)


def teach(*rows: Any, family: str = "smollm2", **settings: Any) -> list[str]:
    return taught(prepare_rows(list(rows), family, **settings), family)


def with_advised_map(row: dict[str, Any], family: str = "smollm2") -> tuple[str, PreparedData]:
    """Follow the last ``--map`` of the refusal. Return that map and what it gives."""
    mapping = re.findall(r"--map (\S+)", get_refusal([row], family))[-1].rstrip(",")
    other_row = json.loads(json.dumps(row).replace("q", "Q").replace("Question", "question").replace("Query", "query"))
    return mapping, prepare_rows([row], family, mapping=mapping, other_row=other_row)


def text_part(text: str, **keys: Any) -> dict[str, Any]:
    return {"type": "text", "text": text, **keys}


# ---- The data marks what not to learn.


@pytest.mark.parametrize(
    "mark",
    [
        *({key: 0} for key in ("weight", "loss_weight", "loss_scale", "loss_mask", "step_loss_mask")),
        *({key: False} for key in ("loss", "train", "training", "trainable", "label")),
        {"weight": 0.0},
        {"weight": "0"},
        {"masked": True},
    ],
    ids=str,
)
def test_a_marked_answer_is_read_and_not_learned(mark: dict[str, Any]) -> None:
    prepared = prepare_rows([{"messages": [user("q"), assistant("WRONG", **mark), user("r"), assistant("a")]}])
    assert taught(prepared) == ["U:q$ A:WRONG$ U:r$ A:«a$»"]
    assert "masked" in report_text(prepared)


@pytest.mark.parametrize("mark", [{"weight": 1}, {"weight": None}, {"train": True}, {"masked": False}], ids=str)
def test_a_mark_can_also_say_yes(mark: dict[str, Any]) -> None:
    assert teach({"messages": [user("q", weight=0), assistant("a", **mark)]}) == ["U:q$ A:«a$»"]


CONTEXT = [user("q"), assistant("WRONG"), user("r")]


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": CONTEXT, "completion": [assistant("a")]},
        {"prompt": CONTEXT, "completion": "a"},
        {"prompt": CONTEXT, "completion": [*CONTEXT, assistant("a")]},
        {"prompt": json.dumps(CONTEXT), "completion": str([assistant("a")])},
        {"messages": [*CONTEXT, assistant("a")], "rejected_response": "WRONG too"},
        {"history": CONTEXT[:2], "instruction": "r", "output": "a"},
    ],
    ids=["TRL", "text answer", "repeated prompt", "as strings", "ms-swift", "history"],
)
def test_answers_in_the_prompt_are_not_learned(row: dict[str, Any]) -> None:
    assert teach(row) == ["U:q$ A:WRONG$ U:r$ A:«a$»"]


@pytest.mark.parametrize(
    ("column", "no", "yes"),
    [
        ("label", False, True),
        ("Label", "False", "TRUE"),
        ("kto_tag", 0, 1),
        ("weight", 0, 1.0),
        ("is_correct", "no", "yes"),
        ("training", False, True),
        ("masked", True, False),
        ("rejected", True, False),
        ("accepted", "false", "true"),
    ],
)
def test_a_row_that_is_marked_as_bad_is_dropped_and_counted(column: str, no: Any, yes: Any) -> None:
    rows = [{"prompt": "q", "completion": "WRONG", column: no}, {"prompt": "q", "completion": "a", column: yes}]
    for mapping in ("", "prompt=prompt,completion=completion"):
        prepared = prepare_rows(rows, mapping=mapping, other_row={"prompt": "x", "completion": "y"})
        assert taught(prepared) == ["U:q$ A:«a$»"]
        assert f"Dropped row 1 of a.jsonl: the column {column} " in report_text(prepared)


def test_a_label_of_0_or_1_may_be_a_class_so_the_user_decides() -> None:
    rows = [{"prompt": "q", "completion": answer, "label": label} for label, answer in enumerate(("no", "yes"))]
    assert re.findall(r"--map (\w+=\w+)", get_refusal(rows)) == ["label=label", "ignore=label"]
    assert teach(*rows, mapping="label=label") == ["U:q$ A:«yes$»"]
    assert teach(*rows, mapping="ignore=label") == ["U:q$ A:«no$»", "U:q$ A:«yes$»"]


@pytest.mark.parametrize(
    ("row", "sentence"),
    [
        ({"messages": [user("q"), assistant("a", weight=0.5)]}, "has a message with weight = 0.5, but"),
        ({"messages": [user("q"), assistant("a", train_detail=[{"train": False}])]}, "has the key train_detail"),
        ({"messages": [user("q"), assistant("a", mask=True)]}, "has the key mask"),
        ({"messages": [user("q"), assistant([text_part("WRONG", weight=0), text_part("a")])]}, "segments"),
        ({"messages": [user("q", train=True), assistant("a")]}, "a user message"),
        ({"messages": [user("q"), assistant("WRONG", channel="analysis")]}, "in the channel analysis"),
        ({"prompt": "q", "completion": "a", "weight": 0.3}, "has weight = 0.3, but"),
        ({"prompt": "q", "completion": "WRONG", "label": "bad"}, "has label = 'bad', but"),
        ({"prompt": "q", "completion": "a", "loss_mask": [0, 1]}, "has the column loss_mask"),
        ({"messages": [user("q"), assistant("WRONG", weight=0, train=True)]}, "train and weight contradict"),
        ({"messages": [user("q"), assistant("a")], "only_last": True}, "has the column only_last"),
        ({"prompt": "q", "chosen": "a", "rejected": "WRONG"}, "is preference data"),
        ({"text": "WRONG", "label": False}, "has a text with a label"),
    ],
)
def test_a_mark_that_cannot_be_honoured_is_refused(row: dict[str, Any], sentence: str) -> None:
    refusal = get_refusal([OTHER_ROW, row])
    assert refusal.startswith("row 2 of a.jsonl ")
    assert sentence in refusal


def test_ignoring_a_column_leaves_the_marks_of_messages_alone() -> None:
    row = {"messages": [user("q"), assistant("WRONG", weight=0), user("r"), assistant("a")], "weight": 0.5}
    assert taught(with_advised_map(row)[1]) == ["U:q$ A:WRONG$ U:r$ A:«a$»"]


def test_segments_are_learned_by_their_label() -> None:
    segments = [{"label": False, "text": "WRONG"}, {"label": True, "text": " a"}]
    assert teach({"segments": segments}) == ["WRONG« a$»"]
    assert teach({"segments": [*segments, {"label": False, "text": " WRONG"}]}) == ["WRONG« a»"]


def test_a_marked_last_answer_is_not_learned() -> None:
    assert teach({"messages": [user("q"), assistant("a"), user("r"), assistant("WRONG", weight=0)]}) == ["U:q$ A:«a$»"]


def test_a_chat_with_nothing_to_learn_is_dropped() -> None:
    assert "masked" in get_refusal([{"messages": [user("q"), assistant("WRONG", weight=0)]}])


# ---- Advice must not harm.


@pytest.mark.parametrize(
    ("row", "mapping", "wanted"),
    [
        ({"prompt": "q", "chosen": "a", "rejected": "WRONG"}, "prompt=prompt,completion=chosen", "U:q$ A:«a$»"),
        (
            {"rejected": "WRONG", "system": "s", "question": "q", "chosen": "a"},
            "prompt=question,completion=chosen",
            "S:s$ U:q$ A:«a$»",
        ),
        (
            {"instruction": "q", "input": "i", "output": "WRONG", "chosen": "a", "rejected": "WRONG"},
            "prompt=instruction,completion=chosen",
            "U:q\n\ni$ A:«a$»",
        ),
        (
            {"prompt": "r", "chosen": [*CONTEXT, assistant("a")], "rejected": [*CONTEXT, assistant("WRONG")]},
            "messages=chosen",
            "U:q$ A:WRONG$ U:r$ A:«a$»",
        ),
        (
            {
                "conversations": [{"from": "human", "value": "q"}],
                "chosen": {"from": "gpt", "value": "a"},
                "rejected": {"from": "gpt", "value": "WRONG"},
            },
            "prompt=conversations,completion=chosen",
            "U:q$ A:«a$»",
        ),
        (
            {
                "input": {"messages": [user("q")]},
                "preferred_output": [assistant("a")],
                "non_preferred_output": [assistant("WRONG")],
            },
            "prompt=input,completion=preferred_output",
            "U:q$ A:«a$»",
        ),
        ({"chosen": "Human: q Assistant: a", "rejected": "WRONG"}, "text=chosen", "H«uman: q Assistant: a$»"),
    ],
    ids=["TRL", "system", "Alpaca", "whole chats", "ShareGPT", "OpenAI", "texts"],
)
def test_preference_data_is_recognised_and_a_map_teaches_the_chosen_answer(
    row: dict[str, Any], mapping: str, wanted: str
) -> None:
    assert re.search(f"is preference data .*completion={mapping.rpartition('=')[2]}", get_refusal([row]))
    assert teach(row, mapping=mapping, validation=0) == [wanted]


def test_a_chosen_chat_is_learned_from_where_it_leaves_the_rejected_one() -> None:
    chosen = [*CONTEXT, assistant("a"), user("s"), assistant("b")]
    prepared = prepare_rows(
        [{"chosen": chosen, "rejected": [*CONTEXT, assistant("x")]}],
        mapping="messages=chosen",
        other_row={"chosen": OTHER_ROW["messages"]},
    )
    assert taught(prepared) == ["U:q$ A:WRONG$ U:r$ A:«a$» U:s$ A:«b$»"]
    assert "masked" in report_text(prepared)


def test_the_rejected_answers_cannot_be_mapped() -> None:
    row = {"prompt": "q", "chosen": "a", "rejected": "WRONG"}
    assert "completion=rejected" in get_refusal([row], mapping="prompt=prompt,completion=rejected")


@pytest.mark.parametrize(
    ("row", "mapping", "wanted"),
    [
        ({"query": "q", "response": "a", "system_prompt": "s"}, "prompt=query", "S:s$ U:q$ A:«a$»"),
        ({"article": "q", "summary": "a"}, "prompt=article,completion=summary", "U:q$ A:«a$»"),
        ({"text": "q", "summary": "a"}, "prompt=text,completion=summary", "U:q$ A:«a$»"),
        ({"prompt": "q", "text": "a"}, "completion=text", "U:q$ A:«a$»"),
        ({"sentence": "q", "label": "good"}, "prompt=sentence,completion=label", "U:q$ A:«good$»"),
        ({"messages": CONTEXT, "answer": "a"}, "completion=answer", "U:q$ A:WRONG$ U:r$ A:«a$»"),
        ({"chat": [user("q")], "output": "a", "reasoning": "off"}, "prompt=chat", "U:q$ A:«a$»"),
        (
            {
                "systemInstruction": {"role": "system", "parts": [{"text": "s"}]},
                "contents": [{"role": "user", "parts": [{"text": "q"}]}, {"role": "model", "parts": [{"text": "a"}]}],
            },
            "messages=contents",
            "S:s$ U:q$ A:«a$»",
        ),
    ],
)
def test_a_map_teaches_the_answer_with_all_that_it_depends_on(row: dict[str, Any], mapping: str, wanted: str) -> None:
    assert "--map prompt=COLUMN,completion=COLUMN" in get_refusal([row])
    assert teach(row, mapping=mapping, validation=0) == [wanted]


@pytest.mark.parametrize(
    "row",
    [
        {"prompt": "q", "response_a": "a", "response_b": "WRONG", "winner": "a"},
        {"good": "a", "bad": "WRONG"},
        {"prompt": "q", "completions": ["a", "WRONG"], "labels": [True, False]},
        {"conversation_a": [user("q"), assistant("WRONG")], "conversation_b": [user("q"), assistant("a")]},
        {"prompt": [user("q")], "ground": "a"},
        {"rejected": "WRONG"},
    ],
)
def test_no_answer_is_guessed_from_an_unknown_name(row: dict[str, Any]) -> None:
    assert re.findall(r"--map (\S+)", get_refusal([row, row])) == ["prompt=COLUMN,completion=COLUMN,"]


def test_the_context_of_dolly_is_part_of_the_prompt_and_the_rest_is_named() -> None:
    row = {"instruction": "q", "context": "c", "response": "a", "category": "x", "score": 1}
    prepared = prepare_rows([row])
    assert taught(prepared) == ["U:q\n\nc$ A:«a$»"]
    assert report_text(prepared).endswith("Columns not used: category, score.")
    assert "no row of a.jsonl has a column categroy" in get_refusal([row], mapping="system=categroy")
    assert "--prompt" in get_refusal([row], mapping="input=category")


@pytest.mark.parametrize(
    ("row", "wanted"),
    [
        ({"instruction": "q", "text": "### q ### a", "output": "a"}, "U:q$ A:«a$»"),
        ({"instruction": "", "input": "q", "output": "a"}, "U:q$ A:«a$»"),
        ({"prompt": "q", "completion": {"a": [1]}}, 'U:q$ A:«{"a": [1]}$»'),
        ({"prompt": "q", "completion": json.dumps([user("r")])}, f"U:q$ A:«{json.dumps([user('r')])}$»"),
        ({"prompt": f"[{system('s')}\n {user('q')}]", "completion": f"[{assistant('a')}]"}, "S:s$ U:q$ A:«a$»"),
        ({"messages": [user("q"), assistant("a"), user("")]}, "U:q$ A:«a$»"),
    ],
    ids=[
        "formatted copy",
        "only input",
        "object",
        "JSON answer",
        "printed by numpy",
        "empty question",
    ],
)
def test_unusual_rows(row: dict[str, Any], wanted: str) -> None:
    assert teach(row) == [wanted]


@pytest.mark.parametrize(
    ("row", "sentence"),
    [
        ({"role": "user", "text": "q"}, "has single messages as rows"),
        ({"prompt": "[{'role': 'user', 'content': array([1])}]", "completion": "a"}, "JSONL"),
        ({"messages": [user("q"), assistant("<think>1</think>a", thinking="2")]}, "<think>"),
        ({"messages": [user("q"), {"role": "function_call", "content": "{'name': 'f', (1,): 2}"}]}, "cannot be read"),
        ({"prompt": "<|im_start|>user\nq<|im_end|>\n", "completion": "a", "system": "s"}, "--map ignore="),
        (
            {"prompt": "<|im_start|>user\nq<|im_end|>\n", "completion": "a", "context": "c"},
            "--map ignore=",
        ),
        ({"text": "<|im_start|>user\nq<|im_end|>\n<|im_start|>assistant\n"}, "ends where an answer should begin"),
        ({"messages": [user("Use hours."), assistant("a")], "tools": [{"name": "hours"}]}, "has tools, which"),
        ({"messages": [user("q"), assistant("I call f.", tool_calls=[{"name": "f"}])]}, "has tool calls, which"),
    ],
)
def test_rows_that_would_teach_something_else(row: dict[str, Any], sentence: str) -> None:
    assert sentence in get_refusal([row])


def test_context_is_not_repeated_and_not_lost() -> None:
    passage = "The shop closes at two."
    prepared = prepare_rows([{"prompt": f"{passage} q", "context": passage, "completion": "a"}])
    assert taught(prepared) == [f"U:{passage} q$ A:«a$»"]
    assert "not used: context" in report_text(prepared)
    row = {"messages": [user("q"), assistant("a")], "documents": [{"text": "c"}]}
    assert "--map ignore=documents" in get_refusal([row])
    assert "Columns not used: documents." in report_text(with_advised_map(row)[1])


# ---- A field carries meaning.


@pytest.mark.parametrize(
    "row",
    [
        *({"messages": [user("q"), assistant("a", **{key: "THOUGHT"})]} for key in ("reasoning_content", "thinking")),
        {"messages": [user("q"), assistant([{"type": "reasoning", "value": "THOUGHT"}, text_part("a")])]},
        {"messages": [user("q"), assistant([{"type": "thinking", "thinking": "THOUGHT"}, text_part("a")])]},
        {"messages": [user("q"), {"role": "model", "parts": [{"text": "THOUGHT", "thought": True}, {"text": "a"}]}]},
        {"messages": [user("q"), assistant("a")], "reasoning": "THOUGHT"},
        {"prompt": "q", "completion": "a", "Complex_CoT": "THOUGHT"},
    ],
)
def test_reasoning_is_learned_or_its_loss_is_chosen(row: dict[str, Any]) -> None:
    assert teach(row, family="qwen3") == ["U:q$ A:«<think>\nTHOUGHT\n</think>\n\na$»"]
    mapping, prepared = with_advised_map(row)
    assert taught(prepared) == ["U:q$ A:«a$»"]
    assert f"not used: {mapping.removeprefix('ignore=')}." in report_text(prepared)


def test_reasoning_that_is_in_the_answer_already_is_not_doubled() -> None:
    row = {"messages": [user("q"), assistant("<think>THOUGHT</think>a", reasoning_content="THOUGHT")]}
    assert teach(row) == ["U:q$ A:«<think>THOUGHT</think>a$»"]


FUNCTION = {"name": "hours", "description": "Opening hours"}
CALL = {"name": "hours", "arguments": {"shop": 2}}
STRING_CALL = {"name": "hours", "arguments": '{"shop": 2}'}


def tool_chat(*messages: dict[str, Any]) -> list[dict[str, Any]]:
    return [user("q"), *messages, assistant("a")]


@pytest.mark.parametrize(
    "row",
    [
        {
            "tools": [{"type": "function", "function": FUNCTION}],
            "messages": tool_chat(
                assistant(None, tool_calls=[{"id": "call_1", "type": "function", "function": STRING_CALL}]),
                {"role": "tool", "tool_call_id": "call_1", "content": '{"at": 9}'},
            ),
        },
        {
            "functions": [FUNCTION],
            "messages": tool_chat(
                {"role": "assistant", "function_call": STRING_CALL},
                {"role": "function", "name": "hours", "content": {"at": 9}},
            ),
        },
        {
            "tools": json.dumps([FUNCTION]),
            "conversations": tool_chat(
                {"from": "function_call", "value": json.dumps(CALL)}, {"from": "observation", "value": '{"at": 9}'}
            ),
        },
        {
            "tools": [json.dumps({"type": "function", **FUNCTION})],
            "messages": tool_chat(
                {"role": "tool_call", "content": f"<tool_call>{json.dumps(CALL)}</tool_call>"},
                {"role": "tool_response", "content": [text_part('{"at": 9}')]},
            ),
        },
        {
            "available_tools": [FUNCTION],
            "messages": tool_chat(
                assistant([{"type": "tool_call", "value": json.dumps(CALL)}]),
                {"role": "ipython", "content": '{"at": 9}'},
            ),
        },
    ],
    ids=["OpenAI", "OpenAI's functions", "LLaMA-Factory", "ms-swift", "parts"],
)
def test_every_spelling_of_a_tool_call_teaches_the_same(row: dict[str, Any]) -> None:
    prompt = f"S:Tools: {json.dumps([{'type': 'function', 'function': FUNCTION}])}$ U:q$ A:"
    call = f"<tool_call>{json.dumps(CALL)}</tool_call>$"
    assert teach(row, family="qwen3") == [
        f'{prompt}{call} U:<tool_response>{{"at": 9}}</tool_response>$ A:«a$»',
        f"{prompt}«{call}»",
    ]
    (text,) = teach(row, family="mistral")
    assert re.search(r'«\[TOOL_CALLS\]\[\{"id": "(\w{9})".*»\[TOOL_RESULTS\]\1: ', text)


def test_results_follow_the_order_of_their_calls() -> None:
    calls = [{"id": name, "function": CALL} for name in ("first", "second")]
    results = [{"role": "tool", "tool_call_id": name, "content": name} for name in ("second", "first")]
    texts = teach({"messages": tool_chat(assistant("", tool_calls=calls), *results)}, family="qwen3")
    assert re.findall(r"<tool_response>(\w+)", texts[0]) == ["first", "second"]


def test_results_are_matched_by_name_and_may_be_empty() -> None:
    calls = assistant("", tool_calls=[{"name": "f"}, {"name": "g"}])
    results = [{"role": "tool", "name": "g", "content": []}, {"role": "tool", "name": "f", "content": "1"}]
    texts = teach({"messages": tool_chat(calls, *results)}, family="qwen3")
    assert re.findall(r"<tool_response>(.*?)<", texts[0]) == ["1", "[]"]


def test_tools_and_results_that_are_written_out_are_not_doubled() -> None:
    messages = [
        system(json.dumps(FUNCTION)),
        *tool_chat(assistant("call"), {"role": "tool", "content": "<tool_response>\n9\n</tool_response>"}),
    ]
    text = teach({"tools": [FUNCTION], "messages": messages}, family="qwen3")[0]
    assert text.count("Opening hours") == 1
    assert text.count("<tool_response>") == 1


def test_two_answers_in_a_row() -> None:
    row = {"messages": [user("q"), assistant("Wait."), assistant("a")]}
    assert teach(row, family="qwen3") == ["U:q$ A:«Wait.$» A:«a$»"]


def test_a_result_of_another_call_is_not_guessed_to_fit() -> None:
    calls = assistant("", tool_calls=[{"id": "first", "function": CALL}])
    row = {"messages": tool_chat(calls, {"role": "tool", "tool_call_id": "other", "content": "9"})}
    assert "no call" in get_refusal([row], "qwen3")


def test_calls_in_messages_of_their_own_join_the_answer_before_them() -> None:
    calls = [{"role": "tool_call", "content": json.dumps(CALL)}] * 2
    (text,) = teach({"messages": [user("q"), assistant("Wait."), *calls]}, family="qwen3")
    assert text == f"U:q$ A:«Wait.{f'<tool_call>{json.dumps(CALL)}</tool_call>' * 2}$»"


@pytest.mark.parametrize(
    ("family", "row", "sentence"),
    [
        ("smollm2", {"messages": [user("q"), assistant(None, tool_calls=[CALL])]}, "has tool calls, which the model's"),
        ("qwen3", {"messages": [user("q"), assistant(None, tool_calls=["hours(2)"])]}, "cannot be read"),
        ("qwen3", {"messages": [user("q"), assistant(None, tool_calls=[{"name": "f", "kw": {}}])]}, "no arguments"),
        ("qwen3", {"messages": [user("q"), assistant([{"type": "tool_use", "name": "f"}])]}, "part of type tool_use"),
        ("qwen3", {"messages": [user("q"), assistant("a")], "tools": ["hours"]}, "has a tool without a name"),
    ],
)
def test_a_mixed_file_is_not_trained_without_its_tool_calls(family: str, row: dict[str, Any], sentence: str) -> None:
    assert sentence in get_refusal([OTHER_ROW, row], family)


@pytest.mark.parametrize("key", ["text", "value", "content"])
def test_parts_of_a_message(key: str) -> None:
    messages = [user([{"type": "text", key: "q"}, {"type": "input_text", key: "r"}]), assistant([{key: "a"}])]
    assert teach({"messages": messages, "system": [{"text": "s"}]}) == ["S:s$ U:qr$ A:«a$»"]


def test_the_answers_of_a_history_are_learned() -> None:
    row = {"system": "s", "history": [["q", "a"]], "instruction": "r", "input": "", "output": "b"}
    assert teach(row) == ["S:s$ U:q$ A:«a$» U:r$ A:«b$»"]
    assert "--prompt" in get_refusal([row | {"history": "Long ago"}])


@pytest.mark.parametrize(
    "row",
    [
        {"messages": [user("<image>What is this?"), assistant("WRONG")], "images": ["cat.jpg"]},
        {"messages": [user([{"type": "image_url", "image_url": {"url": "cat.jpg"}}]), assistant("WRONG")]},
        {"messages": [user("What is this?", images=["cat.jpg"]), assistant("WRONG")]},
    ],
)
def test_an_answer_about_an_image_is_not_learned(row: dict[str, Any]) -> None:
    prepared = prepare_rows([row, {"prompt": "q", "completion": "a", "images": []}])
    assert taught(prepared) == ["U:q$ A:«a$»"]
    assert re.search("Dropped row 1 of a.jsonl: .* an image", report_text(prepared))
    assert "ignore" not in get_refusal([row])


def test_all_that_a_chat_does_not_use_is_named() -> None:
    messages = [system("s"), assistant("Hi"), user("q", name="Ann"), assistant([text_part("a", lang="en")]), user("r")]
    prepared = prepare_rows([{"messages": messages, "system": "t", "id\x1b[2J": 1}])
    assert taught(prepared) == ["S:s$ A:«Hi$» U:q$ A:«a$»"]
    assert prepared.report.sentences()[4:] == [
        "In 1 row, messages after the last answer are not used.",
        "Columns not used: id\\x1b[2J, system.",
        "Message keys not used: lang, name.",
    ]


@pytest.mark.parametrize(
    "row",
    [
        {"messages": "", "instruction": "q", "output": None, "response": "a", "system": "s"},
        {"text": json.dumps([user("q", file="a.py"), assistant("a")]), "system": "s"},
    ],
    ids=["a table of several formats", "a chat in a column of text"],
)
def test_a_row_is_read_by_what_it_holds(row: dict[str, Any]) -> None:
    assert teach(row) == ["S:s$ U:q$ A:«a$»"]


def test_a_formatted_text_does_not_stand_in_for_an_empty_answer() -> None:
    assert "the column output is empty" in get_refusal([{"instruction": "q", "output": "", "text": "### q ###"}])


def test_a_chat_that_pandas_wrote_to_csv() -> None:
    file = io.StringIO()
    csv.writer(file).writerows(
        [["", "messages"], [0, [user("q"), assistant("WRONG", weight=0), user("r"), assistant("a")]]]
    )
    prepared = prepare_with(
        write("a.csv", file.getvalue()), get_tokenizer("smollm2"), validation=[OTHER_ROW], max_seq_len=512
    )
    assert taught(prepared) == ["U:q$ A:WRONG$ U:r$ A:«a$»"]


# ---- The text is formatted already.

LLAMA_CHAT = "<|start_header_id|>user<|end_header_id|>\n\nq<|eot_id|><|start_header_id|>assistant<|end_header_id|>\n\n"
CHATML = "<|im_start|>user\nq<|im_end|>\n<|im_start|>assistant\n"


@pytest.mark.parametrize(
    ("family", "text", "wanted"),
    [
        ("mistral", "a", "<s>«a</s>»"),
        ("mistral", "<s>a</s>", "<s>«a</s>»"),
        ("mistral", "<s><s>a</s>\n</s>\n", "<s>«a</s>»"),
        ("llama3", f"<|begin_of_text|>{LLAMA_CHAT}a<|eot_id|>", f"<|begin_of_text|>«{LLAMA_CHAT}a<|eot_id|>»"),
        ("llama3", f"{LLAMA_CHAT}a<|eot_id|><|end_of_text|>", f"<|begin_of_text|>«{LLAMA_CHAT}a<|eot_id|>»"),
        ("llama3", f"{LLAMA_CHAT}a", f"<|begin_of_text|>«{LLAMA_CHAT}a<|eot_id|>»"),
        ("smollm2", f"{CHATML}a<|im_end|>\n", "<|im_start|>«user\nq$ A:a$»"),
        ("smollm2", "It is<|endoftext|>", "It« is<|endoftext|>»"),
    ],
)
def test_a_text_has_one_start_token_and_one_end_token(family: str, text: str, wanted: str) -> None:
    assert teach({"text": text}, family=family) == [wanted]


@pytest.mark.parametrize(
    ("family", "prompt", "completion", "wanted"),
    [
        ("smollm2", "q", "a<|im_end|>", "U:q$ A:«a$»"),
        ("smollm2", "q", "a</s>", "U:q$ A:«a$»"),
        ("smollm2", "q", "<s>a</s>", "U:q$ A:«<s>a</s>$»"),
        ("smollm2", "q", '<s id="1">a</s>', 'U:q$ A:«<s id="1">a</s>$»'),
        ("mistral", "q</s> is<s>?", "a", "<s>[INST] q</s> is<s>?[/INST]« a</s>»"),
        ("mistral", "<s>q", "a</s>", "<s>[INST] q[/INST]« a</s>»"),
        ("smollm2", CHATML, "a<|im_end|>", "U:q$ A:«a$»"),
        ("mistral", "<s>[INST] q[/INST]", " a", "<s>[INST] q[/INST]« a</s>»"),
        ("llama3", LLAMA_CHAT, "a", f"<|begin_of_text|>{LLAMA_CHAT}«a<|eot_id|>»"),
    ],
)
def test_a_pair_is_formatted_once(family: str, prompt: str, completion: str, wanted: str) -> None:
    assert teach({"prompt": prompt, "completion": completion}, family=family) == [wanted]


def test_the_quote_says_what_formatted_text_teaches() -> None:
    prepared = prepare_rows([{"text": f"{CHATML}a"}])
    assert prepared.chat
    assert "user turns" in report_text(prepared)
    assert "<|eot_id|> belongs to another model's format" in report_text(prepare_rows([{"text": f"{LLAMA_CHAT}a"}]))
    row = {"prompt": "What is <|im_end|>?", "completion": "a"}
    assert "a message contains <|im_end|>, which the model reads as a special" in report_text(prepare_rows([row]))


def test_rows_of_text_stay_whole() -> None:
    texts = [f"It {number}" + " noon" * (10 * number) for number in range(1, 60)]
    prepared = prepare_rows([{"text": text} for text in texts])
    assert prepared.corpus.seq_len > 590
    assert taught(prepared) == sorted(f"It«{text[2:]}$»" for text in texts)


def tokenize(text: str) -> list[int]:
    return list(get_tokenizer("mistral").encode(text, add_special_tokens=False))


IDS = tokenize("<s>qa</s>")
PAD, END = tokenize("<pad></s>")


@pytest.mark.parametrize(
    "row",
    [
        {"input_ids": IDS, "labels": [-100, -100, *IDS[2:]], "text": "WRONG"},
        {"input_ids": json.dumps(IDS), "completion_mask": [0, 0, 1, 1]},
        {"input_ids": IDS, "assistant_masks": [0, 0, 1, 1], "completion_mask": [0, 1, 1, 1], "seq_lengths": [4]},
        {"input_ids": [END, *IDS, 7], "labels": [END, -100, -100, *IDS[2:], 7], "attention_mask": [0, 1.0, 1, 1, 1, 0]},
        {"input_ids": [*IDS, END, PAD, PAD], "loss_mask": [0, 0, 1, 1, 0, 0, 0]},
        {"input_ids": IDS[:1] + IDS, "labels": [-100, -100, -100, *IDS[2:]], "position_ids": [0, 1, 2, 3, 4]},
    ],
    ids=["labels", "mask", "two masks", "attention mask", "padding", "two start tokens"],
)
def test_ready_token_ids(row: dict[str, Any]) -> None:
    prepared = prepare_rows([row], "mistral")
    assert taught(prepared, "mistral") == ["<s>q«a</s>»"]
    assert "token ids" in report_text(prepared)


def test_token_ids_without_labels_are_all_learned_and_get_no_further_token() -> None:
    prepared = prepare_rows([{"input_ids": IDS[:3]}], "mistral")
    assert taught(prepared, "mistral") == ["<s>«qa»"]
    assert "EOS" in report_text(prepared)


@pytest.mark.parametrize(
    ("row", "sentence"),
    [
        ({"input_ids": IDS, "labels": [*IDS[1:], -100]}, "without a shift"),
        ({"input_ids": IDS, "labels": IDS[2:]}, "has 4 token ids and 2 values in labels"),
        ({"input_ids": [1, 2**70]}, "tokenize with this model's tokenizer"),
        ({"input_ids": [1, -100]}, "has the token id -100"),
        ({"input_ids": IDS * 2, "position_ids": [0, 1, 2, 3] * 2}, "several packed examples"),
        ({"input_ids": IDS * 2, "seq_lengths": [4, 4]}, "several packed examples"),
        ({"input_ids": IDS * 2, "attention_mask": [1] * 4 + [2] * 4}, "several packed examples"),
        ({"input_ids": IDS, "labels": [-100] * 4}, "masked"),
        ({"input_ids": IDS, "attention_mask": [0] * 4}, "masked"),
        ({"input_ids": IDS, "loss_mask": [-100, -100, 1, 1]}, "0 and 1"),
        ({"input_ids": [IDS]}, "is not a list of integers"),
    ],
)
def test_token_ids_that_cannot_be_trained(row: dict[str, Any], sentence: str) -> None:
    assert sentence in get_refusal([row], "mistral")


# ---- The quote shows an example.


def test_the_example_is_what_the_corpus_holds() -> None:
    long_answer = "a\x1b" + "b" * 600
    prepared = prepare_rows(
        [{"messages": [user("q"), assistant("WRONG", weight=0), user("r"), assistant(long_answer)]}]
    )
    shown = "".join(f"«{span.text}»" if span.learned else span.text for span in prepared.report.example)
    assert [shown] == marked_texts(prepared.corpus.train, get_tokenizer("smollm2"))
    *reads, learns = prepared.report.example_lines(1000)[1:]
    assert reads[0] == "reads  <|im_start|>system\\nYou are small.<|im_end|>\\n"
    assert reads[2] == "       <|im_start|>assistant\\nWRONG<|im_end|>\\n"
    assert re.fullmatch(r"learns a\\x1bb+ \[\.\.\. 312 characters \.\.\.\] b+<\|im_end\|>", learns)
