"""Interleaves the tokenized rows of several sources, so that each has its share of the tokens.

Nothing is random: the next group always comes from the source that is furthest behind its share. So a share is off by
about one group, however long the rows of the sources are.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from sentinel_market.train.data.tokenization.documents import DocumentGroup
from sentinel_market.utils.errors import ConfigError


@dataclass
class Stream:
    """The groups of one source.

    Attributes:
        read: Returns the groups of one epoch.
        share: The source's share of the tokens, from 0 to 1.
        tokens: The tokens that the source has given so far.
        epoch_tokens: The tokens of one epoch, or infinity until the source has ended.
    """

    name: str
    read: Callable[[], Iterator[DocumentGroup]]
    share: float
    tokens: int = 0
    epoch_tokens: float = math.inf

    def groups(self, *, repeat: bool) -> Iterator[DocumentGroup]:
        """Yield the groups of one epoch, or with `repeat` of endless epochs. Raises ConfigError if there are none."""
        while True:
            start = self.tokens
            for group in self.read():
                self.tokens += group.num_tokens
                yield group
            self.epoch_tokens = self.tokens - start
            if not self.epoch_tokens:
                raise ConfigError(
                    f"everything in {self.name} is also in the validation set; pass other data to --validation"
                )
            if not repeat:
                return


def interleave(streams: list[Stream], *, keep_shares: bool, tokens: int | None = None) -> Iterator[DocumentGroup]:
    """Yield groups until they have `tokens` tokens, or until the streams end.

    Args:
        keep_shares: Whether a stream that ends is repeated up to `tokens`, or without `tokens` ends the mixture.
            Otherwise the other streams fill in for it.

    Raises:
        ConfigError: A stream is empty.
    """
    readers = [(stream, stream.groups(repeat=bool(keep_shares and tokens))) for stream in streams]
    total = 0
    while readers and (tokens is None or total < tokens):
        reader = min(readers, key=lambda reader: reader[0].tokens / reader[0].share)
        group = next(reader[1], None)
        if group:
            total += group.num_tokens
            yield group
        elif keep_shares:
            return
        else:
            readers.remove(reader)
