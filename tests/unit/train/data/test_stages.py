"""No stage of a run validates on a token on which an earlier stage has trained, and each piece of a text has its BOS.

Every word of the data is a token of its own, and occurs once. So the token ids show which text is in which split.
"""

import shutil
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from datasets import IterableDataset
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from tokenizers import Tokenizer, models, pre_tokenizers, processors
from transformers import PreTrainedTokenizerFast

from sentinel_market.engine.corpus.sequences import Corpus, Sequences
from sentinel_market.engine.corpus.shards import make_shard_reader, open_local_shards
from sentinel_market.train.data.prepare import PreparedData
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import cache_folder
from testbed.preparing import prepare_with
from tests.unit.train.data.support import assistant, jsonl, report_text, unpack_tokens, user, write

SPECIAL = ["<s>", "</s>", "<turn>", "<unk>"]
BOS = 0
WORDS = [f"w{number}" for number in range(3000)]
SOURCES = ("book.txt", "folder", "texts.jsonl", "chats.jsonl", "stream")


def make_tokenizer(*, adds_bos: bool = True) -> PreTrainedTokenizerFast:
    backend = Tokenizer(models.WordLevel({word: index for index, word in enumerate(SPECIAL + WORDS)}, "<unk>"))
    backend.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    backend.add_special_tokens(SPECIAL)
    if adds_bos:
        backend.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", BOS)])
    template = (
        "<s>{% for message in messages %}<turn>{{ message.content }}</s>{% endfor %}"
        "{% if add_generation_prompt %}<turn>{% endif %}"
    )
    return PreTrainedTokenizerFast(tokenizer_object=backend, bos_token="<s>", eos_token="</s>", chat_template=template)


TOKENIZER = make_tokenizer()


