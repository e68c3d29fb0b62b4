"""The source of each validation row of a mixture."""

from dataclasses import replace

import pytest
import torch

from sentinel_market.engine.corpus.sequences import Corpus, Sequences, mix_sequences
from sentinel_market.utils.errors import ConfigError


def make_rows(count: int, token: int) -> Sequences:
    return Sequences(torch.full((count, 4), token).int(), torch.full((count, 4), token).int())


def test_the_first_rows_have_every_source_in_its_share() -> None:
    mixed, sources = mix_sequences([make_rows(90, 0), make_rows(0, 1), make_rows(10, 2)])

    assert mixed.tokens[:, 0].tolist() == mixed.targets[:, 0].tolist() == sources.tolist()
    assert sources[:2].tolist() == [0, 2]
    assert sources[:50].bincount().tolist() == [45, 0, 5]


@pytest.mark.parametrize("sources", [[0], [[0, 1]], [0, -1], [0, 16], [0.0, 1.0]])
def test_malformed_sources_are_refused(sources: list) -> None:
    corpus = Corpus(make_rows(1, 0), make_rows(2, 0), validation_sources=torch.tensor([0, 15]))
    assert Corpus.from_bytes(corpus.to_bytes(), seq_len=4, vocab_size=1).digest == corpus.digest

    with pytest.raises(ConfigError, match="source"):
        Corpus.from_bytes(replace(corpus, validation_sources=torch.tensor(sources)).to_bytes(), seq_len=4, vocab_size=1)
