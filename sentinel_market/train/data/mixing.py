"""Interleaves the tokenized rows of several sources, so that each has its share of the tokens.

Nothing is random: the next group always comes from the source that is furthest behind its share. So a share is off by
about one group, however long the rows of the sources are.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from sentinel_market.train.data.tokenization.documents import DocumentGroup
from sentinel_market.utils.errors import ConfigError


@dataclass(eq=False)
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
        keep_shares: What happens when a stream ends. If False, the other streams fill in for it. If True, it is
            repeated up to `tokens`, or it ends the mixture if there is no such budget.

    Raises:
        ConfigError: A stream is empty.
    """
    repeat = bool(keep_shares and tokens)
    readers = {stream: stream.groups(repeat=repeat) for stream in streams}
    total = 0
    while readers and (tokens is None or total < tokens):
        furthest_behind = min(readers, key=lambda stream: stream.tokens / stream.share)
        group = next(readers[furthest_behind], None)
        if group:
            total += group.num_tokens
            yield group
        elif keep_shares:
            return
        else:
            del readers[furthest_behind]
