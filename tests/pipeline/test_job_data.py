"""A job's data: fetched by digest, and read once in each pass."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from sentinel_market.data.batches import Batches
from sentinel_market.data.corpus import Corpus, Sequences
from sentinel_market.data.job_data import fetch_corpus
from sentinel_market.domain.job_spec import parse_job
from sentinel_market.errors import ConfigError
from tests.support.mesh import MemoryBlobs
from tests.support.models import job_file

NUMBERS = torch.arange(50, dtype=torch.int32)[:, None].expand(50, 8)
CORPUS = Corpus(Sequences(NUMBERS, NUMBERS), Sequences(NUMBERS[:5], NUMBERS[:5]))
SPEC = parse_job(job_file(corpus=CORPUS))


def read(spec):
    batches = Batches(spec, CORPUS)
    return [int(row[0]) for step in range(5) for one in range(6) for row in batches.batch(step, one)[0]]


def test_each_sequence_comes_once_a_pass_in_an_order_of_the_seed():
    rows = read(SPEC)
    assert sorted(rows[:50]) == sorted(rows[50:100]) == list(range(50))
    assert rows[:50] != rows[50:100]
    assert rows == read(SPEC) != read(replace(SPEC, seed=1))


def test_data_is_fetched_by_digest_and_held_against_the_job():
    blobs = MemoryBlobs()
    with pytest.raises(ConfigError, match="the job's data cannot be fetched"):
        fetch_corpus(SPEC, blobs)
    blobs.put(CORPUS.to_bytes())
    assert torch.equal(fetch_corpus(SPEC, blobs).train.tokens, NUMBERS)
    with pytest.raises(ConfigError, match="as the job states it"):
        fetch_corpus(replace(SPEC, data=replace(SPEC.data, packed=True)), blobs)
