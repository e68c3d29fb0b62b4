"""Data preparation for GRPO: prompts with reference answers.

GRPO learns from the differences between the rewards of a prompt's completions. So a row is dropped before training
if a grader must give all its completions 0.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from sentinel_market.train.config.graders import MAX_REFERENCE_BYTES, Grader, cut_for_grading
from sentinel_market.train.data.corpus import Sequences, pack_prompts
from sentinel_market.train.data.report import DataReport
from sentinel_market.train.data.texts import Texts
from sentinel_market.train.data.tokenization.documents import DocumentGroup
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenization.rows import EncodedRow
from sentinel_market.utils.errors import ConfigError

_SHOWN_CHARACTERS: Final = 60


@dataclass(frozen=True, kw_only=True)
class PromptTask:
    """The generation task of the prompts: completions of at most `max_tokens`, scored by `graders`."""

    graders: tuple[Grader, ...]
    max_tokens: int
    vocabulary: Texts

    def keep_gradable(
        self, name: str, rows: list[EncodedRow], seq_len: int, *, encoder: Encoder, report: DataReport
    ) -> list[DocumentGroup]:
        """Return the rows that leave room for a completion, and on which each grader can give a reward.

        Raises:
            ConfigError: No row is left.
        """
        kept = []
        reasons: Counter[str] = Counter()
        examples: dict[str, str] = {}
        for group in (row.group for row in rows):
            (document,) = group.documents
            if len(document) + self.max_tokens > seq_len:
                reason = (
                    f"the prompt and a completion of {self.max_tokens} tokens exceed {seq_len} tokens; "
                    "lower --max-tokens, or raise --seq-len"
                )
            else:
                reason = self._check_reference(document.reference, encoder)
            if not reason:
                kept.append(group)
                continue
            report.drop(reason, group.location)
            reasons[reason] += 1
            examples.setdefault(
                reason, f"{group.location}, with the answer {document.reference[-_SHOWN_CHARACTERS:]!r}"
            )
        if not kept:
            ((reason, _),) = reasons.most_common(1)
            raise ConfigError(f"no row of {name} can earn a reward: in {examples[reason]}, {reason}")
        return kept

    def _check_reference(self, reference: str, encoder: Encoder) -> str:
        """Return the reason, with a fix, if some grader must score every completion 0, and otherwise ""."""
        for grader in self.graders:
            if grader.needs_reference and not reference:
                return f"the grader '{grader}' needs a reference answer; select its column with --map completion=COLUMN"
            if grader.needs_reference and len(reference.encode()) > MAX_REFERENCE_BYTES:
                return f"the reference answer has over {MAX_REFERENCE_BYTES:,} bytes; give only the final answer"
            if problem := grader.check_reference(reference):
                return (
                    f"the grader '{grader}' cannot read the reference answer, because {problem}; "
                    "give only the final answer, or choose another grader"
                )
            tokens = encoder.tokenize(grader.shortest_completion(reference))
            if not grader.score(self.vocabulary.decode(tokens), reference):
                return (
                    f"no completion satisfies the grader '{grader}', which sees no special tokens, and ends an answer "
                    "at the first end marker; choose other markers"
                )
            text = cut_for_grading(self.vocabulary.decode(tokens[: self.max_tokens]), self.max_tokens)
            if not grader.score(text, reference, finished=len(tokens) < self.max_tokens):
                return f"no completion of {self.max_tokens} tokens satisfies the grader '{grader}'; raise --max-tokens"
        return ""

    def pack(self, groups: Sequence[DocumentGroup], seq_len: int, seed: int) -> Sequences:
        """Return a sequence for each prompt, in random order. It has a reference answer if a grader needs one."""
        documents = [group.documents[0] for group in random.Random(seed).sample(groups, len(groups))]
        is_needed = any(grader.needs_reference for grader in self.graders)
        references = [document.reference if is_needed else "" for document in documents]
        return pack_prompts([document.ids[:-1].tolist() for document in documents], references, seq_len)
