"""Data preparation for GRPO: prompts with reference answers.

GRPO learns from the differences between the rewards of a prompt's completions. So a row is dropped before training
if a built-in reward must give all its completions 0.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final

from sentinel_market.engine.config.rewards import Reward
from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.corpus.reward_rows import RewardRow
from sentinel_market.engine.corpus.sequences import Sequences, pack_prompts
from sentinel_market.engine.corpus.vocabulary import Vocabulary
from sentinel_market.train.data.packing import shuffled
from sentinel_market.train.data.report import DataReport
from sentinel_market.train.data.tokenization.documents import DocumentGroup
from sentinel_market.train.data.tokenization.encoder import Encoder
from sentinel_market.train.data.tokenization.rows import EncodedRow
from sentinel_market.train.rewards.builtin import check_reference, score_builtin, shortest_completion
from sentinel_market.train.rewards.decoding import read_completion
from sentinel_market.utils.errors import ConfigError

_SHOWN_CHARACTERS: Final = 60


@dataclass(frozen=True, kw_only=True)
class PromptTask:
    """The generation task of the prompts: the length of their completions, and their rewards."""

    sampling: SamplingSection
    vocabulary: Vocabulary

    def keep_gradable(
        self, name: str, rows: list[EncodedRow], seq_len: int, *, encoder: Encoder, report: DataReport
    ) -> list[DocumentGroup]:
        """Return the rows that leave room for a completion, and on which each built-in reward can be earned.

        Raises:
            ConfigError: No row is left.
        """
        kept = []
        max_tokens = self.sampling.max_tokens
        reasons: Counter[str] = Counter()
        examples: dict[str, str] = {}
        for row in rows:
            group = row.group
            (document,) = group.documents
            if len(document) + max_tokens > seq_len:
                reason = (
                    f"the prompt and a completion of {max_tokens} tokens exceed {seq_len} tokens; "
                    "lower --max-tokens, or raise --seq-len"
                )
            else:
                reason = self._check_row(document.row, encoder)
            if not reason:
                kept.append(group)
                continue
            report.drop(reason, group.location)
            reasons[reason] += 1
            references = document.row.references
            answer = references[0][-_SHOWN_CHARACTERS:] if references else ""
            examples.setdefault(reason, f"{group.location}, with the answer {answer!r}")
        if not kept:
            reason, _ = reasons.most_common(1)[0]
            raise ConfigError(f"no row of {name} can earn a reward: in {examples[reason]}, {reason}")
        return kept

    def pack(self, groups: Sequence[DocumentGroup], seq_len: int, seed: int, *, columns: Collection[str]) -> Sequences:
        """Return a sequence for each prompt, in random order, with the parts of its row that the rewards read.

        Args:
            columns: The columns of all rows. A row that lacks one gets None, so that each step has the same keywords.
        """
        documents = [group.documents[0] for group in shuffled(groups, seed)]
        rows = [self._trim_row(document.row.with_columns(columns)) for document in documents]
        prompts = [document.ids[:-1].tolist() for document in documents]  # The last id is only the end token.
        return pack_prompts(prompts, rows, seq_len)

    def _trim_row(self, row: RewardRow) -> RewardRow:
        """Remove the parts of a row that no reward reads, which may be large or have no JSON form."""
        if not any(reward.needs_reference for reward in self.sampling.rewards):
            row = replace(row, references=())
        return row if self.sampling.has_code else RewardRow(references=row.references)

    def _check_row(self, row: RewardRow, encoder: Encoder) -> str:
        """Return the reason, with a fix, if a built-in reward must be 0, and otherwise ""."""
        for reward in self.sampling.rewards:
            if reward.needs_reference and not row.references:
                return f"the reward '{reward}' needs a reference answer; select it with --completion '{{COLUMN}}'"
            if reward.is_python:
                continue
            reason = self._check_reference(reward, row.references, encoder)
            if reason:
                return reason
        return ""

    def _check_reference(self, reward: Reward, references: Sequence[str], encoder: Encoder) -> str:
        """Return why no completion can earn a built-in reward, or "" if the shortest correct completion earns it."""
        # One readable reference answer is enough, so take the shortest of the readable ones.
        readable = [text for text in references if not check_reference(reward, text)]
        reference = min(readable or references, key=len, default="")
        problem = check_reference(reward, reference)
        if problem:
            return (
                f"the reward '{reward}' cannot read the reference answer, because {problem}; "
                "give only the final answer, or choose another reward"
            )
        tokens = [*encoder.tokenize(shortest_completion(reward, reference)), self.sampling.stop_tokens[0]]

        def score(ids: list[int]) -> float:
            completion = read_completion(self.vocabulary.decode, (), ids, self.sampling)
            return score_builtin(reward, completion, references)

        max_tokens = self.sampling.max_tokens
        if not score(tokens):
            return (
                f"no completion satisfies the reward '{reward}', which sees only the final answer, without reasoning "
                "and special tokens; choose other markers, or write the reward in Python"
            )
        if not score(tokens[:max_tokens]):
            return f"no completion of {max_tokens} tokens satisfies the reward '{reward}'; raise --max-tokens"
        return ""
