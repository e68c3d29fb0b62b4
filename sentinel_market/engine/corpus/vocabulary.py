"""The tokenizer that is stored with a corpus of prompts, and decodes their completions."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Final

from tokenizers import Tokenizer

from sentinel_market.engine.corpus.markers import MARKERS
from sentinel_market.utils.library_errors import catch_tokenizer_errors

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase


@dataclass(frozen=True)
class Vocabulary:
    """A model's tokenizer, in a form that is stored with a run's reward data.

    Attributes:
        tokenizer_json: The content of `tokenizer.json`.
        size: The number of the model's token ids. The tokenizer may have fewer.
    """

    tokenizer_json: bytes = field(repr=False)
    size: int

    @cached_property
    def tokenizer(self) -> Tokenizer:
        """The loaded tokenizer. Raises ConfigError."""
        with catch_tokenizer_errors():
            return Tokenizer.from_buffer(self.tokenizer_json)

    def decode(self, ids: Iterable[int], *, keep_special: bool = False) -> str:
        """Decode without unused and special tokens. `keep_special` keeps the markers of thoughts and calls."""
        shown = [token for token in ids if token not in self._hidden_ids]
        with catch_tokenizer_errors():
            return str(self.tokenizer.decode(shown, skip_special_tokens=not keep_special))

    @cached_property
    def _hidden_ids(self) -> set[int]:
        return find_hidden_ids(self.tokenizer)


NO_VOCABULARY: Final = Vocabulary(b"", 0)
"""The vocabulary of steps and audits, which decode nothing."""


def find_hidden_ids(tokenizer: Tokenizer) -> set[int]:
    """Return the ids of the special tokens that decoding always removes: all that are not in `MARKERS`."""
    added = tokenizer.get_added_tokens_decoder()
    return {index for index, token in added.items() if token.special and token.content not in MARKERS}


def make_vocabulary(tokenizer: PreTrainedTokenizerBase, vocab_size: int) -> Vocabulary:
    """Return the vocabulary of a model with `vocab_size` token ids."""
    return Vocabulary(tokenizer.backend_tokenizer.to_str().encode(), vocab_size)
