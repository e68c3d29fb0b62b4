"""What preference pairs teach, token by token."""

from __future__ import annotations

from typing import Any

import pytest

from sentinel_market.engine.corpus.sequences import Sequences, are_pairs
from sentinel_market.train.data.prepare import PreparedData
from testbed.preparing import prepare_with
from tests.unit.train.data.support import assistant, get_refusal, marked_texts, prepare_rows, report_text, system, user
from tests.unit.train.data.templates import get_tokenizer

PAIR = {"prompt": "q", "chosen": "good", "rejected": "bad"}
DPO: dict[str, Any] = {"pairs": True, "other_row": PAIR | {"prompt": "Other?"}}
GOOD, BAD = assistant("good"), assistant("bad")
EARLIER = [user("p"), assistant("a"), user("q")]
_SHORT_FORMS = {
    "<|im_start|>system\nYou are small.<|im_end|>\n": "",
    "<|im_start|>system\n": "S:",
    "<|im_start|>user\n": "U:",
    "<|im_start|>assistant\n": "A:",
    "<|im_end|>": "$",
    "\n": "",
}


def decode_sides(part: Sequences, row: int = 0) -> list[str]:
    """Return the two documents of a row in their order, with short role marks and the learned part in «»."""
    assert are_pairs(part.tokens, part.targets)
    border = int(part.tokens[row].argmin())
    texts = []
    for columns in (slice(border), slice(border, None)):
        tokens = part.tokens[row : row + 1, columns]
        side = Sequences(tokens.where(tokens >= 0, ~tokens), part.targets[row : row + 1, columns])
        (text,) = marked_texts(side, get_tokenizer("smollm2"))
        for long, short in _SHORT_FORMS.items():
            text = text.replace(long, short)
        texts.append(text)
    return texts


def prepare_pairs(rows: list[Any], **settings: Any) -> PreparedData:
    return prepare_rows(rows, **DPO | settings)


FORMATS: dict[str, tuple[dict[str, Any], str]] = {
    "TRL standard": (PAIR, "U:q$"),
    "TRL conversational": ({"prompt": EARLIER, "chosen": [GOOD], "rejected": [BAD]}, "U:p$A:a$U:q$"),
    "TRL implicit prompt": ({"chosen": [*EARLIER, GOOD], "rejected": [*EARLIER, BAD]}, "U:p$A:a$U:q$"),
    "repeated prompt": ({"prompt": [user("q")], "chosen": [user("q"), GOOD], "rejected": [user("q"), BAD]}, "U:q$"),
    "UltraFeedback": (
        {"prompt": "q", "chosen": [user("q"), GOOD], "rejected": [user("q"), BAD], "messages": [user("q"), GOOD]},
        "U:q$",
    ),
    "OpenAI": (
        {"input": {"messages": [system("s"), user("q")]}, "preferred_output": [GOOD], "non_preferred_output": [BAD]},
        "S:s$U:q$",
    ),
    "ShareGPT": (
        {
            "conversations": [{"from": "human", "value": "q"}],
            "chosen": {"from": "gpt", "value": "good"},
            "rejected": {"from": "gpt", "value": "bad"},
        },
        "U:q$",
    ),
    "Alpaca": (
        {"instruction": "q", "input": "i", "history": [["p", "a"]], "chosen": "good", "rejected": "bad"},
        "U:p$A:a$U:qi$",
    ),
    "Orca": ({"system": "s", "question": "q", "chosen": "good", "rejected": "bad"}, "S:s$U:q$"),
    "ms-swift": ({"messages": [*EARLIER, GOOD], "rejected_response": "bad"}, "U:p$A:a$U:q$"),
    "Stack Exchange": ({"question": "q", "response_j": "good", "response_k": "bad"}, "U:q$"),
}


@pytest.mark.parametrize(("row", "prompt"), FORMATS.values(), ids=FORMATS)
def test_each_format_gives_the_chosen_and_then_the_rejected_answer(row: dict[str, Any], prompt: str) -> None:
    assert decode_sides(prepare_pairs([row]).corpus.train) == [f"{prompt}A:«good$»", f"{prompt}A:«bad$»"]


