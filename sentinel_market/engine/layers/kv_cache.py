"""A static KV cache for `transformers`: it is allocated once, and then only changed in place.

A *slot* holds the key and the value of one token. The rows of a batch are padded on the left, so they all write the
same slots. Unlike the library's `StaticCache`, attention reads only the slots in use, and a batch may shrink.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import _disable_current_modes
from transformers.cache_utils import DynamicCache, DynamicCompressedLayer, DynamicLayer

from sentinel_market.engine.compute.attention import CausalMask, StoredCodes, round_tokens


@dataclass
class CachePosition:
    """Where the next forward pass uses the cache. The decoder sets it, and all layers read it.

    For example, a prompt of 5 tokens writes the slots 0 to 4, with the span `range(5)`. On a GPU, the next tokens write
    the slots [5], [6] and so on, all with the span `range(5, 261)`.

    Attributes:
        slots: The slots that the pass writes: int64, shape [t], on the device.
        span: A range that includes `slots`. Attention reads the cache up to its end, and masks the unwritten slots.
            So all tokens of a span have the same shapes. A pass over several tokens must fill its span.
    """

    slots: Tensor
    span: range


def make_cache(config: Any, position: CachePosition, shape: torch.Size, dtype: torch.dtype, *, portable: bool) -> Any:
    """Return the cache of a model. Recurrent layers keep the library's state, which has a fixed size already.

    Args:
        config: The model's configuration in `transformers`.
        shape: The most rows, and the slots of each.
        dtype: The type of the keys and the values. With fp16, the cache holds their codes in the portable class.
        portable: Whether sliding-window layers read all keys. Portable attention rounds the keys relative to the
            first one, and in tiles that start at slot 0.
    """
    cache: Any = DynamicCache(config=config)
    make_layer = CodeLayer if dtype == torch.float16 else _IndexedLayer
    for index, layer in enumerate(cache.layers):
        if isinstance(layer, DynamicLayer):
            window = None if portable else getattr(layer, "sliding_window", None)
            cache.layers[index] = make_layer(position=position, shape=shape, dtype=dtype, window=window)
    return cache


class _StaticLayer(DynamicLayer):  # type: ignore[no-untyped-call]
    """The keys and the values of one attention layer, in one buffer [rows, key heads, 2, slots, head width]."""

    is_compileable = True  # This keeps transformers from inspecting the mask of a single token, which would sync.

    def __init__(self, position: CachePosition, shape: torch.Size, dtype: torch.dtype, window: int | None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.is_sliding = window is not None
        self._position = position
        self._shape = shape
        self._dtype = dtype
        self._window = window
        self._buffer = torch.empty(0)

    def update(self, key_states: Tensor, value_states: Tensor, *_args: object, **_kwargs: object) -> Any:
        """Write the keys and the values of n rows, and return views of all that their attention reads."""
        states = torch.stack([key_states, value_states], dim=2).to(self._dtype)
        if self._position.span.start == 0:  # The first pass tells the number and the width of the heads.
            num_rows, num_slots = self._shape
            # A masked slot must be finite. A CPU reads no unwritten slot, and so need not touch those pages.
            allocate = states.new_empty if states.is_cpu else states.new_zeros
            self._buffer = allocate((num_rows, states.shape[1], 2, num_slots, states.shape[-1]))
        # The slots are distinct. The portable class's rule for this operator would sync to check that.
        with _disable_current_modes():
            rows = self._buffer[: len(states)].index_copy_(3, self._position.slots, states)
        return rows[..., self._first_slot : self._position.span.stop, :].unbind(dim=2)

    @property
    def _first_slot(self) -> int:
        """The first slot that any token of the span sees."""
        return 0 if self._window is None else max(0, self._position.span.start + 1 - self._window)

    def get_mask_sizes(self, _query_length: int) -> tuple[int, int]:
        """Return the number of slots that attention reads, and the first of them."""
        return self._position.span.stop - self._first_slot, self._first_slot

    def get_seq_length(self) -> Any:
        """Return the first query's slot. For a single token it is a tensor, as a CUDA graph would freeze an int."""
        position = self._position
        return position.slots if len(position.slots) == 1 else position.span.start

    def reorder_cache(self, beam_idx: Tensor) -> None:
        """Move these rows (int64, shape [m]) to the front. A row may be named several times."""
        used = self._buffer[..., : self._position.span.stop, :]
        used[: len(beam_idx)] = used.index_select(0, beam_idx.to(used.device))


class CodeLayer(_StaticLayer):  # type: ignore[no-untyped-call]
    """A layer of the portable class, which rounds each key and value once, and stores its codes and its scale."""

    def __init__(self, position: CachePosition, shape: torch.Size, dtype: torch.dtype, window: int | None) -> None:
        super().__init__(position, shape, dtype, window)
        self._scales = _StaticLayer(position, shape, torch.float32, window)
        # The first key of each row's newest document: shape [rows, key heads, 1, head width].
        self._anchors = torch.empty(0)

    def update(self, key_states: Tensor, value_states: Tensor, *_args: object, **_kwargs: object) -> Any:
        """Store nothing yet, because rounding a key needs the mask. Attention gets this layer, and calls `append`."""
        return key_states, (value_states, self)

    def append(self, key: Tensor, value: Tensor, mask: CausalMask) -> tuple[Tensor, Tensor, StoredCodes]:
        """Write new keys and values [n, key heads, t, head width], and return the arguments of `attend`."""
        with _disable_current_modes():
            if self._position.span.start == 0:
                self._anchors = key[:, :, :1].clone()
            # A start is negative if the document began in an earlier pass.
            starts = mask.document_starts[:, mask.queries].to(key.device) - self._position.slots[:1]
            starts = starts[:, None, :, None]
            anchors = key.gather(2, starts.clamp(min=0).expand_as(key)).where(starts >= 0, self._anchors)
            self._anchors.copy_(anchors[:, :, -1:])

            rounded = round_tokens((key - anchors).flatten(end_dim=2), value.flatten(end_dim=2).contiguous())
            key, key_scales, value, value_scales = [x.view(*anchors.shape[:3], -1) for x in rounded]
            scales = torch.stack(self._scales.update(key_scales, value_scales), dim=2).flatten(end_dim=1)
            key, value = super().update(key, value)
        return key, value, StoredCodes(anchors, scales.squeeze(-1))

    def reorder_cache(self, beam_idx: Tensor) -> None:
        super().reorder_cache(beam_idx)
        self._scales.reorder_cache(beam_idx)
        self._anchors = self._anchors[beam_idx]


class _IndexedLayer(DynamicCompressedLayer, _StaticLayer):  # type: ignore[no-untyped-call]
    """A static layer that can also hold the compressed keys of Qwen4's sparse attention."""
