"""Tries a job's rewards and environment before anybody pays, and estimates how long a step waits for them."""

from __future__ import annotations

import math
from contextlib import closing
from itertools import cycle
from time import monotonic
from typing import Final

from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.corpus.sequences import Corpus, Sequences
from sentinel_market.engine.values.completions import Prompts, pad_rows
from sentinel_market.protocol.job import MAX_REPLY_SECONDS
from sentinel_market.train.planning.hyperparameters import GROUPS_PER_STEP
from sentinel_market.train.planning.plan import PreparedRun
from sentinel_market.train.rewards.responder import EnvironmentResponder
from sentinel_market.utils.errors import RewardError
from sentinel_market.utils.library_errors import catch_tokenizer_errors

_TEXTS: Final = ("42", "", 'I think it is -3.5.\n{"a": [1, null]} <answer>caf\u00e9', "!!! ((")
"""The made-up turns. They call no tool, because a tool may have side effects."""
_MARGIN: Final = 2
_ROUND_TRIP_SECONDS: Final = 1.0
_HANDLING_SECONDS: Final = 0.25
"""The allowance for reading a question, running its tool calls, and signing the answer."""


def measure_reply_seconds(run: PreparedRun, sampling: SamplingSection) -> int:
    """Return the default of `--reply-seconds`. Raises RewardError if the user's code fails."""
    model = run.request.model
    options = run.request.options
    corpus = Corpus.from_bytes(run.data, seq_len=model.seq_len, vocab_size=model.vocab_size)
    corpus = corpus.with_reward_data(run.reward_data)
    try:
        # The first call may load a library or a model, so it is not timed.
        _time_episode(run, sampling, _first_prompts(corpus, corpus.validation or corpus.train, 1))
        episode_seconds = _time_episode(run, sampling, _first_prompts(corpus, corpus.train, GROUPS_PER_STEP))
    except RewardError as error:
        raise RewardError(f"{error}. The quote tries junk and empty texts, since a model writes those too") from None

    batch_size = options.batch_size or GROUPS_PER_STEP * sampling.group_size
    num_questions = sampling.max_turns + 1 if sampling.environment else 1
    busy_seconds = _MARGIN * batch_size * episode_seconds + num_questions * _HANDLING_SECONDS
    # One process answers all replicas in turn.
    return min(MAX_REPLY_SECONDS, math.ceil(options.replicas * busy_seconds + num_questions * _ROUND_TRIP_SECONDS))


def _first_prompts(corpus: Corpus, part: Sequences, count: int) -> Prompts:
    rows = range(min(count, len(part)))
    return Prompts(
        tokens=pad_rows([part.prompt(row) for row in rows]),
        index=0,
        reward_rows=part.reward_rows[:count],
        vocabulary=corpus.vocabulary,
        seeds=rows,
    )


def _time_episode(run: PreparedRun, sampling: SamplingSection, prompts: Prompts) -> float:
    """Time one turn of a group of episodes for each prompt, and extrapolate to the seconds of one full episode."""
    with catch_tokenizer_errors():
        turns = [prompts.vocabulary.tokenizer.encode(text, add_special_tokens=False).ids for text in _TEXTS]
    turns = [[*turn[: sampling.max_tokens - 1], *sampling.stop_tokens[:1]] for turn in turns]

    start = monotonic()
    responder = EnvironmentResponder(
        prompts, sampling, sampling.group_size, graders=run.graders, environment=run.environment
    )
    with closing(responder):
        episodes = [[opening, turn] for opening, turn in zip(responder.reset(), cycle(turns))]
        turn_start = monotonic()
        responder.reply(dict(enumerate(episodes)))
        further_turns_seconds = (monotonic() - turn_start) * max(0, sampling.max_turns - 2)
        responder.score(episodes)
    return (monotonic() - start + further_turns_seconds) / len(episodes)
