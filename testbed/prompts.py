"""A task for GRPO that a tiny random model can learn: each token is a digit, and the answer is always 7."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Final

from tokenizers import Regex, Tokenizer, decoders, models

from sentinel_market.engine.config.rewards import Reward
from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.engine.corpus.sequences import Corpus, pack_prompts
from sentinel_market.engine.corpus.vocabulary import Vocabulary

DIGITS_SAMPLING: Final = SamplingSection(
    group_size=4,
    max_tokens=6,
    stop_tokens=tuple(range(8)),
    rewards=(Reward(kind="contains"), Reward(kind="number")),
)
SEVEN: Final = RewardRow(references=("7",), columns={"answer": 7}, location="a row of the digits")


def digits_corpus(vocab_size: int = 272, seq_len: int = 16) -> Corpus:
    """Return 64 random prompts of different lengths to train on, and 10 for validation."""
    generator = random.Random(0)
    max_length = seq_len - DIGITS_SAMPLING.max_tokens

    def make_prompts(count: int) -> list[list[int]]:
        return [generator.choices(range(vocab_size), k=generator.randint(1, max_length)) for _ in range(count)]

    train, validation = (pack_prompts(make_prompts(count), [SEVEN] * count, seq_len) for count in (64, 10))
    return Corpus(train, validation, word_vocabulary([f"{token % 10} " for token in range(vocab_size)]))


def word_vocabulary(words: Sequence[str]) -> Vocabulary:
    """Return a vocabulary in which each token id decodes to its word. Words may repeat."""
    tokenizer = Tokenizer(models.WordLevel({f"{word}#{index}": index for index, word in enumerate(words)}))
    tokenizer.decoder = decoders.Replace(Regex(r"#\d+$"), "")
    return Vocabulary(tokenizer.to_str().encode(), len(words))
