"""The prompts of a step that samples, and its completions with their scores.

In shapes, P counts the prompts, C the completions and R the rewards. L is the most tokens of a completion.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from sentinel_market.train.config.rewards import MAX_STEP_ROW_BYTES
from sentinel_market.train.config.spec import ModelSection, SamplingSection, TrainingSection
from sentinel_market.train.data.texts import Texts
from sentinel_market.train.data.vocabulary import read_completion
from sentinel_market.train.engine.tensors import require_tensor
from sentinel_market.train.rewards.grading import Grader, sum_scores
from sentinel_market.train.rewards.inputs import RewardRow
from sentinel_market.utils.errors import MalformedError, RewardError

PADDING: Final = -1
"""The token id that fills a row after the last token of a prompt or a completion."""


@dataclass(frozen=True)
class Prompts:
    """The inputs of generation and grading. They include the vocabulary, so that a step replays without the corpus.

    Attributes:
        tokens: int32, shape [P, T], with `PADDING`.
        reward_rows: The `RewardRow` of each prompt as JSON.
        vocabulary: The bytes of each token id.
        index: The index of the batch in the run's order. With the run's seed it decides the random numbers.
        claimed: The worker's completions, which an audit adds to save time (see `sample_tokens`). No blob holds them.
    """

    tokens: Tensor
    reward_rows: Texts
    vocabulary: Texts
    index: int
    claimed: Completions | None = None

    def rows(self) -> list[list[int]]:
        """Return the token ids of each prompt."""
        return unpad_rows(self.tokens)

    def to_tensors(self) -> dict[str, Tensor]:
        """Return the tensors by name."""
        texts = self.reward_rows.to_tensors("reward_rows") | self.vocabulary.to_tensors("vocabulary")
        return {"tokens": self.tokens, "index": torch.tensor(self.index), **texts}

    @classmethod
    def from_tensors(cls, tensors: Mapping[str, Tensor]) -> Prompts:
        """Undo `to_tensors`. The caller must call `require_valid`. Raises MalformedError."""
        reward_rows, vocabulary = Texts.from_tensors(tensors, "reward_rows"), Texts.from_tensors(tensors, "vocabulary")
        if reward_rows is None or vocabulary is None or "tokens" not in tensors:
            raise MalformedError("a part of the prompts is missing")
        index = require_tensor(tensors.get("index"), "the index of the batch", (), dtype=torch.int64)
        return cls(tensors["tokens"], reward_rows, vocabulary, int(index))

    def require_valid(self, model: ModelSection, training: TrainingSection) -> None:
        """Raise MalformedError unless these are the prompts of one step."""
        assert training.sampling is not None
        max_length = model.seq_len - training.sampling.max_tokens
        if self.tokens.ndim != 2 or not 1 <= self.tokens.shape[1] <= max_length:
            raise MalformedError(f"a prompt has 1 to {max_length} tokens")
        _require_rows(self.tokens, "the prompts", (training.rows_per_step, self.tokens.shape[1]), model)
        if not (self.reward_rows.are_rows(len(self.tokens)) and self.vocabulary.is_vocabulary(model.vocab_size)):
            raise MalformedError("the rows or the vocabulary do not fit the run")


@dataclass(frozen=True)
class Completions:
    """The sampled completions of a step. The completions of one prompt are its *group*, in consecutive rows.

    Attributes:
        tokens: int32, shape [C, L]. `PADDING` follows the stop token.
        probabilities: fp32, shape [C, L]. The sampling probability of each token, or 0 for padding.
            A replay needs these to detect inexact arithmetic, which usually samples the same tokens.
        scores: fp32, shape [C, R]. The unweighted score of each reward, or NaN where it is skipped.
    """

    tokens: Tensor
    probabilities: Tensor
    scores: Tensor

    def rows(self) -> list[list[int]]:
        """Return the token ids of each completion, with its stop token if it has one."""
        return unpad_rows(self.tokens)

    def lengths(self) -> Tensor:
        """Return the number of tokens of each completion: int64, shape [C]."""
        return (self.tokens != PADDING).sum(dim=1)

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
        # NaN marks a skipped score, so it is masked before the check for finite values.
        present = self.scores.masked_fill(self.scores.isnan(), 0) if self.scores.dtype == torch.float32 else None
        require_tensor(present, "the scores", (shape[0], len(training.sampling.rewards)), dtype=torch.float32)


Grade = Callable[[Prompts, Tensor, SamplingSection], Tensor]
"""A source of a step's scores, with the signature of `grade_completions`."""


def grade_completions(
    prompts: Prompts, tokens: Tensor, sampling: SamplingSection, *, graders: Sequence[Grader] = ()
) -> Tensor:
    """Return the scores (fp32, shape [C, R]) of completions (int32, shape [C, L]).

    Args:
        graders: The user's own graders for `sampling.rewards`. Without them, Python functions run in the sandbox.

    Raises:
        RewardError: A Python function has failed, or the rows are malformed or too large.
    """
    num_prompts, prompt_ids = len(prompts.tokens), prompts.rows()
    group_size = len(tokens) // num_prompts
    if not graders and group_size * len(prompts.reward_rows.content) > MAX_STEP_ROW_BYTES:
        raise RewardError(f"a step's rows exceed {MAX_STEP_ROW_BYTES >> 20} MiB; remove columns, or lower --batch-size")
    prompt_rows = [RewardRow.from_bytes(data) for data in prompts.reward_rows.take(range(num_prompts))]
    rows = [row for row in prompt_rows for _ in range(group_size)]
    completions = [
        read_completion(prompts.vocabulary, prompt_ids[index // group_size], ids, sampling)
        for index, ids in enumerate(unpad_rows(tokens))
    ]
    columns = [grader.score(rows, completions) for grader in graders or map(Grader, sampling.rewards)]
    scores = []
    for row_scores in zip(*columns, strict=True):
        scores.append([math.nan if score is None else score for score in row_scores])
    return torch.tensor(scores, dtype=torch.float32)


def pad_rows(rows: Sequence[Sequence[int]], value: int = PADDING) -> Tensor:
    """Right-pad rows of token ids to the length of the longest: int32, shape [n, T]."""
    length = max(map(len, rows))
    return torch.tensor([[*row, *[value] * (length - len(row))] for row in rows], dtype=torch.int32)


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
