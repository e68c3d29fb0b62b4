"""The turn loop, in which the model and its environment take turns. A completion without tools has a single turn.

`play_episodes` has a source of turns, and a `Responder` for all that the model does not decide:

| caller                  | turns            | responder                                             |
|-------------------------|------------------|-------------------------------------------------------|
| training and evaluation | the model        | `EnvironmentResponder`                                |
| an audit                | the model        | `ScriptedResponder` with the signed tokens and scores |
| regrading               | the signed turns | `EnvironmentResponder`                                |

Tokens are only appended, and nothing is encoded twice. So a step trains on exactly the tokens that the model has read.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Protocol

import torch
from torch import Tensor

from sentinel_market.train.config.spec import SamplingSection
from sentinel_market.train.data.texts import Texts
from sentinel_market.train.data.vocabulary import read_completion
from sentinel_market.train.engine.completions import Episode, LiveEpisodes, Prompts, join_parts, repeat_each
from sentinel_market.train.rewards.environments import LoadedEnvironment
from sentinel_market.train.rewards.grading import Grader
from sentinel_market.train.rewards.inputs import Completion, Message, RewardRow
from sentinel_market.train.rewards.replies import get_reply_encoder
from sentinel_market.utils.errors import RewardError

NextParts = Mapping[int, list[int]]
"""The token ids of the next turn or the next reply of some episodes, by their rows."""


class Responder(Protocol):
    """The source of the given tokens and of the scores of one batch of C episodes."""

    def reset(self) -> list[list[int]]:
        """Return the opening of each episode. It is shorter than `max_tokens`, and may be empty."""

    def reply(self, live: LiveEpisodes) -> NextParts:
        """Answer the newest turn of these episodes. An episode that gets no reply ends."""

    def score(self, episodes: Sequence[Episode]) -> Tensor:
        """Return the `scores` of `Completions`."""


MakeResponder = Callable[[Prompts, SamplingSection, int], Responder]
"""A function with the positional arguments of `EnvironmentResponder`."""


def play_episodes(
    take_turns: Callable[[LiveEpisodes], NextParts], responder: Responder, sampling: SamplingSection
) -> list[Episode]:
    """Run all episodes in lockstep, until they end or `take_turns` returns no turns. Raises RewardError."""
    episodes = [[opening] for opening in responder.reset()]
    live = dict(enumerate(episodes))
    turns_left = sampling.max_turns
    while live:
        turns = take_turns(live)
        for row, turn in turns.items():
            episodes[row].append(turn)
        turns_left -= 1
        if not turns or not turns_left:
            break

        replies = responder.reply(live)
        live = {}
        for row, reply in replies.items():
            # As in TRL, a reply that does not fit is left out, which ends the episode. So is an empty reply, because
            # an audit could not tell the turns before and after it apart.
            if reply and len(join_parts(episodes[row]) + reply) < sampling.max_tokens:
                episodes[row].append(reply)
                live[row] = episodes[row]
    return episodes


@dataclass(frozen=True)
class ScriptedResponder:
    """Repeats the given tokens of known episodes, whatever the model says. It runs no code of the job."""

    script: Sequence[Episode]
    scores: Tensor

    def reset(self) -> list[list[int]]:
        return [episode[0] for episode in self.script]

    def reply(self, live: LiveEpisodes) -> NextParts:
        return read_next_parts(self.script, live)

    def score(self, _episodes: Sequence[Episode]) -> Tensor:
        return self.scores


def read_next_parts(script: Sequence[Episode], live: LiveEpisodes) -> NextParts:
    """Return the part that comes next in the script, for each live episode that has one."""
    return {row: script[row][len(parts)] for row, parts in live.items() if len(parts) < len(script[row])}


class EnvironmentResponder:
    """Runs the tool calls of a batch in the run's environment, if it has one, and grades the episodes.

    Args:
        group_size: The episodes of each prompt.
        graders: The user's own graders for `sampling.rewards`. Without them, Python functions run in the sandbox.
        environment: The user's own environment. Without it, `sampling.environment` runs in the sandbox.

    Attributes:
        environments: The environments of all episodes, or None if the run has none.

    Raises:
        RewardError: The rows are malformed or too large. In any method: the job's code or tokenizer has failed.
    """

    def __init__(
        self,
        prompts: Prompts,
        sampling: SamplingSection,
        group_size: int,
        *,
        graders: Sequence[Grader] = (),
        environment: LoadedEnvironment | None = None,
    ) -> None:
        self._prompts = prompts
        self._sampling = sampling
        self._graders = graders
        rows = map(RewardRow.from_bytes, prompts.reward_rows.take(range(len(prompts.tokens))))
        self._rows = repeat_each(rows, group_size)
        self._prompt_ids = repeat_each(prompts.rows(), group_size)
        # An exchange is a turn's message and its replies. The last one of an episode may have been left out of it.
        self._exchanges: list[list[list[Message]]] = [[] for _ in self._rows]
        self.environments = None
        if sampling.environment and sampling.tool_format:
            self._encoder = get_reply_encoder(
                prompts.tokenizer, sampling.tool_format, len(prompts.vocabulary), max_tokens=sampling.max_tokens
            )
            environment = environment or LoadedEnvironment(sampling.environment)
            self.environments = environment.start(self._rows, repeat_each(prompts.seeds, group_size))

    def reset(self) -> list[list[int]]:
        if self.environments is None:
            return [[] for _ in self._rows]
        openings = self._encoder.encode_openings(self.environments.reset())
        for row, opening in zip(self._rows, openings, strict=True):
            if len(opening) >= self._sampling.max_tokens:
                raise RewardError(
                    f"the text of the environment's reset for {row.location:.200} leaves no room for an answer in "
                    f"{self._sampling.max_tokens} tokens; shorten it, or raise --max-tokens"
                )
        return openings

    def reply(self, live: LiveEpisodes) -> NextParts:
        if self.environments is None:
            return {}
        messages = {row: self._read(row, episode).messages[-1] for row, episode in live.items()}
        calls = {row: message["tool_calls"] for row, message in messages.items() if "tool_calls" in message}
        replies = self.environments.call(calls)
        for row in replies:
            self._exchanges[row].append([messages[row], *replies[row]])
        return dict(zip(replies, self._encoder.encode_replies(list(replies.values())), strict=True))

    def read(self, episodes: Sequence[Episode]) -> list[Completion]:
        """Return the finished episodes as rewards get them. The text and the answer are those of the last turn."""
        return [self._read(row, episode) for row, episode in enumerate(episodes)]

    def score(self, episodes: Sequence[Episode]) -> Tensor:
        completions = self.read(episodes)
        state = self._prompts.trainer_state
        columns = [
            grader.score(self._rows, completions, environments=self.environments, trainer_state=state)
            for grader in self._graders or map(Grader, self._sampling.rewards)
        ]
        scores = []
        for row_scores in zip(*columns, strict=True):
            scores.append([math.nan if score is None else score for score in row_scores])
        return torch.tensor(scores, dtype=torch.float32)

    def _read(self, row: int, episode: Episode) -> Completion:
        *earlier_parts, given, turn = episode
        # The generation prompt tells whether the turn begins inside a thought. With tools it ends the given tokens.
        last = read_completion(self._prompts.vocabulary.decode, given or self._prompt_ids[row], turn, self._sampling)
        num_answered_turns = len(earlier_parts) // 2
        exchanges = self._exchanges[row][:num_answered_turns]
        messages = tuple(chain(*exchanges, last.messages))
        return replace(last, messages=messages, tokens=tuple(join_parts(episode[1:])))


def decode_episode(vocabulary: Texts, episode: Episode) -> list[tuple[bool, str]]:
    """Return each part of an episode as whether the model has sampled it, and its text. It parses nothing."""
    return [(index % 2 == 1, vocabulary.decode(part, keep_special=True)) for index, part in enumerate(episode) if part]
