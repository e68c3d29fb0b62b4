"""The codecs of the tensors between pipeline stages: their size, their error, and hostile codes."""

from contextlib import suppress
from typing import get_args

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.config.boundaries import ActivationBits, Direction, Shape, boundary_bytes
from sentinel_market.engine.values.codecs.boundaries import get_codec
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.utils.errors import MalformedError
from tests.unit.support import make_config

BITS = pytest.mark.parametrize("bits", get_args(ActivationBits))
DIRECTIONS = pytest.mark.parametrize("direction", ["forward", "backward"])


def normals(*shape: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape)))


def round_trip(tensor: Tensor, bits: int, direction: Direction) -> Tensor:
    config = make_config(activation_bits=bits)
    codec, shape = get_codec(config, direction), tuple(tensor.shape)
    codes = codec.require_valid(codec.encode(tensor), "the codes", shape)
    assert codes.nbytes == boundary_bytes(config, shape, direction)
    return codec.decode(codes, shape)


@BITS
@DIRECTIONS
@pytest.mark.parametrize("shape", [(1, 1, 1), (3, 5, 33), (2, 200, 576)])
@pytest.mark.parametrize("size", [0.0, 1e-12, 1.0, 1e9])
def test_the_error_is_that_of_the_bits(bits: int, direction: Direction, shape: Shape, size: float) -> None:
    tensor = size * normals(*shape)
    assert (round_trip(tensor, bits, direction) - tensor).norm() <= 2.04 / 2**bits * tensor.norm()


def test_outlier_channels_and_tokens_do_not_drown_the_rest() -> None:
    signal = normals(2, 64, 128)
    activation = signal.clone()
    activation[..., 7] += 300
    activation[..., 70] *= 20
    activation[:, 0] *= 1000
    activation[0, 30] *= 500  # There is no room to send this third outlier in 16 bits.
    error = round_trip(activation, 4, "forward") - activation
    assert error[:, 0].norm() < 0.004 * activation[:, 0].norm()
    assert error[1, 1:, :70].norm() < 0.13 * signal[1, 1:, :70].norm()
    assert error[1, 1:, 71:].norm() < 0.14 * signal[1, 1:, 71:].norm()


def test_a_token_without_a_gradient_gets_none() -> None:
    gradient = normals(1, 4, 64)
    gradient[0, 2] = 0
    assert not round_trip(gradient, 4, "backward")[0, 2].any()


@DIRECTIONS
@pytest.mark.parametrize("value", [torch.nan, torch.inf, -1e30])
def test_what_cannot_be_coded_is_not_signed(direction: Direction, value: float) -> None:
    tensor = normals(1, 4, 64)
    tensor[0, 1, 2] = value
    with pytest.raises(NonFiniteError):
        round_trip(tensor, 4, direction)


@BITS
@DIRECTIONS
def test_hostile_codes_are_refused_or_finite(bits: int, direction: Direction) -> None:
    codec, shape = get_codec(make_config(activation_bits=bits), direction), (2, 2, 8)
    honest = codec.encode(normals(*shape))
    for wrong in (None, honest[1:], honest.view(torch.int8), honest[None], normals(*shape)):
        with pytest.raises(MalformedError):
            codec.require_valid(wrong, "the codes", shape)
    for start in range(0, len(honest), 2):
        for pair in ((0xFF, 0xFF), (0x80, 0x7F), (0x7F, 0x7F), (0x80, 0x58)):  # NaN, Inf, the largest bf16, and 2**50
            codes = honest.clone()
            codes[start : start + 2] = torch.tensor(pair)
            with suppress(MalformedError):
                assert codec.decode(codec.require_valid(codes, "the codes", shape), shape).isfinite().all()
