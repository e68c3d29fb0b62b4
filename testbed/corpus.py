"""Data and a model that need no download: the bytes of Python source code, and a small Llama.

`corpus.zst` holds this project's Python files as of release 0.30.0, in a shuffled order, with a zero byte between two
files. It never changes, so that seeded results depend neither on the interpreter nor on today's code.
"""

from compression import zstd
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.corpus.sequences import Corpus, Sequences
from sentinel_market.engine.models.architecture import with_architecture

_CORPUS_FILE = Path(__file__).with_name("corpus.zst")
_VALIDATION_PERCENT = 5

Tokens = NDArray[np.integer[Any]]


@cache
def small_llama(
    *, dim: int, num_layers: int, num_heads: int, num_kv_heads: int, ffn_dim: int, seq_len: int, vocab_size: int = 256
) -> ModelSection:
    """Return a model for full training from random weights. Raises ConfigError if the sizes do not fit."""
    config = {
        "model_type": "llama",
        "hidden_size": dim,
        "num_hidden_layers": num_layers,
        "num_attention_heads": num_heads,
        "num_key_value_heads": num_kv_heads,
        "intermediate_size": ffn_dim,
        "max_position_embeddings": seq_len,
        "vocab_size": vocab_size,
        "rms_norm_eps": 1e-5,
    }
    return with_architecture(ModelSection(name="small-llama", method="full", seq_len=seq_len), config)


@dataclass(frozen=True)
class ByteCorpus:
    """Training and validation text, with one token for each byte."""

    train: Tokens
    validation: Tokens

    def corpus(self, seq_len: int) -> Corpus:
        """Return the text as a job's data: cut into sequences, without document borders."""
        return Corpus(_cut_into_sequences(self.train, seq_len), _cut_into_sequences(self.validation, seq_len))


@cache
def python_sources(max_bytes: int = 400_000) -> ByteCorpus:
    """Return the first bytes of the corpus, which has 7.8 MB. About 5 % of it is held out, in whole files."""
    train: list[bytes] = []
    validation: list[bytes] = []
    num_bytes = 0
    for source in zstd.decompress(_CORPUS_FILE.read_bytes()).split(b"\0"):
        piece = source[: max_bytes - num_bytes]
        num_bytes += len(piece)
        # A file is held out if at least half of it fits into the validation share.
        validation_bytes = sum(map(len, validation))
        if (2 * validation_bytes + len(piece)) * 100 <= 2 * num_bytes * _VALIDATION_PERCENT:
            validation.append(piece)
        else:
            train.append(piece)
        if num_bytes == max_bytes:
            break
    return ByteCorpus(
        train=np.frombuffer(b"".join(train), dtype=np.uint8),
        validation=np.frombuffer(b"".join(validation), dtype=np.uint8),
    )


def _cut_into_sequences(tokens: Tokens, seq_len: int) -> Sequences:
    # Neighbouring rows overlap by one token: a row's last target is the next row's first input.
    rows = torch.from_numpy(tokens.astype(np.int32)).unfold(0, size=seq_len + 1, step=seq_len)
    return Sequences(rows[:, :-1].clone(), rows[:, 1:].clone())
