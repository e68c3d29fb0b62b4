"""The prompts of a step that samples, and its completions with their scores.

In shapes, P counts the prompts, C the completions and R the rewards. L is the most tokens of a completion.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise, zip_longest
from typing import Final, TypeVar

import torch
from torch import Tensor
from torch.nn import functional

from sentinel_market.engine.config.rewards import FIRST_STEP, Reward, TrainerState
from sentinel_market.engine.config.spec import ModelSection, SamplingSection, TrainingSection
from sentinel_market.engine.corpus.vocabulary import NO_VOCABULARY, Vocabulary
from sentinel_market.engine.values.tensors import require_tensor
from sentinel_market.utils.errors import MalformedError

T = TypeVar("T")

PADDING: Final = -1
"""The token id that fills a row after the last token of a prompt or a completion."""
GIVEN: Final = -1.0
"""The probability that marks a token of the environment. The model has not sampled it, so it gets no loss."""

Episode = list[list[int]]
"""The token ids of a completion in *parts*, alternately given and sampled: [opening, turn, reply, ..., turn].

The *opening* is the text of the environment's `reset` with the generation prompt. Without an environment it is empty.
"""
LiveEpisodes = Mapping[int, Episode]
"""The parts so far of the episodes that have not ended, by their rows in the batch."""


@dataclass(frozen=True)
class Prompts:
    """The inputs of generation and grading.

    A replay needs only `tokens` and `index`, so no blob holds more. The reward rows and the vocabulary are
    empty on workers and verifiers, which lack `Corpus.reward_data`.

    Attributes:
        tokens: int32, shape [P, T], with `PADDING`.
        index: The index of the batch in the run's order. With the run's seed it decides the random numbers.
        reward_rows: The `RewardRow` of each prompt as JSON.
        claimed: The worker's completions, which an audit adds to save time (see `sample_tokens`).
        seeds: The seed of each prompt's environments. A group shares the seed, so all its episodes get the same task.
        trainer_state: The run's progress, as rewards get it.
    """

    tokens: Tensor
    index: int
    reward_rows: Sequence[bytes] = ()
    vocabulary: Vocabulary = NO_VOCABULARY
    claimed: Completions | None = None
    seeds: Sequence[int] = ()
    trainer_state: TrainerState = FIRST_STEP

    def rows(self) -> list[list[int]]:
        """Return the token ids of each prompt."""
        return unpad_rows(self.tokens)

    def to_tensors(self) -> dict[str, Tensor]:
        """Return the tensors by name."""
        return {"tokens": self.tokens, "index": torch.tensor(self.index)}

    @classmethod
    def from_tensors(cls, tensors: Mapping[str, Tensor]) -> Prompts:
        """Undo `to_tensors`. The caller must call `require_valid`. Raises MalformedError."""
        if "tokens" not in tensors:
            raise MalformedError("a part of the prompts is missing")
        index = require_tensor(tensors.get("index"), "the index of the batch", (), dtype=torch.int64)
        return cls(tensors["tokens"], int(index))

    def require_valid(self, model: ModelSection, training: TrainingSection) -> None:
        """Raise MalformedError unless these are the prompts of one step."""
        assert training.sampling is not None
        max_length = model.seq_len - training.sampling.max_tokens
        if self.tokens.ndim != 2 or not 1 <= self.tokens.shape[1] <= max_length:
            raise MalformedError(f"a prompt has 1 to {max_length} tokens")
        _require_rows(self.tokens, "the prompts", (training.rows_per_step, self.tokens.shape[1]), model)


@dataclass(frozen=True)
class Completions:
    """The sampled completions of a step. The completions of one prompt are its *group*, in consecutive rows.

    Attributes:
        tokens: int32, shape [C, L]. Each row is a whole `Episode`, followed by `PADDING`.
        probabilities: fp32, shape [C, L]. The sampling probability of each token, `GIVEN`, or 0 for padding.
            A replay needs these to detect inexact arithmetic, which usually samples the same tokens.
        scores: fp32, shape [C, R]. The unweighted score of each reward, or NaN where it is skipped.
    """

    tokens: Tensor
    probabilities: Tensor
    scores: Tensor

    def rows(self) -> list[list[int]]:
        """Return the token ids of each completion, with its stop token if it has one."""
        return unpad_rows(self.tokens)

    @property
    def is_sampled(self) -> Tensor:
        """The loss mask, which is true for the model's own tokens: bool, shape [C, L]."""
        return (self.tokens != PADDING) & (self.probabilities != GIVEN)

    def lengths(self) -> Tensor:
        """Return the number of sampled tokens of each completion: int64, shape [C]."""
        return self.is_sampled.sum(dim=1)

    def episodes(self) -> list[Episode]:
        """Split each completion into its parts."""
        episodes = []
        mask_changes = functional.pad(self.is_sampled, (1, 1)).diff()
        for tokens, is_edge in zip(self.rows(), mask_changes, strict=True):
            edges = is_edge.nonzero().flatten().tolist()  # These are the start and the stop of each turn.
            episodes.append([tokens[start:stop] for start, stop in pairwise([0, *edges])])
        return episodes

    def rewards(self, sampling: SamplingSection) -> list[float | None]:
        """Return each completion's reward: the weighted sum of its scores, or None if all of them are NaN."""
        return [sum_scores(sampling.rewards, scores) for scores in self.scores.tolist()]

    def to_tensors(self) -> dict[str, Tensor]:
        """Return the tensors by name."""
        return dict(vars(self))

    @classmethod
    def from_tensors(cls, tensors: Mapping[str, Tensor], model: ModelSection, training: TrainingSection) -> Completions:
        """Read the untrusted completions of one step. Raises MalformedError."""
        if tensors.keys() != {"tokens", "probabilities", "scores"}:
            raise MalformedError("the completions need tokens, probabilities and scores")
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
        # An audit repeats the `GIVEN` tokens, so they could make it need a wider KV cache than the job has planned.
        if training.sampling.environment is None and (self.probabilities == GIVEN).any():
            raise MalformedError("a completion has tokens of an environment, and the run has none")
        last_columns = (self.tokens != PADDING).sum(dim=1, keepdim=True) - 1
        if not self.is_sampled.gather(1, last_columns).all():
            raise MalformedError("a completion does not end with a sampled token")
        # NaN marks a skipped score, so it is masked before the check for finite values.
        present = self.scores.masked_fill(self.scores.isnan(), 0) if self.scores.dtype == torch.float32 else None
        require_tensor(present, "the scores", (shape[0], len(training.sampling.rewards)), dtype=torch.float32)


