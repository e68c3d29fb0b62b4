"""Count the distinct rows of a matrix's gradient, for `steps.row_check`."""

from typing import Final

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor

from sentinel_market.engine.values.tensors import is_finite

_SMALLEST_NONZERO: Final = 1e-12
_MIN_COLUMNS: Final = 4
"""Shorter rows, as in an adapter of rank 1, are often equal by chance in bf16."""
_CHUNK_ELEMENTS: Final = 1 << 21


def count_distinct_rows(matrix: Tensor) -> int:
    """Return the number of distinct nonzero rows of an fp32 matrix. Numbers below 1e-12 count as zero.

    A matrix with NaN or Inf, or with under four columns, counts as 0. Rows are compared by an integer checksum of
    their bits, so every device gives the same count, and needs about 50 MB for it.
    """
    num_columns = matrix.shape[1]
    if num_columns < _MIN_COLUMNS or not is_finite(matrix):
        return 0
    stream = blake3(b"sentinel-market/rows/v1").digest(length=2 * num_columns)
    factors = np.frombuffer(stream, dtype="<u2").astype(np.int64) + 1
    column_factors = torch.from_numpy(factors).to(matrix.device)
    checksums: set[int] = set()
    for rows in torch.split(matrix, max(1, _CHUNK_ELEMENTS // num_columns)):
        flushed = rows.masked_fill(rows.abs() < _SMALLEST_NONZERO, 0.0)
        terms = flushed.view(torch.int32).long().mul_(column_factors)
        checksums.update(terms.sum(dim=1).tolist())
    return len(checksums - {0})
