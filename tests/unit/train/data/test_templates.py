"""Tokens and loss masks equal those of ``apply_chat_template``, and a template that loses something is refused."""

import copy
from typing import Any

import pytest

from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.utils.errors import ConfigError
from testbed.preparing import prepare_with
from tests.unit.train.data.support import (
    OTHER_ROW,
    assistant,
    get_refusal,
    marked_texts,
    prepare_rows,
    report_text,
    split_answers,
    system,
    unpack_tokens,
    user,
)
from tests.unit.train.data.templates import MARKED_TEMPLATES, get_tokenizer

TOOLS = [{"type": "function", "function": {"name": "hours", "parameters": {"shop": {"type": "integer"}}}}]


def call(shop: int) -> dict[str, Any]:
    return {"id": f"call0000{shop}", "type": "function", "function": {"name": "hours", "arguments": {"shop": shop}}}


def result(shop: int) -> dict[str, Any]:
    return {"role": "tool", "content": f'It "opens"\nat {shop} ö', "tool_call_id": f"call0000{shop}"}


CHATS: dict[str, dict[str, Any]] = {
    "one turn": {"messages": [user("What is the time?"), assistant("It is noon.")]},
    "white space and other scripts": {"messages": [user(" 你好 \n"), assistant("\n\nÄh 🙂 noon.\n")]},
    "three turns": {
        "messages": [user("1?"), assistant("It is"), user("2?"), assistant("2"), user("2?"), assistant("2")]
    },
    "system": {"messages": [system("Be brief."), user("1?"), assistant("One."), user("2?"), assistant("Two.")]},
    "reasoning": {"messages": [user("1?"), assistant("One.", reasoning_content="THOUGHT")]},
    "reasoning twice": {
        "messages": [
            *(user("1?"), assistant("One.", reasoning_content="THOUGHT 1")),
            *(user("2?"), assistant("Two.", reasoning_content="THOUGHT 2")),
        ]
    },
    "reasoning in the text": {
        "messages": [user("1?"), assistant("<think>THOUGHT</think>One."), user("2?"), assistant("Two.")]
    },
    "tools without a call": {"tools": TOOLS, "messages": [user("Book a table."), assistant("I cannot.")]},
    "a call and its result": {
        "tools": TOOLS,
        "messages": [
            *(user("When?"), assistant("", tool_calls=[call(1)]), result(1), assistant("At 1.")),
            *(user("Thanks."), assistant("Welcome.")),
        ],
    },
    "two calls": {
        "tools": TOOLS,
        "messages": [user("When?"), assistant("", tool_calls=[call(1), call(2)]), result(1), result(2), assistant("1")],
    },
    "text beside a call": {
        "tools": TOOLS,
        "messages": [user("When?"), assistant("I will look.", tool_calls=[call(1)])],
    },
    "reasoning and a call": {
        "tools": TOOLS,
        "messages": [
            *(user("When?"), assistant("", tool_calls=[call(1)], reasoning_content="THOUGHT 1"), result(1)),
            assistant("At 1.", reasoning_content="THOUGHT 2"),
        ],
    },
}
_WITH_REASONING = ("reasoning", "reasoning twice", "reasoning and a call")
REFUSED = {
    **{(family, chat): "reasoning steps" for family in ("smollm2", "llama3", "mistral") for chat in _WITH_REASONING},
    **{("smollm2", chat): "has tools" for chat, row in CHATS.items() if "tools" in row},
    ("llama3", "two calls"): "(One call at a time)",
    ("llama3", "text beside a call"): "answers with both text and tool calls",
    ("mistral", "text beside a call"): "answers with both text and tool calls",
}


