"""Attacks on episodes with tools. The cheat then computes the true gradient of its false episodes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Final

from lab.attacks.completions import Sampler
from sentinel_market.train.config.spec import SamplingSection
from sentinel_market.train.engine.completions import Completions, LiveEpisodes, Prompts
from sentinel_market.train.engine.episodes import EnvironmentResponder, NextParts


class _FalseOpening(EnvironmentResponder):
    def reset(self) -> list[list[int]]:
        first, *others = super().reset()
        return [[0, *first[1:]], *others]


class _FalseReplies(EnvironmentResponder):
    def reply(self, live: LiveEpisodes) -> NextParts:
        return {row: [reply[0] ^ 1, *reply[1:]] for row, reply in super().reply(live).items()}


class _NoReplies(EnvironmentResponder):
    def reply(self, live: LiveEpisodes) -> NextParts:
        super().reply(live)
        return {}


def _play_with(
    responder: type[EnvironmentResponder], sample: Sampler, prompts: Prompts, _sampling: SamplingSection
) -> Completions:
    """Sample honestly from a false environment. Such a step passes its audit."""
    return sample(prompts, make_responder=responder)


def _forge_token(
    responder: type[EnvironmentResponder], sample: Sampler, prompts: Prompts, sampling: SamplingSection
) -> Completions:
    """Change the last sampled token of the step that is not a stop token."""
    played = sample(prompts, make_responder=responder)
    tokens = played.tokens.clone()
    places = [tuple(place) for place in played.is_sampled.nonzero().tolist()]
    tokens[max(place for place in places if int(tokens[place]) not in sampling.stop_tokens)] ^= 1
    return replace(played, tokens=tokens)


EPISODE_ATTACKS: Final[Mapping[str, Callable[[Sampler, Prompts, SamplingSection], Completions]]] = {
    "false-token": partial(_forge_token, EnvironmentResponder),
    "false-token-and-reply": partial(_forge_token, _FalseReplies),
    "false-opening": partial(_play_with, _FalseOpening),
    "false-reply": partial(_play_with, _FalseReplies),
    "no-reply": partial(_play_with, _NoReplies),
}
