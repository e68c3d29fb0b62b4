"""The prompts of a step that samples, and its completions with their rewards.

In shapes, P is the number of prompts, C that of completions, and L the most tokens of a completion.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from sentinel_market.train.config.graders import MAX_REWARD, cut_for_grading, grade
from sentinel_market.train.config.spec import ModelSection, SamplingSection, TrainingSection
from sentinel_market.train.data.texts import Texts
from sentinel_market.train.engine.tensors import require_tensor
from sentinel_market.utils.errors import MalformedError

PADDING: Final = -1
"""It fills a row after the last token of a prompt or a completion."""


@dataclass(frozen=True)
class Prompts:
    """The inputs of generation and grading. They include the vocabulary, so that a step replays without the corpus.

    Attributes:
        tokens: int32, shape [P, T], with `PADDING`.
        references: The reference answer of each prompt.
        vocabulary: The bytes of each token id.
        index: The index of the batch (`batches.batch_index`). With the run's seed it decides the random numbers.
    """

    tokens: Tensor
    references: Texts
    vocabulary: Texts
    index: int

    def rows(self) -> list[list[int]]:
        """Return the token ids of each prompt."""
        return _unpad(self.tokens)

    def to_tensors(self) -> dict[str, Tensor]:
        """Return the tensors by name."""
        texts = self.references.to_tensors("references") | self.vocabulary.to_tensors("vocabulary")
        return {"tokens": self.tokens, "index": torch.tensor(self.index), **texts}

    @classmethod
    def from_tensors(cls, tensors: Mapping[str, Tensor]) -> Prompts:
        """Undo `to_tensors`. The caller must call `require_valid`. Raises MalformedError."""
        references, vocabulary = Texts.from_tensors(tensors, "references"), Texts.from_tensors(tensors, "vocabulary")
        if references is None or vocabulary is None or "tokens" not in tensors:
            raise MalformedError("a part of the prompts is missing")
        index = require_tensor(tensors.get("index"), "the index of the batch", (), dtype=torch.int64)
        return cls(tensors["tokens"], references, vocabulary, int(index))

    def require_valid(self, model: ModelSection, training: TrainingSection) -> None:
        """Raise MalformedError unless these are the prompts of one step."""
        assert training.sampling is not None
        max_length = model.seq_len - training.sampling.max_tokens
        if self.tokens.ndim != 2 or not 1 <= self.tokens.shape[1] <= max_length:
            raise MalformedError(f"a prompt has 1 to {max_length} tokens")
        _require_rows(self.tokens, "the prompts", (training.rows_per_step, self.tokens.shape[1]), model)
        if not (self.references.are_references(len(self.tokens)) and self.vocabulary.is_vocabulary(model.vocab_size)):
            raise MalformedError("the reference answers or the vocabulary do not fit the run")


@dataclass(frozen=True)
class Completions:
    """The sampled completions of a step. Those of one prompt, its *group*, are consecutive rows.

    Attributes:
        tokens: int32, shape [C, L]. `PADDING` follows the stop token.
        probabilities: fp32, shape [C, L]. The sampling probability of each token, or 0 for padding.
            Inexact arithmetic mostly samples the same tokens, so a replay could not detect it without them.
        rewards: int32, shape [C], from 0 to `MAX_REWARD`.
    """

    tokens: Tensor
    probabilities: Tensor
    rewards: Tensor

    def rows(self) -> list[list[int]]:
        """Return the token ids of each completion, with its stop token if it has one."""
        return _unpad(self.tokens)

    def lengths(self) -> Tensor:
        """Return the number of tokens of each completion: int64, shape [C]."""
        return (self.tokens != PADDING).sum(dim=1)

    def mean_reward(self) -> float:
        """Return the mean reward, from 0 to 1."""
        return int(self.rewards.sum()) / (MAX_REWARD * len(self.rewards))

    def to_tensors(self) -> dict[str, Tensor]:
        """Return the tensors by name."""
        return dict(vars(self))

    @classmethod
    def from_tensors(cls, tensors: Mapping[str, Tensor], model: ModelSection, training: TrainingSection) -> Completions:
        """Read the untrusted completions of one step. Raises MalformedError."""
        if tensors.keys() != {"tokens", "probabilities", "rewards"}:
            raise MalformedError("the completions need tokens, probabilities and rewards")
        completions = cls(**tensors)
        completions.require_valid(model, training)
        return completions

    def require_valid(self, model: ModelSection, training: TrainingSection) -> None:
        """Raise MalformedError unless these have the shapes and the ranges of one step's completions."""
        if training.sampling is None:
            raise MalformedError("the run samples no completions")
        shape = (training.batch_size, training.sampling.max_tokens)
        _require_rows(self.tokens, "the completions", shape, model)
        require_tensor(self.probabilities, "the probabilities", shape, dtype=torch.float32)
        require_tensor(self.rewards, "the rewards", shape[:1], dtype=torch.int32)
        if self.rewards.min() < 0 or self.rewards.max() > MAX_REWARD:
            raise MalformedError(f"a reward is outside 0 to {MAX_REWARD}")


def grade_completions(prompts: Prompts, tokens: Tensor, sampling: SamplingSection) -> Tensor:
    """Return the rewards (int32, shape [C]) of completions (int32, shape [C, L]), the same on every machine."""
    group_size = len(tokens) // len(prompts.tokens)
    rewards = []
    for row, ids in enumerate(_unpad(tokens)):
        finished = ids[-1] in sampling.stop_tokens
        text = cut_for_grading(prompts.vocabulary.decode(ids[:-1] if finished else ids), sampling.max_tokens)
        reference = prompts.references.decode([row // group_size])
        rewards.append(grade(sampling.graders, text, reference, finished=finished))
    return torch.tensor(rewards, dtype=torch.int32)


def pad_rows(rows: Sequence[Sequence[int]], value: int = PADDING) -> Tensor:
    """Right-pad rows of token ids to the length of the longest: int32, shape [n, T]."""
    length = max(map(len, rows))
    return torch.tensor([[*row, *[value] * (length - len(row))] for row in rows], dtype=torch.int32)


def _unpad(tokens: Tensor) -> list[list[int]]:
    return [row[row != PADDING].tolist() for row in tokens]


def _require_rows(tokens: Tensor, name: str, shape: tuple[int, int], model: ModelSection) -> None:
    """Raise MalformedError unless each row has at least one token of the model, and padding only after them."""
    require_tensor(tokens, name, shape, dtype=torch.int32)
    if tokens.min() < PADDING or tokens.max() >= model.vocab_size:
        raise MalformedError(f"a token of {name} is outside the vocabulary of {model.vocab_size}")
    is_padding = tokens == PADDING
    if is_padding[:, 0].any() or (is_padding[:, :-1] & ~is_padding[:, 1:]).any():
        raise MalformedError(f"one of {name} is empty or has a gap")
