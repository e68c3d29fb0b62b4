"""Episodes of several turns: their tokens, their gradient against TRL, their seeds, their audits and their cost."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch

from sentinel_market.engine.config.rewards import TrainerState
from sentinel_market.engine.config.spec import ModelSection, StartSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.layers.decoder import Decoder
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.episodes import ScriptedResponder, decode_episode, play_episodes
from sentinel_market.engine.steps.inputs import train_batch, validation_batch
from sentinel_market.engine.steps.step import compute_update, measure_batch
from sentinel_market.engine.values.completions import GIVEN, PADDING, Completions, Prompts, join_parts, unpad_rows
from sentinel_market.estimates import memory
from sentinel_market.node.estimates.machines import verifier_seconds, worker_seconds
from sentinel_market.protocol.job import JobSpec
from sentinel_market.train.rewards.environments import load_environment
from sentinel_market.train.rewards.responder import EnvironmentResponder
from sentinel_market.utils.errors import MalformedError, RewardError
from sentinel_market.verification.audit import audit_claim
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.evidence import decode_evidence, encode_evidence
from testbed.agents import CALLS, STOP, Guess, guess_corpus, guess_settings, load_agent
from testbed.machines import MACHINES
from testbed.models import ALL_CONFIGS, load_test_model, make_job_spec, with_corpus, write_model
from testbed.simulated_cuda import on_gpu
from tests.support.agent_gradient import compare_episodes
from tests.support.variants import soak_except
from tests.unit.engine.layers.test_decoder import NO_STOP, configure
from tests.unit.engine.layers.test_sampling import load_model, predict
from tests.unit.engine.steps.test_grpo import with_completions

pytestmark = pytest.mark.slow

CALL = [CALLS[0], STOP]
play_guess = partial(EnvironmentResponder, environment=load_environment(Guess))


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> ModelSection:
    return load_agent(tmp_path_factory.mktemp("agent"))


def make_spec(agent: ModelSection, **settings: Any) -> JobSpec:
    return with_corpus(make_job_spec(agent, **(guess_settings() | settings)), guess_corpus())


def read_prompts(spec: JobSpec, replica: int = 0, cursor: int = 0, **options: Any) -> Prompts:
    prompts = train_batch(spec, guess_corpus(), replica, cursor, **options).prompts
    assert prompts is not None
    return prompts


def make_claim(model: StageModel, spec: JobSpec) -> StepClaim:
    batch = train_batch(spec, guess_corpus(), 0, 0)
    weights = model.initial_weights(0)
    return StepClaim(
        weights, batch, compute_update(model, weights, batch, config=training_config(spec), make_responder=play_guess)
    )


def test_the_gradient_of_episodes_equals_that_of_trl_with_its_own_tool_loop(tmp_path: Path) -> None:
    comparison = compare_episodes(tmp_path)
    assert comparison.gradient_distance < 1e-4
    assert comparison.loss == pytest.approx(comparison.trl_loss, rel=1e-4)
    ours, theirs = comparison.metrics["completions/mean_length"]
    assert ours == theirs
    ours, theirs = comparison.metrics["entropy"]
    assert ours == pytest.approx(theirs, rel=0.1)  # Ours is an estimate from the sampled tokens.


@pytest.mark.soak
def test_a_judge_needs_no_tokenizer_and_in_the_portable_class_no_sampling(agent: ModelSection) -> None:
    model, spec = StageModel(agent, portable=True), make_spec(agent, batch_size=4)
    config = training_config(spec)
    evidence = decode_evidence(encode_evidence(make_claim(model, spec)), model, config)
    assert max(map(len, evidence.update.completions.episodes())) > 2
    assert evidence.batch.prompts.vocabulary.tokenizer_json == b""
    with patch.object(Decoder, "sample", side_effect=AssertionError("the audit has sampled")):
        assert audit_claim(model, evidence, config).passed


@pytest.mark.parametrize("portable", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_a_forged_mask_fails_its_audit_within_the_turns_of_the_job(agent: ModelSection, portable: bool) -> None:
    model, spec = StageModel(agent, portable=portable), make_spec(agent, batch_size=4)
    probabilities = torch.full((4, 32), 0.5)
    probabilities[0, ::2] = probabilities[1, :-1] = probabilities[2, 1:-1] = GIVEN
    claim = with_completions(
        make_claim(model, spec), tokens=torch.full((4, 32), STOP).int(), probabilities=probabilities
    )
    with patch.object(model, "sample", wraps=model.sample) as sample:
        assert not audit_claim(model, claim, training_config(spec)).passed
    assert sample.call_count == 3


def test_a_completion_that_ends_with_a_reply_is_malformed(agent: ModelSection) -> None:
    tokens = torch.tensor([[STOP, 5] + [PADDING] * 30] * 8, dtype=torch.int32)
    completions = Completions(tokens, torch.ones(8, 32).masked_fill(tokens == 5, GIVEN), torch.zeros(8, 1))
    with pytest.raises(MalformedError):
        completions.require_valid(agent, make_spec(agent).training)


@pytest.mark.parametrize("family", soak_except(ALL_CONFIGS, "gemma-3"))
def test_a_later_turn_goes_on_as_if_nothing_had_interrupted_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str
) -> None:
    """So it reads all earlier tokens, ends with its own budget, and uses no earlier turn's random numbers."""
    if "indexer_n_heads" in ALL_CONFIGS[family]:  # See `test_sampling`.
        monkeypatch.setitem(ALL_CONFIGS[family], "indexer_n_heads", 16)
    model = load_model(load_test_model(write_model(tmp_path, family, dtype=torch.bfloat16)))
    prompts, config = [[9], list(range(20, 30))], configure(group_size=2, wave_size=2, stop_tokens=NO_STOP)
    whole = model.sample(prompts, config, 0)[0].tolist()
    starts = {0: 1, 2: 5, 3: 3}
    tokens, _ = model.sample(prompts, config, 0, live={row: [whole[row][:start]] for row, start in starts.items()})
    assert unpad_rows(tokens) == [whole[row][start:] for row, start in starts.items()]