@pytest.fixture(autouse=True)
def files(in_an_empty_folder: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr("sentinel_market.engine.config.spec.SHARD_TOKENS", 128)
    words = iter(WORDS)

    def say(length: int) -> str:
        return " ".join(islice(words, length))

    write("book.txt", say(600))
    for length in (20, 90, 300):
        write(f"folder/{length}.txt", say(length))
    write("texts.jsonl", jsonl({"text": say(length)} for length in (200, *range(5, 35))))
    chats = [[user(say(2)), assistant(say(3)), user(say(2)), assistant(say(length))] for length in range(1, 21)]
    write("chats.jsonl", jsonl({"messages": chat} for chat in chats + [chat[:2] for chat in chats[::3]]))


def stream() -> Iterator[dict[str, str]]:
    """Yield the rows of a source in memory, which uses the last words."""
    for start in range(2200, 3000, 40):
        yield {"text": " ".join(WORDS[start : start + 40])}


def run_stage(sources: Any, earlier: list[PreparedData], **options: Any) -> PreparedData:
    data = [IterableDataset.from_generator(stream) if name == "stream" else name for name in sources]
    earlier_data = [stage.corpus.digest for stage in earlier]
    return prepare_with(data, TOKENIZER, max_seq_len=256, earlier_data=earlier_data, **{"seq_len": 16} | options)


def list_train_parts(corpus: Corpus) -> list[Sequences]:
    read = make_shard_reader(
        open_local_shards(corpus), seq_len=corpus.seq_len, vocab_size=len(TOKENIZER), max_bytes=corpus.shard_bytes
    )
    return [corpus.train, *map(read, corpus.shards)]


def find_targets(*parts: Sequences) -> set[int]:
    return {token for part in parts for token in part.targets.flatten().tolist() if token >= len(SPECIAL)}


STAGE = st.fixed_dictionaries(
    {
        "sources": st.lists(st.sampled_from(SOURCES), min_size=1, max_size=3, unique=True),
        "seq_len": st.sampled_from([8, 16, 50, 256]),
        "seed": st.integers(0, 3),
        "validation": st.sampled_from(["", 0, 0.02, 0.2, 0.5, "book.txt", "chats.jsonl"]),
        "packing": st.booleans(),
        "from_scratch": st.booleans(),
        "tokens": st.sampled_from([None, None, 100, 5000]),
        "first_weight": st.sampled_from([None, 1, 3]),
        "block_tokens": st.sampled_from([700, 1 << 25]),
    }
)


@pytest.mark.soak
@settings(
    max_examples=60,
    phases=[Phase.generate],
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(st.lists(STAGE, min_size=3, max_size=3), st.sampled_from(SOURCES))
def test_no_stage_validates_on_a_trained_token(stages: list[dict[str, Any]], shared_source: str) -> None:
    earlier: list[PreparedData] = []
    trained: set[int] = set()
    for options in map(dict, stages):
        sources = list(dict.fromkeys([*options.pop("sources"), shared_source]))
        if options["validation"] in sources:
            options["validation"] = ""
        weight = options.pop("first_weight")
        weights = [weight] + [1] * (len(sources) - 1) if weight else []
        with patch("sentinel_market.train.data.reading.BLOCK_TOKENS", options.pop("block_tokens")):
            earlier.append(run_stage(sources, earlier, weights=weights, **options))
        trained |= find_targets(*list_train_parts(earlier[-1].corpus))
        assert trained.isdisjoint(find_targets(earlier[-1].corpus.validation))


@pytest.mark.parametrize("change", [{"seq_len": 40}, {"seq_len": 256}, {"seed": 1}, {"validation": 0.5}])
@pytest.mark.parametrize("source", SOURCES)
def test_a_text_stays_on_its_side_of_the_split(source: str, change: dict[str, Any]) -> None:
    options = {"seq_len": 64, "validation": 0.1}
    first = run_stage([source], [], **options)
    second = run_stage([source], [first], **options | change)

    assert find_targets(second.corpus.validation) == find_targets(first.corpus.validation) != set()
    assert find_targets(second.corpus.train) == find_targets(first.corpus.train)


@pytest.mark.parametrize("change", [{"prompt": "w0 {question}"}, {"prompt": "{hint}"}])
def test_a_row_stays_on_its_side_of_the_split_under_another_prompt(change: dict[str, Any]) -> None:
    columns = ("question", "hint", "answer")
    write("rows.jsonl", jsonl(dict(zip(columns, WORDS[start:], strict=False)) for start in range(3, 120, 3)))
    options = {"prompt": "{question}", "completion": "{answer}", "validation": 0.2}
    first = run_stage(["rows.jsonl"], [], **options)
    second = run_stage(["rows.jsonl"], [first], **options | change)

    assert find_targets(second.corpus.validation) == find_targets(first.corpus.validation) != set()


@pytest.mark.parametrize("block_tokens", [130, 1 << 25])
@pytest.mark.parametrize("source", SOURCES)
def test_a_stage_goes_on_in_each_source_and_says_what_it_repeats(
    source: str, block_tokens: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sentinel_market.train.data.reading.BLOCK_TOKENS", block_tokens)
    write("more.txt", " ".join(WORDS[1300:2200] if source in ("book.txt", "folder", "stream") else WORDS[:900]))
    options = {"weights": [1, 1], "tokens": 160, "seq_len": 32, "validation": 0.05}
    stages: list[PreparedData] = []
    trained: set[int] = set()
    for _ in range(2):
        stages.append(run_stage([source, "more.txt"], stages, **options))
        targets = find_targets(*list_train_parts(stages[-1].corpus))
        assert trained.isdisjoint(targets)
        assert not stages[-1].report.repeated_tokens
        trained |= targets

    whole = run_stage([source, "more.txt"], stages, seq_len=32, validation=0).report
    assert whole.tokens == run_stage([source, "more.txt"], [], seq_len=32, validation=0).report.tokens
    assert whole.repeated_tokens == pytest.approx(sum(stage.report.tokens for stage in stages), rel=0.2)
    assert "repeats data" in whole.warnings()[0]


def test_a_new_source_is_validated_beside_one_that_was_trained_in_full() -> None:
    first = run_stage(["book.txt"], [], validation=0)
    second = run_stage(["book.txt", "texts.jsonl"], [first])

    assert find_targets(second.corpus.validation) == find_targets(run_stage(["texts.jsonl"], []).corpus.validation)


@pytest.mark.parametrize("validation", ["", "book.txt"])
def test_without_untrained_text_a_stage_has_no_validation_set_and_says_why(validation: str) -> None:
    first = run_stage(["book.txt", "chats.jsonl"], [], validation=0)
    second = run_stage(["chats.jsonl"], [first], validation=validation)

    assert len(second.corpus.validation) == 0
    assert "an earlier stage has trained" in report_text(second)


def test_a_stage_that_cannot_know_the_trained_rows_refuses_to_validate() -> None:
    first = run_stage(["book.txt"], [])
    shutil.rmtree(cache_folder())

    with pytest.raises(ConfigError, match=first.corpus.digest):
        run_stage(["book.txt"], [first])
    report = run_stage(["book.txt"], [first], validation=0).report
    assert report.tokens == 601
    assert "may repeat" in report.warnings()[0]
    run_stage(["book.txt"], [])  # The message advises this.
    assert run_stage(["book.txt"], [first]).report.validation_tokens == first.report.validation_tokens


@pytest.mark.parametrize("damage", ["empty", "cut", "zeros"])
def test_a_damaged_list_of_trained_rows_is_refused(damage: str) -> None:
    first = run_stage(["texts.jsonl"], [])
    file = cache_folder() / "trained-rows" / first.corpus.digest
    data = file.read_bytes()
    file.write_bytes({"empty": b"", "cut": data[:64], "zeros": bytes(len(data))}[damage])

    with pytest.raises(ConfigError, match=first.corpus.digest):
        run_stage(["texts.jsonl"], [first], seed=1)


def test_a_copy_in_another_source_is_not_trained_on_the_validated_end() -> None:
    write("copy.jsonl", jsonl([{"text": Path("book.txt").read_text()}, {"text": " ".join(WORDS[600:2000])}]))
    corpus = run_stage(["book.txt", "copy.jsonl"], [], validation=0.4).corpus

    assert find_targets(corpus.train).isdisjoint(find_targets(corpus.validation))
    assert len(SPECIAL) in find_targets(corpus.train)


@pytest.mark.parametrize("source", ["book.txt", "texts.jsonl"])
def test_each_piece_of_a_text_begins_with_the_start_token(source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.data.reading.BLOCK_TOKENS", 500)
    corpus = run_stage([source, "folder"], [], from_scratch=True).corpus
    pieces = [ids for part in (*list_train_parts(corpus), corpus.validation) for ids, _ in unpack_tokens(part)]
    words = sorted(token for ids in pieces for token in ids[1:] if token >= len(SPECIAL))

    assert corpus.shards
    assert {ids[0] for ids in pieces} == {BOS}
    assert len(set(words)) == len(words) == 410 + {"book.txt": 600, "texts.jsonl": 785}[source]


def test_a_model_without_a_start_token_gets_none() -> None:
    corpus = prepare_with("book.txt", make_tokenizer(adds_bos=False), seq_len=16, max_seq_len=16).corpus

    assert all(ids[1] == ids[0] + 1 for ids, _ in unpack_tokens(corpus.train))
