"""The coordinator tells the kinds of tensor files apart without torch."""

import safetensors.torch
import torch

from sentinel_market.coordinator.services.blob_kinds import (
    is_part_of_checkpoint,
    is_update,
    may_be_shard,
)
from sentinel_market.engine.corpus.sequences import Sequences
from sentinel_market.engine.corpus.shard_codec import encode_shard
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.payloads import encode_merged, encode_update
from sentinel_market.engine.steps.round import Update
from sentinel_market.engine.values.codecs.gradients import BLOCK_SIZE, quantize_gradient


def test_a_malformed_header_is_no_update() -> None:
    for other in (b"", b"\xff" * 100, b"\xff" * 8 + b"[" * 1000):
        assert not is_update(other)


def test_metadata_does_not_disguise_an_update() -> None:
    assert is_update(safetensors.torch.save({"codes": torch.ones(1)}, metadata={"any": "text"}))


def test_updates_and_checkpoints_are_told_apart() -> None:
    ones = torch.ones(BLOCK_SIZE)
    checkpoint = Checkpoint(weights=ones, first_moment=ones, second_moment=ones, step=0).to_bytes()
    assert is_part_of_checkpoint(checkpoint)
    assert not is_update(checkpoint)
    for bits in (2, 8):
        update = encode_update(Update(quantize_gradient(ones, bits), step_losses=torch.ones(1)))
        assert not is_part_of_checkpoint(update)
        assert is_update(update)
        merged = encode_merged(quantize_gradient(ones, bits), clears_momentum=bits == 8)
        assert is_part_of_checkpoint(merged)
        assert not is_update(merged)


def test_no_result_of_training_passes_for_a_shard() -> None:
    ones = torch.ones(BLOCK_SIZE)
    assert not may_be_shard(Checkpoint(weights=ones, first_moment=ones, second_moment=ones, step=0).to_bytes())
    assert not may_be_shard(encode_update(Update(quantize_gradient(ones, 2))))
    assert not may_be_shard(encode_merged(quantize_gradient(ones, 2)))


def test_only_an_encoded_shard_passes_for_one() -> None:
    tokens = torch.ones((1, 4), dtype=torch.int32)
    assert may_be_shard(encode_shard(Sequences(tokens, tokens))[:16])
    assert not may_be_shard(tokens.numpy().tobytes())
