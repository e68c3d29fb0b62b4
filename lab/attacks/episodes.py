"""Attacks on episodes with tools. The cheat then computes the true gradient of its false episodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from torch import Tensor

from lab.attacks.completions import Attack, Sampler
from sentinel_market.engine.config.spec import SamplingSection
from sentinel_market.engine.steps.episodes import MakeResponder, ScriptedResponder
from sentinel_market.engine.values.completions import Completions, Episode, Prompts


def _change_opening(episodes: Sequence[Episode]) -> None:
    episodes[0][0][:1] = [0]


def _change_replies(episodes: Sequence[Episode]) -> None:
    for episode in episodes:
        for reply in episode[2::2]:
            reply[0] ^= 1


def _swap_openings(episodes: Sequence[Episode]) -> None:
    episodes[0][0], episodes[-1][0] = episodes[-1][0], episodes[0][0]


def _remove_replies(episodes: Sequence[Episode]) -> None:
    for episode in episodes:
        del episode[2:]


_CHANGES: Final = {
    "false-opening": _change_opening,
    "false-reply": _change_replies,
    "swapped-openings": _swap_openings,
    "no-reply": _remove_replies,
}


def _change_answers(
    change: str, sample: Sampler, prompts: Prompts, _sampling: SamplingSection, make_responder: MakeResponder
) -> Completions:
    """Get true answers, change them, and sample honestly from the changed answers. Such a step passes its audit."""
    honest = sample(prompts, make_responder=make_responder)
    script = honest.episodes()
    _CHANGES[change](script)
    return sample(prompts, make_responder=lambda *_: ScriptedResponder(script, honest.scores))


def _forge_token(
    sample: Sampler, prompts: Prompts, sampling: SamplingSection, make_responder: MakeResponder
) -> Completions:
    """Change the last sampled token of the step that is not a stop token."""
    played = sample(prompts, make_responder=make_responder)
    tokens: Tensor = played.tokens.clone()
    places = [tuple(place) for place in played.is_sampled.nonzero().tolist()]
    tokens[max(place for place in places if int(tokens[place]) not in sampling.stop_tokens)] ^= 1
    return replace(played, tokens=tokens)


EPISODE_ATTACKS: Final[Mapping[str, Attack]] = {
    "false-token": _forge_token,
    **{name: partial(_change_answers, name) for name in _CHANGES},
}
