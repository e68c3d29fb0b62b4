"""A wave samples at most twice `max_tokens` positions in all its turns, in training and in audits alike."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock, patch

import pytest
import torch

from sentinel_market.engine.config.spec import ModelSection, SamplingSection, TrainSpec
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.layers.decoder import Decoder
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.episodes import ScriptedResponder, play_episodes
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.engine.steps.step import compute_update
from sentinel_market.engine.values.completions import LiveEpisodes, count_positions_left, join_parts
from sentinel_market.train.rewards.environments import load_environment
from sentinel_market.train.rewards.responder import EnvironmentResponder
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.rules import find_broken_rule
from testbed.agents import CALLS, STOP, Guess, guess_corpus, guess_settings
from testbed.models import make_job_spec, with_corpus

STOPS = tuple(range(60))
SCRIPT = ScriptedResponder([[[], *[[], [99]] * 9]] * 24, torch.arange(24.0).unsqueeze(1))


def make_claim(model: StageModel, spec: TrainSpec) -> StepClaim:
    weights, batch = model.initial_weights(0), train_batch(spec, guess_corpus(), 0, 0)
    update = compute_update(model, weights, batch, config=training_config(spec), make_responder=lambda *_: SCRIPT)
    return StepClaim(weights, batch, update)


def take_turns(live: LiveEpisodes) -> dict[int, list[int]]:
    """Row 0 uses all its tokens in the first turn, row 1 nearly all in the second, and row 2 the wave's last ones."""
    lengths = {(0, 1): 12, (1, 3): 10, (2, 5): 2}
    return {row: [STOP] * lengths.get((row, len(episode)), 1) for row, episode in live.items()}


@pytest.mark.parametrize(("is_in_run", "num_turns"), [(True, [1, 2, 3, 3, 6]), (False, [1, 2, 6, 6, 6])])
def test_a_wave_at_its_cap_ends_without_a_reply_and_the_others_go_on(is_in_run: bool, num_turns: list[int]) -> None:
    sampling = guess_settings(max_tokens=12, wave_size=4, max_tool_calling_iterations=9)["sampling"]
    responder = Mock(wraps=SCRIPT)
    episodes = play_episodes(take_turns, responder, sampling if is_in_run else replace(sampling, rewards=()))
    assert [len(episode) // 2 for episode in episodes[:5]] == num_turns
    assert (3 in responder.reply.call_args_list[2].args[0]) != is_in_run


def test_a_call_that_the_cap_leaves_unanswered_counts_under_the_token_limit(lora: ModelSection) -> None:
    spec = with_corpus(make_job_spec(lora, **guess_settings()), guess_corpus())
    sampling, prompts = spec.training.sampling, train_batch(spec, guess_corpus(), 0, 0).prompts
    responder = EnvironmentResponder(prompts, sampling, 1, environment=load_environment(Guess))
    with patch.object(SamplingSection, "max_wave_positions", 2):
        responder.score(play_episodes(lambda _: {0: [CALLS[0], STOP], 1: [STOP]}, responder, sampling))
    assert responder.metrics["episodes/token_limit_ratio"] == responder.metrics["episodes/answered_ratio"] == 0.5


@pytest.mark.slow
@pytest.mark.parametrize("portable", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_a_step_at_the_cap_is_true_and_one_beyond_it_is_false(lora: ModelSection, portable: bool) -> None:
    settings = guess_settings(max_tokens=12, wave_size=12, max_tool_calling_iterations=9, stop_tokens=STOPS)
    spec = with_corpus(make_job_spec(replace(lora, seq_len=64), **settings | {"batch_size": 24}), guess_corpus())
    model, config = StageModel(spec.model, portable=portable), training_config(spec)
    honest = make_claim(model, spec)
    episodes = honest.update.completions.episodes()
    assert min(count_positions_left(episodes, config.sampling)) == 0
    assert any(episode[-1][-1] not in STOPS and len(join_parts(episode)) < 12 for episode in episodes)
    assert find_broken_rule(model, honest, config) is None
    with patch.object(Decoder, "sample", autospec=True, side_effect=Decoder.sample) as sampler:
        assert audit_claim(model, honest, config).passed
    assert sampler.called != portable

    with patch.object(SamplingSection, "max_wave_positions", 999):
        uncapped = make_claim(model, spec)
    assert "more positions" in find_broken_rule(model, uncapped, config)
    with patch("sentinel_market.engine.layers.sampling.log.warning", side_effect=AssertionError):
        assert not audit_claim(model, uncapped, config).passed
