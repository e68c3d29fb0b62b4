"""The quantizer, and its reader against hostile bytes."""

import json
from contextlib import suppress

import pytest
import safetensors.torch
import torch
from hypothesis import given
from hypothesis import strategies as st

from sentinel_market.engine.values.codecs.gradients import MAX_ELEMENT, QuantizedGradient, quantize_gradient
from sentinel_market.engine.values.tensors import NonFiniteError, digest_tensors, load_tensors, save_tensors
from sentinel_market.utils.errors import MalformedError

SIZE = 1024


def read_gradient(data: bytes, *, bits: int) -> QuantizedGradient:
    """Read a file with the two functions that also read an update and evidence."""
    tensors = load_tensors(data, max_tensors=2, max_payload_bytes=SIZE * bits // 8 + 16)
    return QuantizedGradient.from_tensors(tensors, size=SIZE, bits=bits)


def heavy_tailed() -> torch.Tensor:
    """The four blocks are large, tiny, too small for a scale, and partly zero."""
    blocks = torch.randn(4, 256, generator=torch.Generator().manual_seed(0)) ** 3
    blocks[3, 100:] = 0
    return (blocks * torch.tensor([[1e3], [1e-12], [1e-40], [1.0]])).flatten()


@pytest.mark.parametrize("bits", [8, 4, 2, 1])
def test_bytes_decode_to_the_same_bits_and_have_the_promised_size(bits: int) -> None:
    quantized = quantize_gradient(heavy_tailed(), bits)
    data = save_tensors(quantized.to_tensors())
    assert torch.equal(read_gradient(data, bits=bits).dequantize(), quantized.dequantize())
    assert len(data) <= SIZE * bits // 8 + 16 + 160


@pytest.mark.parametrize(("bits", "max_error"), [(32, 0.0), (8, 0.01), (4, 0.15), (2, 0.46), (1, 0.9)])
def test_each_block_has_a_small_error_whatever_its_size(bits: int, max_error: float) -> None:
    blocks = torch.randn(4, 256) * torch.tensor([[1e3], [1.0], [1e-6], [1e-12]])
    decoded = quantize_gradient(blocks.flatten(), bits).dequantize().view(4, 256)
    assert ((decoded - blocks).norm(dim=1) <= max_error * blocks.norm(dim=1)).all()


@pytest.mark.parametrize("bits", [32, 8, 4, 2])
def test_no_element_more_than_doubles(bits: int) -> None:
    gradient = heavy_tailed()
    assert (quantize_gradient(gradient, bits).dequantize().abs() <= 2 * gradient.abs()).all()


def test_the_packed_form_is_fixed() -> None:
    gradient = torch.tensor([-1.0, 0.0, 1.0, 1.0]).repeat(64)
    assert quantize_gradient(gradient, 2).to_tensors()["codes"].tolist() == [0b10_10_01_00] * 64
    signs = torch.tensor([-1.0, 2.0, 3.0, 4.0]).repeat(64)
    assert quantize_gradient(signs, 1).to_tensors()["codes"].tolist() == [0b1110_1110] * 32


def test_signs_go_as_far_along_each_block_as_the_block_itself() -> None:
    blocks = heavy_tailed().view(4, 256)
    decoded = quantize_gradient(blocks.flatten(), 1).dequantize().view(4, 256)
    torch.testing.assert_close((decoded * blocks).sum(dim=1), blocks.square().sum(dim=1), rtol=1e-5, atol=0)
    assert not decoded[2].any()


def test_signs_do_not_move_an_unchanged_weight_in_one_direction() -> None:
    updates = torch.randn(1000, 256, generator=torch.Generator().manual_seed(0))
    updates[:, 128:] = 0
    decoded = quantize_gradient(updates.flatten(), 1).dequantize().view_as(updates)
    assert decoded[:, 128:].mean(dim=0).abs().max() < 0.15


@pytest.mark.parametrize("value", [MAX_ELEMENT, -MAX_ELEMENT, 2.0**-60, 0.0])
def test_the_signs_of_extreme_blocks_are_valid_and_exact(value: float) -> None:
    gradient = torch.full((SIZE,), value)
    data = save_tensors(quantize_gradient(gradient, 1).to_tensors())
    assert torch.equal(read_gradient(data, bits=1).dequantize(), gradient)


@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf])
def test_a_gradient_that_is_not_finite_is_not_sent(value: float) -> None:
    gradient = heavy_tailed()
    gradient[700] = value
    with pytest.raises(NonFiniteError):
        quantize_gradient(gradient, 8)


