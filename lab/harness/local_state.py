"""Controls for the small state of local steps. They apply to the stages of this process only."""

from contextlib import AbstractContextManager
from unittest.mock import patch

import torch
from torch import Tensor

from sentinel_market.engine.optim import state


def fp32_state() -> AbstractContextManager[object]:
    """Keep the local weights and all moments in fp32."""

    def with_unit_scale(values: Tensor, _seed: str | None = None) -> list[Tensor]:
        return [values.flatten().clone(), values.new_ones(1)]

    def make_moments(weights: list[Tensor], *, uses_muon: bool) -> list[Tensor]:
        zeros = torch.zeros_like(weights[0])
        return with_unit_scale(zeros) if uses_muon else [zeros, zeros.clone()]

    return patch.multiple(
        state,
        encode_weights=with_unit_scale,
        encode_momentum=with_unit_scale,
        encode_bf16=lambda moment, _seed: moment.flatten(),
        decode_bf16=lambda moment, shape: moment.view(shape).clone(),
        make_moments=make_moments,
    )


def nearest_rounding() -> AbstractContextManager[object]:
    """Keep the small state, but without stochastic rounding."""
    return patch.object(state, "_draw_noise", lambda *_: 1 << 15)
