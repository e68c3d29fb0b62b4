"""What the user is told about the data before anything is paid."""

from __future__ import annotations

import textwrap
from collections import Counter
from dataclasses import dataclass, field

_FILES_NAMED = 5


@dataclass
class Report:
    """``files`` and ``documents`` count what was read, with the held-out part. A document is an example or a text.

    ``tokens`` (without padding), ``trained_tokens`` (those with a loss) and ``sequences`` count one epoch of training.
    ``dropped`` counts documents by reason, ``cut`` the examples that lost their end. ``left_out`` explains each file.
    """

    files: int = 0
    documents: int = 0
    tokens: int = 0
    trained_tokens: int = 0
    held_out_tokens: int = 0
    sequences: int = 0
    seq_len: int = 0
    cut: int = 0
    dropped: dict[str, int] = field(default_factory=dict)
    left_out: list[str] = field(default_factory=list)

    def drop(self, reason: str) -> None:
        """Count one document that is not used."""
        self.dropped[reason] = self.dropped.get(reason, 0) + 1

    def lines(self) -> list[str]:
        """Plain sentences, at most 80 columns a line."""
        share = 100 * self.trained_tokens // self.tokens
        sentences = [
            f"Read {_count(self.documents, 'document')} from {_count(self.files, 'file')}.",
            f"Training reads {_count(self.tokens, 'text token')} "
            f"in {_count(self.sequences, 'sequence')} of {self.seq_len}.",
            f"The model learns to write {self.trained_tokens:,} of these tokens ({share} %).",
            f"Held out {_count(self.held_out_tokens, 'more token')} to measure the result.",
            *(f"Dropped {_count(n, 'document')}: {reason}." for reason, n in Counter(self.dropped).most_common()),
        ]
        if self.cut:
            sentences.append(f"Cut the end of {_count(self.cut, 'example')}: longer than {self.seq_len} tokens.")
        sentences += [f"Left out: {sentence}." for sentence in self.left_out[:_FILES_NAMED]]
        if more := self.left_out[_FILES_NAMED:]:
            sentences.append(f"Left out {_count(len(more), 'more file')}.")
        wrapper = textwrap.TextWrapper(80, subsequent_indent="  ", break_on_hyphens=False)
        return [line for sentence in sentences for line in wrapper.wrap(sentence)]


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
