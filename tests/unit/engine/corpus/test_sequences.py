"""The corpus file: what comes back from it, and what a verifier says about a hostile one."""

import json
import pickle

import blake3
import pytest
import safetensors.torch
import torch

from sentinel_market.engine.corpus.sequences import IGNORED, Corpus, Sequences
from sentinel_market.utils.errors import ConfigError


def rows(*values: list[int]) -> torch.Tensor:
    return torch.tensor(values, dtype=torch.int32)


PACKED = Sequences(rows([1, ~0, 9], [4, 5, 6]), rows([2, 9, 0], [IGNORED, 6, IGNORED]))
PLAIN = Sequences(rows([7, 8, 9]), rows([8, 9, 0]))
FILE = Corpus(PACKED, PLAIN).to_bytes()


def read(data: bytes) -> Corpus:
    return Corpus.from_bytes(data, seq_len=3, vocab_size=10)


def header(dtype: str, shape: list[int], size: int) -> bytes:
    text = json.dumps({"train.tokens": {"dtype": dtype, "shape": shape, "data_offsets": [0, size]}}).encode()
    return len(text).to_bytes(8, "little") + text + bytes(size)


def test_the_file_comes_back_under_its_digest() -> None:
    corpus = read(FILE)
    tokens, targets = corpus.train.take([1, 0])
    assert tokens.tolist() == [[4, 5, 6], [1, ~0, 9]]
    assert targets.tolist() == [[IGNORED, 6, IGNORED], [2, 9, 0]]
    assert tokens.dtype == targets.dtype == torch.int64
    assert corpus.digest == blake3.blake3(FILE).hexdigest() != Corpus(PLAIN, PACKED).digest


UNREADABLE = {
    "empty": b"",
    "cut": FILE[:-1],
    "longer": FILE + b"x",
    "pickle": pickle.dumps([1]),
    "huge header": b"\xff" * 16,
    "huge tensor": header("I32", [2**40, 3], 12),
    "huge empty tensor": header("I32", [0, 2**63], 0),
    "odd type": header("F6_E2M3", [4], 3),
    "missing part": header("I32", [1, 3], 12),
}


@pytest.mark.parametrize("name", UNREADABLE)
def test_what_is_no_corpus_is_refused(name: str) -> None:
    with pytest.raises(ConfigError, match=r"the run's data cannot be read"):
        read(UNREADABLE[name])


@pytest.mark.parametrize("part", ["train", "validation"])
@pytest.mark.parametrize(
    ("name", "value", "problem"),
    [
        ("tokens", torch.ones(1, 3), "not int32 sequences of 3"),
        ("tokens", rows([1, 2]), "not int32 sequences of 3"),
        ("tokens", PLAIN.tokens[0, 0], "not int32 sequences of 3"),
        ("tokens", PLAIN.tokens[:0], "not int32 sequences of 3"),
        ("targets", PACKED.targets, "not int32 sequences of 3"),
        ("targets", rows([IGNORED] * 3), "masked"),
        ("tokens", rows([1, 10, 1]), "outside the model's vocabulary of 10"),
        ("tokens", rows([1, ~10, 1]), "outside the model's vocabulary of 10"),
        ("tokens", rows([1, -(2**31), 1]), "outside the model's vocabulary of 10"),
        ("targets", rows([1, 10, 1]), "outside the model's vocabulary of 10"),
        ("targets", rows([1, -1, 1]), "outside the model's vocabulary of 10"),
    ],
)
def test_what_would_crash_a_worker_is_refused(part: str, name: str, value: torch.Tensor, problem: str) -> None:
    named = safetensors.torch.load(Corpus(PLAIN, PLAIN).to_bytes()) | {f"{part}.{name}": value.clone()}
    with pytest.raises(ConfigError, match=f"the {part} part .*{problem}"):
        read(safetensors.torch.save(named))