@pytest.mark.soak
@on_gpu()
def test_a_gpu_reads_no_position_past_the_context_of_the_model(tmp_path: Path) -> None:
    model = load_model(load_test_model(write_model(tmp_path, "gpt-2"), seq_len=128), device="cuda")
    config = configure(group_size=2, max_tokens=20, stop_tokens=NO_STOP)
    tokens, probabilities = model.sample([[1] * 108], config, 0, live={0: [[2] * 19], 1: [[2]]})
    short, long = unpad_rows(tokens)
    assert len(short) == 1
    model.cpu()
    expected = predict(model, [*[1] * 108, 2], long)[range(19), long]
    torch.testing.assert_close(probabilities[1, :19], expected, rtol=1e-3, atol=0)


@pytest.mark.parametrize(("reply_length", "num_parts"), [(0, 2), (1, 6), (29, 4), (30, 2)])
def test_a_reply_must_leave_room_for_a_turn(reply_length: int, num_parts: int) -> None:
    responder = ScriptedResponder([[[1], *[[], [2] * reply_length] * 9]], torch.zeros(0))
    (episode,) = play_episodes(lambda _: {0: [STOP]}, responder, guess_settings()["sampling"])
    assert len(episode) == num_parts


@pytest.mark.parametrize(("max_tokens", "num_replies"), [(32, 2), (18, 1), (9, 0)])
def test_rewards_get_the_chat_without_a_reply_that_did_not_fit(
    agent: ModelSection, max_tokens: int, num_replies: int
) -> None:
    sampling, prompts = guess_settings(max_tokens=max_tokens)["sampling"], read_prompts(make_spec(agent))
    responder = EnvironmentResponder(prompts, sampling, 1, environment=load_environment(Guess))
    episodes = play_episodes(lambda live: dict.fromkeys(live, CALL), responder, sampling)
    completion = responder.read(episodes)[0]
    assert [message["role"] for message in completion.messages] == ["assistant"] + ["tool", "assistant"] * num_replies
    assert list(completion.tokens) == join_parts(episodes[0][1:])
    shown_replies = [text for is_sampled, text in decode_episode(prompts.vocabulary, episodes[0])[1:] if not is_sampled]
    assert shown_replies == [message["content"] + "<|end|>" for message in completion.messages[1::2]]


def test_a_reset_text_that_does_not_fit_names_the_row_and_the_option(agent: ModelSection) -> None:
    responder = play_guess(read_prompts(make_spec(agent)), guess_settings(max_tokens=5)["sampling"], 1)
    with pytest.raises(RewardError, match=r"row \d.*--max-tokens"):
        responder.reset()


