"""Tries a run's Python rewards in the sandbox, so that nobody pays for a job whose function cannot run there."""

from __future__ import annotations

import json
from array import array
from itertools import cycle, islice
from typing import Final

from sentinel_market.protocol.job import MAX_JOB_FILE_BYTES
from sentinel_market.train.config.rewards import MEAN_TOKEN_BYTES, Source
from sentinel_market.train.config.spec import SamplingSection
from sentinel_market.train.data.corpus import Corpus
from sentinel_market.train.engine.inputs import read_corpus
from sentinel_market.train.planning.plan import TrainPlan
from sentinel_market.train.rewards.grading import Grader
from sentinel_market.train.rewards.inputs import Completion, RewardRow
from sentinel_market.utils.errors import ConfigError, RewardError
from sentinel_market.utils.text import shorten

_MAX_SOURCES_BYTES: Final = MAX_JOB_FILE_BYTES * 3 // 4
_NUM_GROUPS: Final = 4
"""This many training rows are tried, and as many held-out rows."""
_JUNK: Final = ("", 'I think it is 42, or -3.5.\n{"a": [1, null]} <answer>caf\u00e9', "!!! ((")
"""Malformed completions that a reward function must be able to score."""
_WAY_OUT: Final = "train on this machine with --local"


def require_room_for_code(sampling: SamplingSection | None) -> None:
    """Raise ConfigError if the sources of the rewards would make the job file too large."""
    size = sum(len(json.dumps(reward.source)) for reward in sampling.rewards) if sampling else 0
    if size > _MAX_SOURCES_BYTES:
        raise ConfigError(
            f"the reward functions have {size:,} bytes of source, and a job holds {_MAX_SOURCES_BYTES:,}; "
            f"merge the functions that share code, or {_WAY_OUT}"
        )


def require_same_scores(plan: TrainPlan) -> None:
    """Call each Python reward natively and in the sandbox, on some rows with their answers, junk and empty texts.

    A function that a continued job inherits runs only in the sandbox.

    Raises:
        RewardError: A function fails natively or in the sandbox, or its scores differ.
    """
    sampling = plan.spec.training.sampling
    if sampling is None or not sampling.has_code:
        return
    rows, completions = _make_trial(read_corpus(plan.spec, plan.data), sampling)
    for grader in plan.graders:
        if grader.reward.is_python:
            _compare(grader, rows, completions)


def _make_trial(corpus: Corpus, sampling: SamplingSection) -> tuple[list[RewardRow], list[Completion]]:
    """Return whole groups of completions, and the row of each completion."""
    rows: list[RewardRow] = []
    texts: list[str] = []
    for part in (corpus.train, corpus.validation):
        assert part.reward_rows is not None
        for data in part.reward_rows.take(range(min(_NUM_GROUPS, len(part)))):
            row = RewardRow.from_bytes(data)
            answers = [*row.references, *map(str, row.columns.values())][:3]
            # Each group starts at another text, so that even small groups together cover every kind.
            texts += islice(cycle([*answers, *_JUNK]), len(rows), len(rows) + sampling.group_size)
            rows += [row] * sampling.group_size
    texts = [text[: MEAN_TOKEN_BYTES * sampling.max_tokens] for text in texts]
    # No tokenizer is loaded, so every fourth byte stands in for a token.
    return rows, [Completion(text=text, answer=text, tokens=(*text.encode()[::4], 0)) for text in texts]


def _compare(grader: Grader, rows: list[RewardRow], completions: list[Completion]) -> None:
    reward = grader.reward
    try:
        native = None if grader.function is None else grader.score(rows, completions)
    except RewardError as error:
        raise RewardError(
            f"{error}; the quote tries answers, junk and empty texts, so make it score any text"
        ) from None
    try:
        sandboxed = Grader(reward).score(rows, completions)
    except RewardError as error:
        raise RewardError(f"{error}; a network runs it in a sandbox, so rewrite it, or {_WAY_OUT}") from None
    for index, own in enumerate(native or ()):
        if _as_float32(own) != _as_float32(sandboxed[index]):
            raise RewardError(
                f"{Source.from_reward(reward).describe()} scores the completion "
                f"{completions[index].text!r:.60} of {shorten(rows[index].location)} with {own} here, and with "
                f"{sandboxed[index]} in a network's sandbox; make it depend only on its arguments, or {_WAY_OUT}"
            )


def _as_float32(score: float | None) -> float | None:
    return None if score is None else array("f", [score])[0]
