"""The file of a checkpoint."""

from dataclasses import replace

import pytest
import safetensors.torch
import torch

from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError


def constant_state(value: float, step: int) -> Checkpoint:
    vector = torch.full((256,), value)
    return Checkpoint(weights=vector, first_moment=2 * vector, second_moment=3 * vector, step=step)


@pytest.mark.parametrize(
    "change",
    [
        {"step": -1},
        {"step": 2**62},
        {"second_moment": -torch.ones(256)},
        {"weights": torch.full((256,), torch.nan)},
        {"first_moment": torch.ones(255)},
    ],
)
def test_a_hostile_checkpoint_has_another_digest_and_is_refused(change: dict[str, object]) -> None:
    state = constant_state(1.0, 1)
    assert replace(state, **change).digest() != state.digest()
    with pytest.raises(MalformedError):
        Checkpoint.from_bytes(replace(state, **change).to_bytes(), size=256)


@pytest.mark.parametrize("size", [256, 1024, 2560, 10_240, 256_000])
def test_the_file_has_the_bytes_that_safetensors_writes(size: int) -> None:
    vectors = {name: torch.rand(size) for name in ("weights", "first_moment", "second_moment")}
    expected = safetensors.torch.save(vectors | {"step": torch.tensor(7)})
    state = Checkpoint(**vectors, step=7)
    assert state.to_bytes() == expected
    assert state.digest() == digest_blob(expected)
    assert Checkpoint.from_bytes(expected, size=size).to_bytes() == expected


def test_a_file_of_the_right_size_with_another_header_is_refused() -> None:
    with pytest.raises(MalformedError):
        Checkpoint.from_bytes(constant_state(1.0, 1).to_bytes().replace(b"F32", b"I32"), size=256)


def test_changing_a_state_leaves_the_callers_bytes_alone() -> None:
    data = constant_state(1.0, 1).to_bytes()
    Checkpoint.from_bytes(data, size=256).weights.zero_()
    assert data == constant_state(1.0, 1).to_bytes()


def test_a_state_of_rounds_has_two_vectors() -> None:
    data = Checkpoint.from_weights(torch.ones(256_000)).to_bytes()

    assert 0 < len(data) - 8 * 256_000 < 512
    assert Checkpoint.from_bytes(data, size=256_000).digest() == digest_blob(data)
    assert safetensors.torch.load(data)["weights"].all()
