"""The gradient sketch: 64 linear forms of a stage's flat gradient that depend on the job and the step.

Cost on one slow core, 4 layers in one stage, 4 x 128 tokens: 0.03 ms of 25 ms forward + backward at dim 64 (0.11 %),
0.5 ms of 142 ms at dim 256 (0.35 %): it is bound by reading the gradient once.
"""

from __future__ import annotations

import blake3
import numpy as np
import torch
from torch import Tensor

from sentinel_market.models.layout import ALIGNMENT

WIDTH = ALIGNMENT


class Sketch:
    """The forms of one (job, step). Seen as G [N/64, 64], a gradient's sketch is r G with r = +-1 a row."""

    def __init__(self, job_id: int, step: int) -> None:
        key = job_id.to_bytes(32, "big") + step.to_bytes(8, "big")
        self._hasher = blake3.blake3(b"sentinel-market/sketch/v1" + key)
        self._signs: Tensor | None = None

    def signs(self, num_rows: int) -> Tensor:
        """r: fp32 [num_rows] of +-1, one bit of the BLAKE3 stream a row, lowest bit first; kept for the next call."""
        if self._signs is None or self._signs.numel() < num_rows:
            stream = np.frombuffer(self._hasher.digest(length=-(-num_rows // 8)), dtype=np.uint8)
            bits = np.unpackbits(stream, bitorder="little")[:num_rows]
            self._signs = torch.from_numpy(bits.astype(np.float32) * 2 - 1)
        return self._signs[:num_rows]

    def sketch(self, flat: Tensor) -> Tensor:
        """[64] of a flat gradient [N] in its own precision, N a multiple of 64: one matrix-vector pass."""
        if flat.ndim != 1 or flat.numel() % WIDTH:
            raise ValueError(f"a sketch takes a flat gradient [N], N a multiple of {WIDTH}; got {list(flat.shape)}")
        rows = flat.view(-1, WIDTH)
        return torch.mv(rows.t(), self.signs(rows.shape[0]).to(rows)).cpu()