@pytest.mark.parametrize(
    "change",
    [
        *({"scales": torch.full((4, 1), scale)} for scale in (torch.nan, -1.0, 1e38, 1e-42)),
        {"scales": torch.ones(4)},
        {"scales": torch.ones(4, 1, dtype=torch.bfloat16)},
        {"codes": torch.full((512,), 0xF0, dtype=torch.uint8)},
        {"codes": torch.zeros(511, dtype=torch.uint8)},
        {"extra": torch.zeros(0)},
    ],
)
def test_forbidden_tensors_are_refused(change: dict[str, torch.Tensor]) -> None:
    data = safetensors.torch.save(quantize_gradient(heavy_tailed(), 4).to_tensors() | change)
    with pytest.raises(MalformedError):
        read_gradient(data, bits=4)


@pytest.mark.parametrize("data", [b"\xff" * 100, (2**20).to_bytes(8, "little") + b'"' * 2**20, bytes(2**20)], ids=len)
def test_a_large_file_is_refused_before_it_is_parsed(data: bytes) -> None:
    with pytest.raises(MalformedError, match="larger than the spec allows"):
        read_gradient(data, bits=4)


@pytest.mark.slow
@given(
    dtype=st.sampled_from(["U8", "F32", "F4", "F6_E2M3", "F8_E8M0", "C64", "BOOL", "U64", "x"]),
    shape=st.lists(st.sampled_from([0, 1, 8, 2**31, 2**63, 2**64 - 1]), max_size=3),
    length=st.sampled_from([0, 1, 4, 8, 32]),
)
def test_hostile_headers_raise_only_our_error(dtype: str, shape: list[int], length: int) -> None:
    header = json.dumps({"codes": {"dtype": dtype, "shape": shape, "data_offsets": [0, length]}}).encode()
    with pytest.raises(MalformedError):
        read_gradient(len(header).to_bytes(8, "little") + header + bytes(length), bits=8)


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 600), st.integers(0, 255)), max_size=4))
def test_damaged_bytes_are_refused_or_decode_to_finite_numbers(changes: list[tuple[int, int]]) -> None:
    data = bytearray(save_tensors(quantize_gradient(heavy_tailed(), 4).to_tensors()))
    for offset, value in changes:
        data[offset] = value
    with suppress(MalformedError):
        assert read_gradient(bytes(data), bits=4).dequantize().isfinite().all()


def test_a_digest_binds_names_shapes_types_and_values() -> None:
    zeros = torch.zeros(4)
    variants = [{"a": zeros}, {"b": zeros}, {"a": zeros.view(2, 2)}, {"a": zeros.int()}, {"a": zeros + 1}]
    assert len({digest_tensors(tensors) for tensors in variants}) == len(variants)


@pytest.mark.parametrize("bits", [32, 8, 2])
def test_a_gradient_is_zero_if_no_block_has_both_a_code_and_a_scale(bits: int) -> None:
    gradient = torch.zeros(512)
    assert quantize_gradient(gradient, bits).is_zero()
    gradient[300] = 1e-3
    quantized = quantize_gradient(gradient, bits)
    assert not quantized.is_zero()
    if quantized.scales is not None:
        assert QuantizedGradient(bits, quantized.codes, quantized.scales.flip(0)).is_zero()
