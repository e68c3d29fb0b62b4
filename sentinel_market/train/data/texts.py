"""Lists of byte strings: the rows of prompts, and the bytes of each token of a vocabulary."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

SPECIAL: Final = b"\xff"
"""The prefix of a special token in a vocabulary. No text in UTF-8 has this byte."""
WORD_START: Final = SPECIAL + b" "
"""The marker for a token's leading space, in tokenizers like SentencePiece that drop the first space of a text."""


@dataclass(frozen=True)
class Texts:
    """An immutable list of byte strings."""

    strings: tuple[bytes, ...] = field(default=(), repr=False)

    @classmethod
    def from_list(cls, texts: Iterable[bytes]) -> Texts:
        """Collect byte strings."""
        return cls(tuple(texts))

    def __len__(self) -> int:
        return len(self.strings)

    def take(self, indices: Iterable[int]) -> list[bytes]:
        """Return the strings with these indices."""
        return [self.strings[index] for index in indices]

    def decode(self, indices: Iterable[int], *, keep_special: bool = False) -> str:
        """Concatenate and decode the tokens with these ids. Invalid UTF-8 becomes U+FFFD."""
        pieces: list[bytes] = []
        for piece in filter(None, self.take(indices)):
            if piece <= SPECIAL:  # It does not begin with 0xFF, or is a lone 0xFF, which is an ordinary byte token.
                pieces.append(piece)
            elif piece.startswith(WORD_START):
                pieces.append(piece.removeprefix(SPECIAL if pieces else WORD_START))  # The first word loses its space.
            elif keep_special:
                pieces.append(piece.removeprefix(SPECIAL))
        return b"".join(pieces).decode(errors="replace")


NO_TEXTS: Final = Texts()
