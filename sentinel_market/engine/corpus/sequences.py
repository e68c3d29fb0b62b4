"""The tokenized dataset of a run as one file, with a training and a validation split.

`train.data.prepare` builds the `Corpus`, and `Corpus.from_bytes` reads it back, possibly on another machine. A large
corpus has most of its training rows in `shards`, which are fetched when a batch needs them.

A sequence may hold several *documents* (tokenized examples), and attention stays inside each of them. The first token
of each further document has a *document mark*: it is stored as `~id`, which is negative. So `tokens < 0` finds the
marks, and `token_ids` removes them.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby
from typing import Final

import safetensors
import safetensors.torch
import torch
from torch import Tensor

from sentinel_market.engine.config.metrics import MAX_SOURCE_CURVES
from sentinel_market.engine.config.spec import shard_rows
from sentinel_market.utils.blobs import DIGEST_BYTES, digest_blob, split_digests
from sentinel_market.utils.errors import ConfigError

IGNORED: Final = -100
"""The target of a position that has no loss: prompts and padding. The same value as in torch and transformers."""


@dataclass(frozen=True)
class Sequences:
    """n packed sequences of T positions each.

    Attributes:
        tokens: int32, shape [n, T]. The input ids, with document marks.
        targets: int32, shape [n, T]. The next-token labels, or `IGNORED`.
    """

    tokens: Tensor
    targets: Tensor

    def __len__(self) -> int:
        return len(self.tokens)

    def take(self, rows: list[int] | slice) -> tuple[Tensor, Tensor]:
        """Return the tokens and the targets of these rows: int64, shape [B, T] each."""
        return self.tokens[rows].long(), self.targets[rows].long()

    def lengths(self) -> Tensor:
        """Return each row's length, without the padding after its last target: int64, shape [n]."""
        # In each reversed row, the index of the first target is the number of padding positions.
        padding = (self.targets != IGNORED).flip(1).byte().argmax(dim=1)
        return self.targets.shape[1] - padding

    def find_problem(self, seq_len: int, vocab_size: int) -> str:
        """Return the first problem with untrusted shapes, masks or token ids, or "" if they are valid."""
        expected_shape = (*self.tokens.shape[:1], seq_len)  # An untrusted tensor may have no dimension at all.
        for rows in (self.tokens, self.targets):
            if rows.dtype != torch.int32 or rows.shape != expected_shape or not rows.numel():
                return f"is {rows.dtype} {list(rows.shape)}, not int32 sequences of {seq_len} tokens"
        has_target = self.targets != IGNORED
        if not has_target.any(dim=1).all():
            return "has a sequence in which every token is masked"
        for ids in (token_ids(self.tokens), self.targets[has_target]):
            if ids.min() < 0 or ids.max() >= vocab_size:
                return f"has tokens outside the model's vocabulary of {vocab_size}"
        return ""


