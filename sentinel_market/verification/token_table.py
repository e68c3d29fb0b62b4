"""The *token table*: an exponential moving average (EMA) of the first stage's output for each token id.

After a few layers, an activation still depends mostly on its own token. So the EMA check can compare each token that
the first stage sends with what that stage has sent for the same id before. This needs no weights.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor
from torch.nn import functional

MAX_IDS: Final = 4096
"""The table keeps this many ids, and drops those that it has not seen for longest."""

MAX_CHANNELS: Final = 128
"""The table keeps this many channels of each token. So it takes at most 2 MiB, whatever the model."""


@dataclass(frozen=True)
class TokenTable:
    """One vector for each of n token ids.

    Attributes:
        ids: int64, shape [n]. They are distinct, and the most recently seen come first.
        vectors: fp32, shape [n, channels].
    """

    ids: Tensor
    vectors: Tensor

    @classmethod
    def from_tokens(cls, ids: Tensor, tokens: Tensor) -> TokenTable:
        """Return the mean direction of each id among some tokens. `ids` has shape [m], and `tokens` [m, channels]."""
        distinct, rows, counts = torch.unique(ids, return_inverse=True, return_counts=True)
        directions = functional.normalize(tokens.float(), dim=1)
        sums = torch.zeros(len(distinct), tokens.shape[1]).index_add_(0, rows, directions)
        return cls(distinct, sums / counts[:, None])

    def compare(self, new: TokenTable) -> Tensor | None:
        """Return the mean cosine between new tokens and the vectors of their ids, or None if no id is known.

        Each id counts once, so that padding and the tokens of a chat template do not outweigh the others.
        """
        is_known, rows = self._find(new.ids)
        if not is_known.any():
            return None
        usual = functional.normalize(self.vectors[rows], dim=1)
        return (new.vectors[is_known] * usual).sum(dim=1).mean()

    def update(self, new: TokenTable, decay: float) -> TokenTable:
        """Return the table after one step of the EMA. Only the ids of `new` change."""
        is_known, rows = self._find(new.ids)
        averages = new.vectors.clone()
        averages[is_known] = averages[is_known].lerp(self.vectors[rows], decay)

        is_unchanged = torch.ones_like(self.ids, dtype=torch.bool)
        is_unchanged[rows] = False
        kept = is_unchanged.nonzero().flatten()[: MAX_IDS - len(new.ids)]
        return TokenTable(torch.cat([new.ids, self.ids[kept]]), torch.cat([averages, self.vectors[kept]]))

    def _find(self, ids: Tensor) -> tuple[Tensor, Tensor]:
        """Return which of these ids the table has, and the rows of those."""
        sorted_ids, order = self.ids.sort()
        places = torch.searchsorted(sorted_ids, ids).clamp(max=len(sorted_ids) - 1)
        is_known = sorted_ids[places] == ids
        return is_known, order[places[is_known]]