def reference_answers(family: str, row: dict[str, Any]) -> list[tuple[list[int], list[int]]]:
    """Return for each answer its prompt, and the tokens that ``apply_chat_template`` marks as the assistant's."""
    tokenizer = get_tokenizer(family)
    options = {"tools": row.get("tools"), "chat_template": MARKED_TEMPLATES[family]}
    answers = []
    for index, message in enumerate(row["messages"]):
        if message["role"] != "assistant":
            continue
        encoded = tokenizer.apply_chat_template(
            row["messages"][: index + 1], return_assistant_tokens_mask=True, **options
        )
        prompt, answer = split_answers(encoded["input_ids"], encoded["assistant_masks"])[-1]
        if family == "mistral":  # Its system message is in the prompt only while no answer follows.
            prompt = tokenizer.apply_chat_template(row["messages"][:index], **options)["input_ids"]
        answers.append((prompt, answer))
    return answers


@pytest.mark.parametrize("chat", CHATS)
@pytest.mark.parametrize("family", MARKED_TEMPLATES)
def test_each_answer_has_the_prompt_and_the_mask_of_apply_chat_template(family: str, chat: str) -> None:
    if (family, chat) in REFUSED:
        sentence = get_refusal([CHATS[chat]], family)
        assert REFUSED[family, chat] in sentence
        assert "such as Qwen/Qwen3-0.6B" in sentence
        return
    documents = unpack_tokens(prepare_rows([CHATS[chat]], family).corpus.train)
    answers = [answer for ids, learned in documents for answer in split_answers(ids, learned)]
    references = reference_answers(family, CHATS[chat])
    tokenizer = get_tokenizer(family)
    if family == "llama3" or (family, chat) == ("smollm2", "white space and other scripts"):
        # Here the answer changes the prompt's last tokens in the reference. Training keeps those of inference.
        texts = [sorted(tokenizer.decode(prompt + answer) for prompt, answer in side) for side in (answers, references)]
        assert texts[0] == texts[1]
        generation_prompt = tokenizer.apply_chat_template([user("q")], add_generation_prompt=True)["input_ids"]
        assert all(prompt[-4:] == generation_prompt[-4:] for prompt, _ in answers)
    else:
        assert sorted(answers) == sorted(references)


@pytest.mark.parametrize(("family", "count"), [("smollm2", 1), ("llama3", 1), ("mistral", 1), ("qwen3", 3)])
def test_a_chat_is_one_document_unless_the_template_rewrites_it(family: str, count: int) -> None:
    assert len(unpack_tokens(prepare_rows([CHATS["three turns"]], family).corpus.train)) == count


def test_a_moved_system_message_does_not_make_the_question_an_answer() -> None:
    assert marked_texts(prepare_rows([CHATS["system"]], "mistral").corpus.train, get_tokenizer("mistral")) == [
        "<s>[INST] 1?[/INST] One.</s>[INST] Be brief.\n\n2?[/INST]« Two.</s>»",
        "<s>[INST] Be brief.\n\n1?[/INST]« One.</s>»",
    ]


@pytest.mark.parametrize(
    ("chat", "drops", "is_empty"),
    [("reasoning twice", True, False), ("reasoning in the text", True, True), ("reasoning and a call", False, False)],
)
def test_the_quote_says_what_becomes_of_reasoning(chat: str, drops: bool, is_empty: bool) -> None:
    other_row = {"prompt": "q", "completion": "a", "reasoning": "THOUGHT"}
    report = report_text(prepare_rows([CHATS[chat]], "qwen3", other_row=other_row))
    assert ("In 1 row, the chat template drops the reasoning of earlier answers" in report) == drops
    assert ("learns to leave its <think> block empty" in report) == is_empty


def test_template_arguments_of_a_row_reach_the_template() -> None:
    row = CHATS["one turn"] | {"chat_template_kwargs": {"enable_thinking": False, "tokenize": True}}
    prepared = prepare_rows([row], "qwen3")
    (text,) = marked_texts(prepared.corpus.train, get_tokenizer("qwen3"))
    assert text.endswith("assistant\n<think>\n\n</think>\n\n«It is noon.<|im_end|>»")
    assert "In 1 row, the chat template does not read tokenize." in report_text(prepared)


def with_template(template: Any) -> Any:
    tokenizer = copy.deepcopy(get_tokenizer("smollm2"))
    tokenizer.chat_template = template
    return tokenizer