def test_a_group_shares_its_task_with_no_other_group(agent: ModelSection) -> None:
    spec = make_spec(agent, replicas=2)
    openings = play_guess(read_prompts(spec), spec.training.sampling, 4).reset()
    assert openings == [openings[0]] * 4 + [openings[4]] * 4
    assert openings[0] != openings[4]
    continued = replace(spec, start=spec.checkpoint_after([5, 5], "ab" * 32))
    specs = (spec, continued, replace(spec, seed=1))
    steps = [read_prompts(own, replica, cursor) for own in specs for replica in (0, 1) for cursor in range(5)]
    assert len({seed for prompts in steps for seed in prompts.seeds}) == 60


def test_validation_rows_keep_their_seeds_in_every_part_and_at_every_checkpoint(agent: ModelSection) -> None:
    model, spec = StageModel(agent), make_spec(agent, **guess_settings(max_tokens=1) | {"batch_size": 4})
    seeds = []

    def make_responder(prompts: Prompts, *_: object) -> ScriptedResponder:
        seeds.append(prompts.seeds)
        return ScriptedResponder([[[]] for _ in prompts.seeds], torch.zeros(0, 1))

    batch = validation_batch(spec, guess_corpus(), slice(1, 6), position=7)
    measure_batch(
        [model], [model.initial_weights(0)], batch, config=training_config(spec), make_responder=make_responder
    )
    assert seeds == [(1, 2, 3, 4), (5,)]
    assert batch.prompts.trainer_state.global_step == 7


@pytest.mark.parametrize(("replicas", "global_step"), [(1, 105), (2, 104)])
def test_the_trainer_state_counts_earlier_runs_and_a_swarms_merged_steps(
    agent: ModelSection, replicas: int, global_step: int
) -> None:
    spec = replace(make_spec(agent, replicas=replicas, steps=20), start=StartSection(steps=100))
    assert read_prompts(spec, cursor=5, position=4).trainer_state == TrainerState(global_step, 120)


def test_the_estimates_count_the_turns_and_the_wider_cache(agent: ModelSection) -> None:
    single, few, many = (
        make_spec(agent, **guess_settings(wave_size=1024, **changes) | {"batch_size": 1024})
        for changes in ({"environment": None}, {}, {"max_tool_calling_iterations": 9})
    )
    machine = MACHINES["24gb"]
    assert worker_seconds(few, machine) > worker_seconds(single, machine)
    assert verifier_seconds(few, machine) > verifier_seconds(single, machine)
    larger = replace(agent, layer_active_weights=10**9)  # Otherwise the bound on grading hides the time of sampling.
    assert worker_seconds(replace(many, model=larger), machine) > worker_seconds(replace(few, model=larger), machine)
    key_bytes = 4 * 1024 * 32 * agent.num_layers * agent.dim // 2
    assert memory.stage_bytes(few) > memory.stage_bytes(single) + 2 * key_bytes


@pytest.mark.parametrize(
    ("turn", "max_tokens", "end"),
    [([STOP], 32, "answered"), (CALL, 32, "turn_limit"), (CALL, 9, "long_reply"), (CALL[:1], 6, "token_limit")],
)
def test_the_metrics_say_why_episodes_end(agent: ModelSection, turn: list[int], max_tokens: int, end: str) -> None:
    sampling = guess_settings(max_tokens=max_tokens)["sampling"]
    responder = play_guess(read_prompts(make_spec(agent)), sampling, 1)
    responder.score(play_episodes(lambda live: dict.fromkeys(live, turn), responder, sampling))
    assert responder.metrics[f"episodes/{end}_ratio"] == 1


def test_a_responder_survives_junk_turns_and_a_history_that_is_not_its_own(agent: ModelSection) -> None:
    spec = make_spec(agent)
    responder = play_guess(read_prompts(spec), spec.training.sampling, 50)
    generator = random.Random(0)
    live: dict[int, list[list[int]]] = {row: [] for row in range(len(responder.reset()))}
    for _ in range(4):
        for parts in live.values():
            turn = generator.choices([*range(272), *CALL * 200], k=generator.randrange(30))
            parts += [generator.choices(range(272), k=3), turn]
        replies = responder.reply(live).values()
        assert max(map(len, replies)) == 32
        assert max(map(max, replies)) < 272
    assert responder.score(list(live.values())).isfinite().all()
