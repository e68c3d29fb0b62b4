"""Rows with the same prompt stay on one side of the validation split, or the report says that they do not."""

import re
from pathlib import Path
from typing import Any

import pytest

from sentinel_market.engine.corpus.sequences import Sequences, token_ids
from sentinel_market.engine.corpus.shards import make_shard_reader, open_local_shards
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.prepare import PreparedData
from testbed.preparing import prepare_with
from tests.unit.train.data.support import assistant, jsonl, report_text, user, write

TOKENIZER = byte_tokenizer()


@pytest.fixture(autouse=True)
def own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def make_row(form: str, question: str, answer: str) -> dict[str, Any]:
    turn = [user(question), assistant(answer)]
    question_ids = TOKENIZER.encode(question)
    answer_ids = TOKENIZER.encode(answer)
    forms: dict[str, dict[str, Any]] = {
        "completion": {"prompt": question, "completion": answer},
        "two turns": {"messages": [*turn, user("Sure?"), assistant("Yes.")]},
        "greeting": {"messages": [user("Hi"), assistant("Hello"), *turn]},
        "segments": {"segments": [{"text": question, "label": False}, {"text": answer, "label": True}]},
        "ids": {"input_ids": question_ids + answer_ids, "labels": [-100] * len(question_ids) + answer_ids},
    }
    return forms[form]


def make_rows(answers: str, form: str = "completion", *, questions: int = 20) -> list[dict[str, Any]]:
    """Return a row for each question and each letter of `answers`."""
    return [make_row(form, f"Q{number:02}?", answer) for answer in answers for number in range(questions)]


def run(data: Any, **settings: Any) -> PreparedData:
    return prepare_with(data, TOKENIZER, **{"max_seq_len": 64, "validation": 0.2} | settings)


def find_questions(sequences: Sequences) -> set[str]:
    return set(re.findall(r"Q\d\d", TOKENIZER.decode(token_ids(sequences.tokens).flatten())))


def assert_no_leak(validated: PreparedData, trained: PreparedData) -> None:
    corpus = trained.corpus
    read_shard = make_shard_reader(
        open_local_shards(corpus), seq_len=corpus.seq_len, vocab_size=len(TOKENIZER), max_bytes=corpus.shard_bytes
    )
    questions = find_questions(validated.corpus.validation)
    assert questions
    for part in (corpus.train, *map(read_shard, corpus.shards)):
        assert questions.isdisjoint(find_questions(part))
    assert not any("prompt" in warning for warning in validated.report.warnings())


@pytest.mark.parametrize("form", ["completion", "two turns", "greeting", "segments", "ids"])
def test_the_answers_to_one_prompt_stay_on_one_side(form: str) -> None:
    prepared = run(make_rows("abcdef", form))

    assert_no_leak(prepared, prepared)
    assert len(prepared.samples) == 24
    assert not prepared.report.dropped


def test_a_later_block_does_not_train_on_a_validation_prompt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.data.reading.BLOCK_TOKENS", 20 * 64)
    monkeypatch.setattr("sentinel_market.engine.config.spec.SHARD_TOKENS", 128)
    prepared = run(make_rows("abc"))

    assert prepared.corpus.shards
    assert_no_leak(prepared, prepared)
    assert [len(rows) for rows in prepared.report.dropped.values()] == [8]


def test_another_source_does_not_train_on_a_validation_prompt() -> None:
    prepared = run([write(f"{answer}.jsonl", jsonl(make_rows(answer))) for answer in "ab"])
    assert_no_leak(prepared, prepared)


def test_a_later_stage_does_not_validate_on_a_trained_prompt() -> None:
    first = run(make_rows("a", questions=16), validation=0)
    second = run(make_rows("b"), earlier_data=[first.corpus.digest])

    assert_no_leak(second, first)
    assert len(find_questions(second.corpus.train)) == 16
    assert not second.report.repeated_tokens


def test_a_prompt_that_nearly_all_rows_share_is_in_both_splits() -> None:
    poems = [make_row("completion", "Poem", f"{number:02}") for number in range(76)]
    first = run(poems[:38] + make_rows("a", questions=2))
    second = run(poems[38:] + make_rows("b", questions=2), earlier_data=[first.corpus.digest])

    for prepared in (first, second):
        assert len(prepared.samples) == 8
        assert "shared prompt" in report_text(prepared)
        assert not prepared.report.warnings()


def test_greetings_do_not_join_chats() -> None:
    rows = []
    for number in range(40):
        opening = [user(["Hi", "Yo"][number % 2]), assistant(f"Hello {number:02}")]
        rows.append({"messages": [*opening, user(f"Q{number:02}?"), assistant("a")]})
    assert len(run(rows).samples) == 8


@pytest.mark.parametrize("origin", ["file", "column", "earlier stage"])
def test_a_given_validation_set_with_trained_prompts_gets_a_warning(origin: str) -> None:
    train = make_rows("a")
    validation = make_rows("b", questions=22)[-5:]
    if origin == "file":
        prepared = run(train, validation=write("own.jsonl", jsonl(validation)))
    elif origin == "column":
        prepared = run(train + [row | {"split": "dev"} for row in validation], validation="")
    else:
        earlier = run(train, validation=0).corpus.digest
        prepared = run(make_rows("c", questions=10), validation=validation, earlier_data=[earlier])

    (warning,) = prepared.report.warnings()
    assert "3 validation rows" in warning
    assert prepared.report.leaked_rows[0] in warning
    assert prepared.report.leaked_rows[0] not in prepared.report.warnings(is_public=True)[0]
    assert len(prepared.samples) == 5
    assert not prepared.report.dropped
