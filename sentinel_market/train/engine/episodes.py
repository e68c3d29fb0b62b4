"""The turn loop, in which the model and its environment take turns. A completion without tools has a single turn.

`play_episodes` has a source of turns, and a `Responder` for all that the model does not decide:

| caller                    | turns            | responder                                             |
|---------------------------|------------------|-------------------------------------------------------|
| a local run               | the model        | `EnvironmentResponder`                                |
| a worker or an evaluation | the model        | `RemoteResponder`, which asks the job's submitter     |
| that submitter            | the posted turns | its posted answers, and then `EnvironmentResponder`   |
| an audit                  | the model        | `ScriptedResponder` with the signed tokens and scores |

Tokens are only appended, and nothing is encoded twice. So a step trains on exactly the tokens that the model has read.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from typing import Protocol

import torch
from torch import Tensor

from sentinel_market.train.config.metrics import EPISODE_ENDS
from sentinel_market.train.config.spec import SamplingSection
from sentinel_market.train.data.vocabulary import Vocabulary, read_completion
from sentinel_market.train.engine.completions import (
    Episode,
    LiveEpisodes,
    Prompts,
    count_positions_left,
    join_parts,
    repeat_each,
)
from sentinel_market.train.rewards.batches import EpisodeEnvironment
from sentinel_market.train.rewards.environments import LoadedEnvironment
from sentinel_market.train.rewards.grading import Grader
from sentinel_market.train.rewards.inputs import Completion, Message, RewardRow
from sentinel_market.train.rewards.replies import ReplyEncoder, render_opening, render_replies
from sentinel_market.utils.errors import RewardError

NextParts = Mapping[int, list[int]]
"""The token ids of the next turn or the next reply of some episodes, by their rows."""


class Responder(Protocol):
    """The source of the given tokens and of the scores of one batch of C episodes."""

    def reset(self) -> list[list[int]]:
        """Return the opening of each episode. It is shorter than `max_tokens`, and may be empty."""

    def note_turns(self, turns: NextParts) -> None:
        """Take note of all new turns, including those that get no reply. Only a remote responder needs them."""
        del turns

    def reply(self, live: LiveEpisodes) -> NextParts:
        """Answer the newest turn of these episodes. An episode that gets no reply ends."""

    def score(self, episodes: Sequence[Episode]) -> Tensor:
        """Return the `scores` of `Completions`."""


MakeResponder = Callable[[Prompts, SamplingSection, int], Responder]
"""A function with the positional arguments of `EnvironmentResponder`."""


def play_episodes(
    take_turns: Callable[[LiveEpisodes], NextParts], responder: Responder, sampling: SamplingSection
) -> list[Episode]:
    """Run all episodes in lockstep, until they end. Raises RewardError."""
    episodes = [[opening] for opening in responder.reset()]
    live = dict(enumerate(episodes))
    turns_left = sampling.max_turns
    while live:
        turns = take_turns(live)
        responder.note_turns(turns)
        for row, turn in turns.items():
            episodes[row].append(turn)
        turns_left -= 1
        # The episodes of a wave that has sampled all its positions end, so a turn that was cut off gets no reply.
        positions_left = count_positions_left(episodes, sampling)
        live = {row: episodes[row] for row in live if positions_left[row] > 0}
        if not (live and turns_left):
            break

        replies = responder.reply(live)
        live = {}
        for row, reply in sorted(replies.items()):
            # As in TRL, a reply that does not fit is left out, which ends the episode. So is an empty reply, because
            # an audit could not tell the turns before and after it apart.
            if reply and len(join_parts(episodes[row]) + reply) < sampling.max_tokens:
                episodes[row].append(reply)
                live[row] = episodes[row]
    return episodes


@dataclass(frozen=True)
class ScriptedResponder(Responder):
    """Repeats the given tokens of known episodes, whatever the model says. It runs no code of the job."""

    script: Sequence[Episode]
    scores: Tensor

    def reset(self) -> list[list[int]]:
        return [episode[0] for episode in self.script]

    def reply(self, live: LiveEpisodes) -> NextParts:
        script = self.script
        return {row: script[row][len(parts)] for row, parts in live.items() if len(parts) < len(script[row])}

    def score(self, _episodes: Sequence[Episode]) -> Tensor:
        return self.scores


class EnvironmentResponder(Responder):
    """Answers the turns of a batch in the run's environment, if it has one, and grades the episodes.

    Args:
        group_size: The episodes of each prompt.
        graders: One grader for each of `sampling.rewards`, in order. It may be empty if no reward is a function.
        environment: The code of `sampling.environment`.

    Attributes:
        environments: The environments of all episodes, or None if the run has none.
        metrics: After `score`, why the episodes ended, and how often tools were called and failed.

    Raises:
        RewardError: In any method, the user's code has failed or is missing.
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
        self._group_size = group_size
        rows = map(RewardRow.from_bytes, prompts.reward_rows)
        self._rows = repeat_each(rows, group_size)
        self._prompt_ids = repeat_each(prompts.rows(), group_size)
        # The keys are a row and its number of parts. An episode's last replies may have been left out of it.
        self._replies: dict[tuple[int, int], list[Message]] = {}
        self.metrics: dict[str, float] = {}
        self.environments = None
        if sampling.environment and sampling.tool_format:
            self._format = sampling.tool_format
            vocabulary = prompts.vocabulary
            self._encoder = ReplyEncoder(vocabulary.tokenizer_json, vocabulary.size, max_tokens=sampling.max_tokens)
            if environment is None:
                raise RewardError("the code of the environment is missing; name it with --environment and --tool")
            self._task_check = environment.task_check
            self.environments = environment.start(self._rows, repeat_each(prompts.seeds, group_size))

    def reset(self) -> list[list[int]]:
        if self.environments is None:
            return [[] for _ in self._rows]
        openings = [self._encoder.encode(render_opening(text, self._format)) for text in self.environments.reset()]
        for row, opening in zip(self._rows, openings, strict=True):
            if len(opening) >= self._sampling.max_tokens:
                raise RewardError(
                    f"the text of the environment's reset for {row.location:.200} leaves no room for an answer in "
                    f"{self._sampling.max_tokens} tokens; shorten it, or raise --max-tokens"
                )
        for start in range(0, len(openings), self._group_size):
            self._task_check.add_group(self.environments.episodes[start : start + self._group_size])
        return openings

    def reply(self, live: LiveEpisodes) -> NextParts:
        if self.environments is None:
            return {}
        turns = {row: self._read_turn(row, episode) for row, episode in live.items()}
        # As in TRL, the calls of a turn that was cut off still run. But `respond` gets no half sentence.
        messages = {
            row: turn.messages[0] for row, turn in turns.items() if turn.finished or "tool_calls" in turn.messages[0]
        }
        replies = self.environments.reply(messages)
        for row, episode in live.items():
            self._replies[row, len(episode)] = replies.get(row, [])
        return {row: self._encoder.encode(render_replies(reply, self._format)) for row, reply in replies.items()}

    def read(self, episodes: Sequence[Episode]) -> list[Completion]:
        """Return the finished episodes as rewards get them. The text and the answer are those of the last turn."""
        return [self._read(row, episode) for row, episode in enumerate(episodes)]

    def score(self, episodes: Sequence[Episode]) -> Tensor:
        completions = self.read(episodes)
        state = self._prompts.trainer_state
        with closing(self):
            columns = [
                grader.score(self._rows, completions, environments=self.environments, trainer_state=state)
                for grader in self._graders or map(Grader, self._sampling.rewards)
            ]
            self.metrics = self.measure(episodes)
        return to_score_tensor(zip(*columns, strict=True))

    def measure(self, episodes: Sequence[Episode]) -> dict[str, float]:
        """Return the `metrics` of the finished episodes. Without an environment there are none."""
        if self.environments is None:
            return {}
        environments = self.environments.episodes
        ends = dict.fromkeys(EPISODE_ENDS, 0)
        for row, episode in enumerate(episodes):
            ends[self._explain_end(row, episode, environments[row])] += 1
        num_calls = sum(environment.num_calls for environment in environments)
        num_failures = sum(environment.num_failures for environment in environments)
        metrics = {f"episodes/{end}_ratio": count / len(episodes) for end, count in ends.items()}
        if environments[0].parameters:  # A conversation without tools gets no advice on calls.
            metrics["tools/call_frequency"] = num_calls / len(episodes)
            metrics["tools/failure_frequency"] = num_failures / max(num_calls, 1)
        return metrics

    def close(self) -> None:
        """Close the environments. `score` does so too, and a second call does nothing."""
        if self.environments:
            self.environments.close()

    def _explain_end(self, row: int, episode: Episode, environment: EpisodeEnvironment) -> str:
        turn = self._read_turn(row, episode)
        if environment.is_done:
            return "done"
        if not turn.finished:
            return "token_limit"
        if (row, len(episode)) in self._replies:
            return "long_reply" if self._replies[row, len(episode)] else "answered"
        if not environment.can_reply(turn.messages[0]):
            return "answered"
        return "turn_limit" if len(episode) == 2 * self._sampling.max_turns else "token_limit"

    def _read(self, row: int, episode: Episode) -> Completion:
        messages: list[Message] = []
        for end in range(2, len(episode), 2):
            messages += [*self._read_turn(row, episode[:end]).messages, *self._replies.get((row, end), ())]
        last = self._read_turn(row, episode)
        return replace(last, messages=(*messages, *last.messages), tokens=tuple(join_parts(episode[1:])))

    def _read_turn(self, row: int, episode: Episode) -> Completion:
        *_, given, turn = episode
        # The generation prompt tells whether the turn begins inside a thought. With tools it ends the given tokens.
        return read_completion(self._prompts.vocabulary.decode, given or self._prompt_ids[row], turn, self._sampling)


def to_score_tensor(rows: Iterable[Sequence[float | None]]) -> Tensor:
    """Return the scores of C episodes and R rewards as fp32, shape [C, R]. A skipped score becomes NaN."""
    return torch.tensor([[math.nan if score is None else score for score in row] for row in rows], dtype=torch.float32)


def decode_episode(vocabulary: Vocabulary, episode: Episode) -> list[tuple[bool, str]]:
    """Return each part of an episode as whether the model has sampled it, and its text. It parses nothing."""
    return [(index % 2 == 1, vocabulary.decode(part, keep_special=True)) for index, part in enumerate(episode) if part]
