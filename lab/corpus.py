"""What the laboratory trains on without a download: the bytes of Python's standard library, and a small Llama."""

from __future__ import annotations

import os
import sysconfig
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import blake3
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from sentinel_market.data.corpus import Corpus, Sequences
from sentinel_market.domain.job_settings import PPM, ModelSection
from sentinel_market.errors import ConfigError
from sentinel_market.models.architecture import described

STDLIB_SKIPPED = frozenset({"test", "tests", "idlelib", "lib2to3", "site-packages", "dist-packages", "__pycache__"})
HELD_OUT_PPM = 50_000

Tokens = NDArray[np.integer[Any]]


@cache
def small_llama(
    *, dim: int, num_layers: int, num_heads: int, num_kv_heads: int, ffn_dim: int, seq_len: int, vocab_size: int = 256
) -> ModelSection:
    """A model that is trained whole, from random weights. ConfigError for sizes that do not fit together."""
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
    return described(ModelSection(name="small-llama", method="full", seq_len=seq_len), config)


@dataclass(frozen=True)
class Text:
    """Token ids [n] of the files that are trained on, and of those that are held out."""

    train: Tokens
    validation: Tokens

    def corpus(self, seq_len: int) -> Corpus:
        """As a job's data: cut into sequences, without document borders."""
        parts = (_gather(ids, range(0, ids.size - seq_len, seq_len), seq_len) for ids in (self.train, self.validation))
        return Corpus(*(Sequences(tokens.int(), targets.int()) for tokens, targets in parts))


@cache
def standard_library(max_bytes: int = 400_000) -> Text:
    """The first bytes of the running Python's own sources. Whole files are held out, spread over all."""
    train: list[bytes] = []
    held: list[bytes] = []
    seen = 0
    for path in _stdlib_files(Path(sysconfig.get_paths()["stdlib"])):
        piece = path.read_bytes()[: max_bytes - seen]
        seen += len(piece)
        has_room = (2 * sum(map(len, held)) + len(piece)) * PPM <= 2 * seen * HELD_OUT_PPM
        (held if has_room else train).append(piece)
        if seen == max_bytes:
            break
    return Text(*(np.frombuffer(b"".join(part), dtype=np.uint8) for part in (train, held)))


def _stdlib_files(root: Path) -> list[Path]:
    """Sorted by their path below the library, so that the order is the same whatever the prefix."""
    kept: list[Path] = []
    # Pruned while walking: the skipped folders hold far more files than the kept ones.
    for folder, subfolders, files in os.walk(root):
        subfolders[:] = [name for name in subfolders if name not in STDLIB_SKIPPED]
        kept += [Path(folder, name).relative_to(root) for name in files if name.endswith(".py")]
    kept.sort(key=lambda relative: relative.as_posix())
    return [root / relative for relative in kept]


def offsets(num_positions: int, count: int, *key: int | str) -> list[int]:
    """``count`` start positions in 0..num_positions-1 from a BLAKE3 stream of ``key``: integers only, no state."""
    label = "/".join(("sentinel-market/batch/v1", *map(str, key)))
    stream = blake3.blake3(label.encode()).digest(length=8 * count)
    return [int.from_bytes(stream[8 * i : 8 * i + 8], "little") % num_positions for i in range(count)]


def _gather(ids: Tokens, starts: Sequence[int], seq_len: int) -> tuple[Tensor, Tensor]:
    rows = torch.from_numpy(np.stack([ids[start : start + seq_len + 1] for start in starts]).astype(np.int64))
    return rows[:, :-1].contiguous(), rows[:, 1:].contiguous()


def batch(
    tokens_array: Tokens, *, seed: int, step: int, microbatch: int, batch_size: int, seq_len: int
) -> tuple[Tensor, Tensor]:
    """Inputs and targets, int64 [B, T] each, targets one position on. A pure function of its arguments."""
    num_positions = tokens_array.size - seq_len
    if num_positions < 1:
        raise ConfigError(f"{tokens_array.size} tokens do not hold one sequence of {seq_len + 1}; use more text")
    return _gather(tokens_array, offsets(num_positions, batch_size, seed, step, microbatch), seq_len)


def validation_batches(
    corpus: Text, seq_len: int, num_sequences: int, seed: int, *, batch_size: int = 4
) -> list[tuple[Tensor, Tensor]]:
    """A fixed sample of the held-out split: ``num_sequences`` sequences in batches of at most ``batch_size``."""
    num_positions = corpus.validation.size - seq_len
    if num_positions < 1:
        raise ConfigError(
            f"{corpus.validation.size} validation tokens do not hold one sequence of {seq_len + 1}; use more text"
        )
    starts = offsets(num_positions, num_sequences, seed, "validation")
    return [
        _gather(corpus.validation, starts[first : first + batch_size], seq_len)
        for first in range(0, num_sequences, batch_size)
    ]