def loop(turn: str, condition: str = "true", prompt: str = "a:") -> str:
    ending = "{{ '" + prompt + "' if add_generation_prompt }}"
    return "{% for m in messages if " + condition + " %}{{ m.role[0] }}:" + turn + "<|im_end|>{% endfor %}" + ending


@pytest.mark.parametrize(
    ("template", "chat", "sentence"),
    [
        (loop("{{ m.content if m.role == 'user' }}"), "one turn", "has answers, whose text the model's"),
        (loop("{{ m.content }}", "m.role != 'system'"), "system", "has system messages, which the model's"),
        (loop("{{ m.content.split('</think>')[-1] }}"), "reasoning in the text", "has reasoning steps in <think>"),
        ("{{ tools }}" + loop("{{ m.content }}"), "two calls", "has tool calls, which the model's"),
        (
            "{{ tools }}" + loop("{{ m.content }}{{ m.tool_calls }}", "m.role != 'tool'"),
            "two calls",
            "has tool messages, which the model's",
        ),
        (
            "{{ tools }}" + loop("{{ m.content }}{{ m.tool_calls[0].function.name if m.tool_calls }}"),
            "a call and its result",
            "has tool calls, which the model's",
        ),
        ("{{ messages | reverse | map(attribute='content') | join('|') }}", "one turn", "whose start cannot be found"),
        ("{% if %}", "one turn", "chat template, which is broken"),
        (None, "two calls", "has tools, which the model's"),
    ],
    ids=["answer", "system", "think", "calls", "results", "arguments", "order", "broken", "no template"],
)
def test_a_template_that_loses_a_part_is_refused(template: str | None, chat: str, sentence: str) -> None:
    with pytest.raises(ConfigError, match=f"^row 1 of the list .*{sentence}"):
        prepare_with([CHATS[chat], OTHER_ROW], with_template(template), max_seq_len=512)


@pytest.mark.parametrize(
    ("template", "wanted"),
    [
        (loop("{{ m.content }}", prompt="a:<think>"), "u:q<|im_end|>a:<think>«</think>b<|im_end|>»"),
        (
            loop("{{ m.content }}") + "{{ '\n<|endoftext|>' if not add_generation_prompt }}",
            "u:q<|im_end|>a:«b<|im_end|>»",
        ),
        ({"default": loop("{{ m.content }}"), "tool_use": "unused"}, "u:q<|im_end|>a:«b<|im_end|>»"),
    ],
    ids=["the prompt opens a think block", "a second end token closes the chat", "named templates"],
)
def test_odd_templates_teach_the_answer_and_one_end_token(template: Any, wanted: str) -> None:
    tokenizer = with_template(template)
    prepared = prepare_with([{"prompt": "q", "completion": "b"}], tokenizer, validation=[OTHER_ROW], max_seq_len=512)
    assert marked_texts(prepared.corpus.train, tokenizer) == [wanted]


def test_rows_with_tools_get_the_template_for_tools() -> None:
    tokenizer = with_template({"default": loop("{{ m.content }}"), "tool_use": get_tokenizer("qwen3").chat_template})
    prepared = prepare_with([CHATS["tools without a call"]], tokenizer, validation=[OTHER_ROW], max_seq_len=512)
    assert marked_texts(prepared.corpus.train, tokenizer)[0].startswith("<|im_start|>system\nTools: ")


def test_an_end_token_that_is_not_marked_as_special_is_not_doubled() -> None:
    tokenizer = copy.deepcopy(get_tokenizer("mistral"))
    tokenizer.add_tokens(["<|im_end|>"])
    tokenizer.chat_template = loop("{{ m.content }}")
    prepared = prepare_with([{"prompt": "q", "completion": "b"}], tokenizer, validation=[OTHER_ROW], max_seq_len=512)
    assert marked_texts(prepared.corpus.train, tokenizer) == ["u:q<|im_end|>a:«b<|im_end|>»"]


def test_an_answer_ends_with_the_token_of_the_template() -> None:
    encoder = Encoder(get_tokenizer("llama3"))
    assert encoder.decode([encoder.end_of_answer_id, encoder.end_id]) == "<|eot_id|><|end_of_text|>"