def test_the_prompt_of_two_texts_is_their_common_beginning() -> None:
    prepared = prepare_pairs([{"chosen": "The sky is blue.", "rejected": "The sky is green."}])
    assert decode_sides(prepared.corpus.train) == ["The sky is «blue.$»", "The sky is «green.$»"]


def test_all_answers_count_from_where_two_chats_part() -> None:
    row = {"chosen": [user("q"), GOOD, user("r"), GOOD], "rejected": [user("q"), BAD, user("r"), BAD]}
    assert decode_sides(prepare_pairs([row]).corpus.train) == ["U:q$A:«good$»U:r$A:«good$»", "U:q$A:«bad$»U:r$A:«bad$»"]


def test_other_columns_are_named_by_a_map() -> None:
    row = {"ask": "q", "better": "good", "worse": "bad", "id": 1}
    assert "--map prompt=COLUMN,chosen=COLUMN,rejected=COLUMN" in get_refusal([row], **DPO)
    mapping = "prompt=ask,chosen=better,rejected=worse"
    prepared = prepare_pairs([row], mapping=mapping, other_row=row | {"ask": "Other?"})
    assert decode_sides(prepared.corpus.train) == ["U:q$A:«good$»", "U:q$A:«bad$»"]
    assert "Columns not used: id." in report_text(prepared)
    assert "add --objective dpo" in get_refusal([row], mapping=mapping)


@pytest.mark.parametrize("start", ["", "It is "])
def test_an_unknown_prompt_column_is_not_left_out(start: str) -> None:
    row = {"ask": "q", "chosen": f"{start}good", "rejected": f"{start}bad"}
    assert "'ask'" in get_refusal([row], **DPO)


def test_a_map_that_names_a_missing_column_is_refused_with_its_name() -> None:
    row = {"prompt": "q", "chosen": "good", "rejected": "bad"}
    assert "no column nope" in get_refusal([row], mapping="chosen=nope", **DPO)


def test_pairs_without_the_objective_point_to_it() -> None:
    assert "add --objective dpo" in get_refusal([PAIR])


@pytest.mark.parametrize(
    ("row", "reason"),
    [
        (PAIR | {"rejected": "good"}, "are the same"),
        (PAIR | {"rejected": "good<|im_end|>"}, "are the same"),
        ({"chosen": "A text.", "rejected": "A text."}, "are the same"),
        (PAIR | {"rejected": None}, "the column rejected is empty"),
        (PAIR | {"prompt": ""}, "the column prompt is empty"),
        (PAIR | {"weight": 0}, "the column weight"),
        ({"chosen": [user("q"), GOOD], "rejected": [user("r"), BAD]}, "do not answer the same prompt"),
        ({"chosen": [user("q"), GOOD, user("r"), GOOD], "rejected": [user("q"), GOOD]}, "do not answer the same"),
        ({"chosen": "good", "rejected": [user("q"), BAD]}, "one side of the pair is a chat"),
        ({"prompt": "q", "completion": "a", "chosen": True, "rejected": False}, "lacks the columns"),
        (PAIR | {"rejected": "bad " * 300}, "together are longer than 200 tokens"),
    ],
)
def test_a_row_that_is_no_usable_pair_is_dropped(row: dict[str, Any], reason: str) -> None:
    prepared = prepare_pairs([PAIR, row], seq_len=200)
    assert len(prepared.corpus.train) == 1
    assert reason in report_text(prepared)


@pytest.mark.slow
def test_pairs_of_one_prompt_are_never_in_both_parts() -> None:
    rows = [{"prompt": f"q{number % 20}", "chosen": f"a{number}", "rejected": "bad"} for number in range(100)]
    corpus = prepare_with(rows, get_tokenizer("smollm2"), max_seq_len=1024, validation=0.2, pairs=True).corpus
    train, validation = (
        {decode_sides(part, row)[0].partition("«")[0] for row in range(len(part))}
        for part in (corpus.train, corpus.validation)
    )
    assert train.isdisjoint(validation)
    assert len(corpus.train) + len(corpus.validation) == 100