def join_parts(episode: Episode) -> list[int]:
    """Return the token ids of an episode in one list."""
    return list(chain(*episode))


def count_positions_left(episodes: Sequence[Episode], sampling: SamplingSection) -> list[int]:
    """Return for each episode of a batch how many of `max_wave_positions` its wave has not sampled yet."""
    positions_left = []
    for start in range(0, len(episodes), sampling.wave_size):
        wave = episodes[start : start + sampling.wave_size]
        turn_lengths = [map(len, episode[1::2]) for episode in wave]
        # In each turn, the wave samples as many positions as its longest row.
        num_sampled = sum(max(lengths) for lengths in zip_longest(*turn_lengths, fillvalue=0))
        positions_left += [sampling.max_wave_positions - num_sampled] * len(wave)
    return positions_left


def repeat_each(items: Iterable[T], count: int) -> list[T]:
    """Repeat the item of each prompt for the `count` completions of its group."""
    return [item for item in items for _ in range(count)]


def pad_rows(rows: Sequence[Sequence[int]], value: int = PADDING, *, length: int = 0) -> Tensor:
    """Right-pad rows of token ids to a length, by default that of the longest: int32, shape [n, T]."""
    length = length or max(map(len, rows))
    padded = [list(row) + [value] * (length - len(row)) for row in rows]
    return torch.tensor(padded, dtype=torch.int32)


def unpad_rows(tokens: Tensor) -> list[list[int]]:
    """Return the token ids of each row (int32, shape [n, T]) without `PADDING`."""
    return [row[row != PADDING].tolist() for row in tokens]


def _require_rows(tokens: Tensor, name: str, shape: tuple[int, int], model: ModelSection) -> None:
    """Raise MalformedError unless each row has at least one token of the model, and padding only after them."""
    require_tensor(tokens, name, shape, dtype=torch.int32)
    if tokens.min() < PADDING or tokens.max() >= model.vocab_size:
        raise MalformedError(f"a token of {name} is outside the vocabulary of {model.vocab_size}")
    is_padding = tokens == PADDING
    has_empty_row = is_padding[:, 0].any()
    has_token_after_padding = (is_padding[:, :-1] & ~is_padding[:, 1:]).any()
    if has_empty_row or has_token_after_padding:
        raise MalformedError(f"one of {name} is empty or has a gap")


def sum_scores(rewards: Sequence[Reward], scores: Sequence[float]) -> float | None:
    """Return a completion's reward: the weighted sum of its scores that are not NaN, or None if all of them are."""
    terms = [reward.weight * score for reward, score in zip(rewards, scores, strict=True) if not math.isnan(score)]
    return math.fsum(terms) if terms else None