@dataclass(frozen=True)
class Corpus:
    """The tokenized dataset of a run, addressed by its digest.

    Attributes:
        train: The training rows that are in no shard. They are numbered after the sharded rows.
        shards: The digests of the shards.
        shard_bytes: The size of the largest shard. It is stored in the spec, and not in the file.
        read_shard: Returns the rows of the shard with a digest. `steps.inputs.read_corpus` sets it.
        validation_sources: In a mixture, the index of each validation row's source: int64, shape [n].
    """

    train: Sequences
    validation: Sequences
    shards: tuple[str, ...] = ()
    shard_bytes: int = 0
    read_shard: Callable[[str], Sequences] | None = None
    validation_sources: Tensor | None = None

    @property
    def seq_len(self) -> int:
        """T, the number of positions in each sequence."""
        return self.train.tokens.shape[1]

    @property
    def num_rows(self) -> int:
        """The total number of training rows, including the rows in shards."""
        return len(self.shards) * shard_rows(self.seq_len) + len(self.train)

    def load(self, rows: list[int]) -> tuple[Sequences, list[int]]:
        """Return a `Sequences` that contains these training rows, and each row's index in it. Raises ShardError."""
        if not self.shards:
            return self.train, rows
        assert self.read_shard is not None
        rows_per_shard = shard_rows(self.seq_len)
        num_shards = len(self.shards)
        tokens = []
        targets = []
        # `self.train` acts as one more shard, which may be longer than the others.
        for index, run in groupby(rows, key=lambda row: min(row // rows_per_shard, num_shards)):
            part = self.train if index == num_shards else self.read_shard(self.shards[index])
            offsets = [row - index * rows_per_shard for row in run]
            tokens.append(part.tokens[offsets])
            targets.append(part.targets[offsets])
        return Sequences(torch.cat(tokens), torch.cat(targets)), list(range(len(rows)))

    @cached_property
    def digest(self) -> str:
        """The BLAKE3 digest of the file, as 64 hex digits. The spec names the data by it."""
        return digest_blob(self.to_bytes())

    def to_bytes(self) -> bytes:
        """Return the file: the digests of the shards, followed by the tensors as safetensors."""
        tensors = {
            "train.tokens": self.train.tokens,
            "train.targets": self.train.targets,
            "validation.tokens": self.validation.tokens,
            "validation.targets": self.validation.targets,
        }
        tensors = {name: rows.int() for name, rows in tensors.items()}
        if self.validation_sources is not None:
            tensors["validation.sources"] = self.validation_sources
        # The library refuses tensors that share memory, so each is cloned.
        content = safetensors.torch.save({name: tensor.contiguous().clone() for name, tensor in tensors.items()})
        return bytes.fromhex("".join(self.shards)) + bytes(content)

    @classmethod
    def from_bytes(cls, data: bytes, *, seq_len: int, vocab_size: int, num_shards: int = 0) -> Corpus:
        """Read an untrusted file. `steps.inputs.read_corpus` also checks it against the spec.

        Raises:
            ConfigError: The file is damaged, or does not match `seq_len` or `vocab_size`.
        """
        start = DIGEST_BYTES * num_shards
        try:
            named = safetensors.torch.load(data[start:])
            train = Sequences(named["train.tokens"], named["train.targets"])
            validation = Sequences(named["validation.tokens"], named["validation.targets"])
        except (safetensors.SafetensorError, KeyError, TypeError, ValueError, RuntimeError) as error:
            raise ConfigError(f"the run's data cannot be read ({error!r:.100}); prepare it again") from None
        for name, part in (("train", train), ("validation", validation)):
            forms = {(rows.dtype, rows.shape) for rows in (part.tokens, part.targets)}
            if name == "validation" and forms == {(torch.int32, (0, seq_len))}:
                continue  # The run has no validation set.
            problem = part.find_problem(seq_len, vocab_size)
            if problem:
                raise ConfigError(f"the {name} part of the run's data {problem}; prepare it again")
        sources = named.get("validation.sources")
        if sources is not None and not _are_source_indices(sources, len(validation)):
            raise ConfigError("the run's data does not name one source for each validation row; prepare it again")
        return cls(train, validation, shards=split_digests(data[:start]), validation_sources=sources)


def _are_source_indices(sources: Tensor, num_rows: int) -> bool:
    if sources.dtype != torch.int64 or sources.shape != (num_rows,):
        return False
    is_in_range = (sources >= 0) & (sources < MAX_SOURCE_CURVES)
    return bool(is_in_range.all())


def mix_sequences(parts: Sequence[Sequences]) -> tuple[Sequences, Tensor]:
    """Interleave the rows of several sources, and return them with the index of each row's source.

    An evaluation reads only the first rows. So each source's first row comes first, and its others are spread evenly.
    """
    places = torch.cat([torch.arange(len(part)) / len(part) for part in parts])
    order = places.argsort(stable=True)
    tokens = torch.cat([part.tokens for part in parts])
    targets = torch.cat([part.targets for part in parts])
    lengths = torch.tensor([len(part) for part in parts])
    sources = torch.arange(len(parts)).repeat_interleave(lengths)
    return Sequences(tokens[order], targets[order]), sources[order]


def token_ids(tokens: Tensor) -> Tensor:
    """Return integer tokens of any shape without their document marks."""
    return torch.where(tokens < 0, ~tokens, tokens)


def position_ids(starts: Tensor) -> Tensor:
    """Return each token's position in its document: int64, shape [B, T].

    Args:
        starts: bool, shape [B, T]. It is true where a document begins.
    """
    index = torch.arange(starts.shape[1], device=starts.device).expand_as(starts)
    # The running maximum is the index at which the current document begins.
    return index - (index * starts).cummax(dim=1).values
