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
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor

from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.corpus.vocabulary import Vocabulary
from sentinel_market.engine.values.completions import (
    Episode,
    LiveEpisodes,
    Prompts,
    count_positions_left,
    join_parts,
)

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
"""Makes the responder of a batch from its prompts, the sampling settings, and the number of episodes per prompt."""


def no_responder(_prompts: Prompts, _sampling: SamplingSection, _group_size: int) -> Responder:
    """The default `MakeResponder`, for objectives that do not sample. Raises TypeError."""
    raise TypeError("a step that samples needs `make_responder`")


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
        # Once a wave has sampled all its positions, its episodes end. So a turn that was cut off gets no reply.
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
        replies = {}
        for row, parts in live.items():
            scripted_parts = self.script[row]
            if len(parts) < len(scripted_parts):
                replies[row] = scripted_parts[len(parts)]
        return replies

    def score(self, _episodes: Sequence[Episode]) -> Tensor:
        return self.scores


def to_score_tensor(rows: Iterable[Sequence[float | None]]) -> Tensor:
    """Return the scores of C episodes and R rewards as fp32, shape [C, R]. A skipped score becomes NaN."""
    scores = []
    for row in rows:
        scores.append([math.nan if score is None else score for score in row])
    return torch.tensor(scores, dtype=torch.float32)


def decode_episode(vocabulary: Vocabulary, episode: Episode) -> list[tuple[bool, str]]:
    """Return `(is_sampled, text)` for each part of an episode that is not empty. Tool calls are not parsed."""
    decoded = []
    for index, part in enumerate(episode):
        if part:
            is_sampled = index % 2 == 1
            decoded.append((is_sampled, vocabulary.decode(part, keep_special=True)))
    return decoded
