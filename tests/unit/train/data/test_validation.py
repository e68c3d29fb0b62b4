"""The validation set has the size that the user asks for, or the quote warns."""

from typing import Any

import pytest

from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.prepare import PreparedData
from sentinel_market.utils.errors import ConfigError
from testbed.preparing import prepare_with
from tests.unit.train.data.support import OTHER_ROW, assistant, jsonl, prepare_rows, user, write

TOKENIZER = byte_tokenizer()
FACTS = [{"prompt": f"Who sits in room {room:02}?", "completion": f"Person {room:02}."} for room in range(40)]


def run(data: Any, **settings: Any) -> PreparedData:
    return prepare_with(data, TOKENIZER, **{"max_seq_len": 512} | settings)


def share(prepared: PreparedData) -> float:
    report = prepared.report
    return report.validation_tokens / (report.tokens + report.validation_tokens)


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("max_seq_len", [512, 32_768])
def test_a_text_that_is_most_of_the_data_is_divided(max_seq_len: int, seed: int) -> None:
    rows = [{"text": f"Note {number}. " + "word " * (5 if number else 4000)} for number in range(6)]
    prepared = run(rows, seed=seed, max_seq_len=max_seq_len)
    assert 0.04 < share(prepared) < 0.06
    assert not prepared.report.warnings()


@pytest.mark.parametrize("seed", range(20))
def test_a_long_answer_does_not_swell_the_validation_part(seed: int) -> None:
    rows = [*FACTS[:20], {"prompt": "Tell all.", "completion": "a" * 400}]
    assert 0.15 < share(run(rows, seed=seed, seq_len=512, validation=0.2)) < 0.25


@pytest.mark.parametrize("validation", [0.1, "0.1", ".1", "10%", "1e-1"])
def test_a_share_is_honoured(validation: Any) -> None:
    assert len(run(FACTS, validation=validation).samples) == 4


@pytest.mark.parametrize("validation", [1, "100", "-0.1", "100%", float("nan")])
def test_a_number_that_is_no_share_is_named(validation: Any) -> None:
    with pytest.raises(ConfigError, match=f"--validation {validation}"):
        run(FACTS, validation=validation)


@pytest.mark.parametrize("validation", [0, "0"])
@pytest.mark.parametrize("rows", [FACTS, [{"text": "One text."}]])
def test_everything_can_be_trained_on(rows: list[Any], validation: Any) -> None:
    prepared = run(rows, validation=validation)
    data, seq_len = prepared.corpus.to_bytes(), prepared.corpus.seq_len
    corpus = Corpus.from_bytes(data, seq_len=seq_len, vocab_size=len(TOKENIZER))
    assert len(corpus.train) == len(rows)
    assert len(corpus.validation) == 0
    assert prepared.samples == []
    assert prepared.report.sentences()
    assert not prepared.report.warnings()


@pytest.mark.parametrize(("validation", "num_validation"), [(0, 0), (0.2, 4)])
def test_a_share_replaces_the_own_split_which_is_still_not_trained_on(validation: float, num_validation: int) -> None:
    write("d/train.jsonl", jsonl([*FACTS[:20], FACTS[20] | {"split": "test"}]))
    write("d/test.jsonl", jsonl(FACTS[21:]))
    prepared = run("d", validation=validation)
    assert len(prepared.corpus.train) == 20 - num_validation
    assert len(prepared.samples) == num_validation
    assert "d/test.jsonl" in prepared.report.left_out[0]


def test_sizes_that_nobody_expects_get_a_warning() -> None:
    assert run(FACTS[:2]).report.warnings()
    assert run(FACTS[:5], validation=FACTS[5:]).report.warnings()
    assert not run(FACTS[5:], validation=FACTS[:5]).report.warnings()


def test_a_small_budget_is_not_taken_for_swapped_splits() -> None:
    assert not run(FACTS[5:], validation=FACTS[:5], tokens=10).report.warnings()
    assert run(FACTS[:5], validation=FACTS[5:], tokens=10**6).report.warnings()


def test_the_samples_of_a_sorted_file_are_shuffled() -> None:
    prompts = [sample.prompt for sample in run(FACTS[:20], validation=FACTS[20:]).samples]
    assert prompts != sorted(prompts) == [row["prompt"] for row in FACTS[20:]]


@pytest.mark.parametrize("family", ["smollm2", "qwen3"])
def test_a_chat_gives_one_sample_also_if_its_template_splits_it(family: str) -> None:
    chat = [user("First?"), assistant("One."), user("Second?"), assistant("Two.")]
    prepared = prepare_rows([OTHER_ROW], family, validation=[{"messages": [*chat, *chat]}])
    (sample,) = prepared.samples
    assert (sample.answer, sample.num_later_answers) == ("One.", 3)
