"""Plain text: its batches, and the special tokens in it."""

import ctypes
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import datasets
import pytest
from tokenizers import Tokenizer, normalizers

from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.data.loading.sources import open_source
from sentinel_market.train.data.parsing.columns import ColumnMap
from sentinel_market.train.data.report import DataReport
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenization.rows import encode_files
from tests.unit.train.data.support import assistant, jsonl, user, write
from tests.unit.train.data.templates import get_tokenizer

CHAT = "<|im_start|>user\nq<|im_end|>\n<|im_start|>assistant\na<|im_end|>\n"
TEXTS = [f"It is {number}. " * (1 + number % 40) for number in range(600)]


def read_ids(data: Any, tokenizer: Any, report: DataReport | None = None) -> Iterator[list[int]]:
    files, encoder = open_source(data).train, Encoder(tokenizer)
    rows = encode_files("it", files, column_map=ColumnMap(), encoder=encoder, report=report or DataReport())
    return (row.group.documents[0].ids.tolist() for row in rows)


def show(data: Any, family: str = "qwen3") -> tuple[list[str], str]:
    """Return each document with its special tokens in «guillemets», and the report's remarks."""
    tokenizer, report = get_tokenizer(family), DataReport()
    special = {index: f"«{token.content}»" for index, token in tokenizer.added_tokens_decoder.items()}
    documents = read_ids(data, tokenizer, report)
    texts = ["".join(special.get(token) or tokenizer.decode(token) for token in ids) for ids in documents]
    return texts, " ".join(report.remarks())


@pytest.fixture
def batch_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The characters of each batch that the library gets."""
    sizes = []
    encode = Tokenizer.encode_batch_fast

    def count(tokenizer: Tokenizer, texts: list[str], **options: Any) -> Any:
        sizes.append(sum(map(len, texts)))
        return encode(tokenizer, texts, **options)

    monkeypatch.setattr(Tokenizer, "encode_batch_fast", count)
    return sizes


def test_batches_keep_the_tokens_and_the_order_of_single_rows(batch_sizes: list[int]) -> None:
    tokenizer = get_tokenizer("llama3")
    rows: list[Any] = [{"text": text} for text in TEXTS]
    rows[400] = {"messages": [user("q"), assistant("a")]}
    rows[500] = {"text": "Write <|eot_id|> there."}
    wanted = [
        [*tokenizer.encode(row.get("text", ""), split_special_tokens=True), tokenizer.eos_token_id] for row in rows
    ]
    ids = list(read_ids(rows, tokenizer))
    assert "<|start_header_id|>assistant" in tokenizer.decode(ids.pop(400))
    assert ids == wanted[:400] + wanted[401:]
    assert len(batch_sizes) < len(rows) / 5


def test_small_files_share_batches_of_a_bounded_size(batch_sizes: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.data.tokenization.rows._BATCH_CHARACTERS", 2000)
    for number, text in enumerate(TEXTS[:300]):
        write(f"d/{number}.txt", text)
    assert len(list(read_ids("d", byte_tokenizer()))) == 300
    assert 1500 < max(batch_sizes) < 2500


def test_little_is_read_ahead() -> None:
    source = iter(TEXTS)
    stream = datasets.IterableDataset.from_generator(lambda: ({"text": text} for text in source))
    documents = read_ids(stream, byte_tokenizer())
    for _ in range(400):
        next(documents)
    assert 400 <= len(TEXTS) - len(list(source)) < 440


@pytest.mark.slow
def test_the_corpus_is_the_same_on_any_number_of_cores() -> None:
    write("a.jsonl", jsonl({"text": text} for text in TEXTS))
    program = (
        "from testbed.preparing import prepare_with;"
        "from tests.unit.train.data.templates import get_tokenizer; import os;"
        "tokenizer = get_tokenizer('llama3');"
        "run = lambda: print(prepare_with('a.jsonl', tokenizer, max_seq_len=64, tokens=50_000).corpus.digest);"
        "run(); os.environ['TOKENIZERS_PARALLELISM'] = 'false'; run()"
    )
    settings = {"RAYON_NUM_THREADS": "7", "TOKENIZERS_PARALLELISM": "true"}
    environment = os.environ | settings | {"PYTHONPATH": str(Path(__file__).parents[4])}
    result = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, check=True)
    on_seven, on_one = result.stdout.split()
    assert on_seven == on_one


@pytest.mark.parametrize("setting", [None, b"false"])
def test_only_the_user_turns_the_cores_off(setting: bytes | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "false")
    if not setting:
        monkeypatch.delenv("TOKENIZERS_PARALLELISM")
        os.putenv("TOKENIZERS_PARALLELISM", "false")  # `Dataset.map` with several processes leaves this behind.
    list(read_ids([{"text": "a"}], byte_tokenizer()))
    getenv = ctypes.CDLL(None).getenv
    getenv.restype = ctypes.c_char_p
    assert getenv(b"TOKENIZERS_PARALLELISM") == setting


def test_a_text_that_the_tokenizer_removes_is_dropped() -> None:
    tokenizer, report = byte_tokenizer(), DataReport()
    tokenizer.backend_tokenizer.normalizer = normalizers.Replace("~", "")
    assert len(list(read_ids([{"text": "~"}, {"text": "a"}], tokenizer, report))) == 1
    assert list(report.dropped.values()) == [["row 1 of the list"]]


def test_an_end_token_separates_the_documents_of_a_text_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.data.loading.files.CHUNK_BYTES", 20)
    text = "one\n<|endoftext|>\ntwo\nspans\nchunks<|im_end|><|endoftext|> \n<|endoftext|>a <pad>"
    documents, remarks = show(write("a.txt", text))
    assert documents == ["one\n«<|im_end|>»", "two\nspans\nchunks«<|im_end|>»", "a <pad>«<|im_end|>»"]
    assert "<|endoftext|> in a text file ends a document" in remarks
    assert show(write("b.txt", "<s>a</s>\n<s>b</s>c"), "mistral")[0] == [f"«<s>»{text}«</s>»" for text in "abc"]


def test_the_turns_of_a_formatted_chat_in_a_text_file_stay_together(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sentinel_market.train.data.loading.files.CHUNK_BYTES", len(CHAT) + 3)
    documents, remarks = show(write("a.txt", 3 * CHAT))
    assert len(documents) == 3
    assert "".join(documents).count("«<|im_start|>»") == 6
    assert "already formatted" in remarks


@pytest.mark.parametrize("text", ["GPT-2 ends with <|endoftext|>.", "Pad with <pad>.", f"ChatML is {CHAT} for all."])
def test_a_quoted_special_token_is_plain_text(text: str) -> None:
    documents, remarks = show(write("a.jsonl", jsonl([{"text": text}, {"messages": [user("q"), assistant("a")]}])))
    assert documents[0] == f"{text}«<|im_end|>»"
    assert documents[1].endswith("a«<|im_end|>»")
    assert "plain text" in remarks
    assert "the text quotes <" in remarks


def test_a_formatted_text_keeps_its_special_tokens() -> None:
    documents, remarks = show([{"text": "<|im_start|>a<pad>b"}])
    assert documents == ["«<|im_start|>»a«<pad>»b«<|im_end|>»"]
    assert "begins with a special token" in remarks
    assert show([{"text": "<|user|>q</s><|assistant|>a"}], "mistral")[0][0].count("«</s>»") == 2
    assert show([{"segments": [{"text": "a<pad>b", "label": True}]}]) == (["a«<pad>»b«<|im_end|>»"], "")
