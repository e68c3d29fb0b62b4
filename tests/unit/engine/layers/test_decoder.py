"""Waves, the fixed shapes and graphs of a GPU, and the teacher-forced pass of an audit."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch

from sentinel_market.engine.compute import attention, graphs
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.layers import decoder
from sentinel_market.engine.layers.decoder import RANDOM_BITS, Decoder, draw_tokens, is_capturable
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.engine.models.families import FAMILIES
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.values.completions import PADDING, Completions
from testbed.models import ALL_CONFIGS, load_test_model, write_model
from testbed.simulated_cuda import Gpu, on_gpu, trace_kernels, use_gpu
from tests.support.variants import soak_except
from tests.unit.engine.layers.test_sampling import CONFIG, PROMPTS, SAMPLING, load_model, predict

pytestmark = pytest.mark.slow

NOT_RECURRENT = [name for name, config in ALL_CONFIGS.items() if not FAMILIES[config["model_type"]].is_recurrent]
MANY_STOPS = tuple(range(50))
NO_STOP = (999,)


def configure(**settings: Any) -> TrainingConfig:
    return replace(CONFIG, sampling=replace(SAMPLING, **settings))


def sample(
    model: StageModel, config: TrainingConfig, claimed: Completions | None = None, prompts: list[list[int]] = PROMPTS
) -> Completions:
    return Completions(*model.sample(prompts, config, 0, claimed), scores=torch.zeros(0))


def assert_same(actual: Completions, expected: Completions, tolerance: float = 0) -> None:
    assert torch.equal(actual.tokens, expected.tokens)
    torch.testing.assert_close(actual.probabilities, expected.probabilities, rtol=tolerance, atol=0)


@pytest.mark.parametrize("wave_size", [1, 6])
def test_waves_change_only_the_rounding(lora: ModelSection, wave_size: int) -> None:
    model = load_model(lora)
    with patch.object(model, "compute_logits", wraps=model.compute_logits) as head:
        in_waves = sample(model, configure(wave_size=wave_size))
    assert max(len(call.args[0]) for call in head.call_args_list) == wave_size
    assert_same(in_waves, sample(model, configure(wave_size=16)), 1e-4)


def test_a_cpu_reads_each_prompt_once_and_no_row_after_its_end(lora: ModelSection) -> None:
    model = load_model(lora)
    with patch.object(model, "compute_logits", wraps=model.compute_logits) as head:
        lengths = sample(model, configure(stop_tokens=MANY_STOPS)).lengths()
    assert sum(len(call.args[0]) for call in head.call_args_list) == len(PROMPTS) + (lengths - 1).sum()


@pytest.mark.parametrize("family", soak_except(ALL_CONFIGS, "gpt-2"))
@on_gpu()
def test_sampling_in_bf16_has_about_the_probabilities_of_training(tmp_path: Path, family: str) -> None:
    model = load_model(load_test_model(write_model(tmp_path, family, dtype=torch.bfloat16)), device="cuda")
    sampled = sample(model, replace(configure(group_size=1, stop_tokens=NO_STOP), precision="bf16"))
    model.cpu()
    # These passes run in fp32, so they also show that sampling has restored the adapters.
    expected = [predict(model, prompt, ids)[range(6), ids] for prompt, ids in zip(PROMPTS, sampled.rows(), strict=True)]
    assert (sampled.probabilities / torch.stack(expected)).log().abs().median() < 0.05


def test_the_largest_random_number_draws_the_last_possible_token() -> None:
    distribution = torch.tensor([[1.0, 2.0**-39, 0.0]])
    assert draw_tokens(distribution, torch.tensor([2**RANDOM_BITS - 1])) == 1


@pytest.mark.parametrize("family", soak_except(NOT_RECURRENT, "gpt-oss"))
def test_the_forced_pass_has_the_bits_of_sampling(tmp_path: Path, family: str) -> None:
    """The rows have unequal padding and lengths, and most cross a tile of 256 keys."""
    # Learned positions end at 128, and longrope at its original length.
    length = 20 if family in ("gpt-2", "phi-4-mini") else 251
    section = load_test_model(write_model(tmp_path, family, dtype=torch.bfloat16), seq_len=32)
    model = load_model(section, portable=True)
    prompts, config = [list(range(length)), [7, 8]], configure(max_tokens=10, stop_tokens=tuple(range(25)))
    sampled = sample(model, replace(config, microbatch_size=16), prompts=prompts)
    with patch.object(Decoder, "sample", side_effect=AssertionError("the audit has sampled")):
        assert_same(sample(model, replace(config, microbatch_size=2), sampled, prompts), sampled)


def test_a_forced_pass_that_fails_is_followed_by_sampling(lora: ModelSection, caplog: pytest.LogCaptureFixture) -> None:
    model, config = load_model(lora, portable=True), configure(max_tokens=1)
    honest = sample(model, config)
    with patch.object(Decoder, "redraw", side_effect=torch.OutOfMemoryError):
        assert_same(sample(model, config, honest), honest)
    assert "samples again" in caplog.text


def _change_token(claim: Completions, row: int, last: int) -> None:
    claim.tokens[row, last] ^= 1


def _change_last_bit(claim: Completions, row: int, last: int) -> None:
    claim.probabilities.view(torch.int32)[row, last] ^= 1


def _leave_out_stop_token(claim: Completions, row: int, last: int) -> None:
    claim.tokens[row, last], claim.probabilities[row, last] = PADDING, 0


def _go_on_after_stop_token(claim: Completions, row: int, last: int) -> None:
    claim.tokens[row, last + 1] = 0


@pytest.mark.parametrize("lie", [_change_token, _change_last_bit, _leave_out_stop_token, _go_on_after_stop_token])
def test_only_a_wave_with_a_lie_is_sampled_again(
    lora: ModelSection, lie: Callable[[Completions, int, int], None]
) -> None:
    model, config = load_model(lora, portable=True), configure(wave_size=8, max_tokens=4, stop_tokens=MANY_STOPS)
    honest = sample(model, config)
    claim = replace(honest, tokens=honest.tokens.clone(), probabilities=honest.probabilities.clone())
    lie(claim, honest.lengths().tolist().index(2), 1)
    with patch.object(Decoder, "sample", autospec=True, side_effect=Decoder.sample) as sampler:
        assert_same(sample(model, config, claim), honest)
    assert sampler.call_count == 1


@pytest.mark.parametrize("family", soak_except(ALL_CONFIGS, "gemma-3"))
@on_gpu()
def test_a_gpu_samples_what_a_cpu_does(tmp_path: Path, family: str) -> None:
    """With small spans and tiles, a few tokens cross both, leave the sliding window, and drop rows."""
    # With two heads, a quarter of the scores of sparse attention are 0, and other shapes break such ties differently.
    more_heads = {"indexer_n_heads": 16} if "indexer_n_heads" in ALL_CONFIGS[family] else {}
    with patch.dict(ALL_CONFIGS[family], more_heads):
        section = load_test_model(write_model(tmp_path, family, dtype=torch.bfloat16), seq_len=32)
    config = replace(configure(max_tokens=8, stop_tokens=MANY_STOPS), microbatch_size=2)
    for portable, tolerance in ((False, 1e-3), (True, 0)):
        with (
            patch.multiple(decoder, SPAN_TOKENS=3, _SYNC_TOKENS=5, _MIN_ROW_MULTIPLE=1),
            patch.object(attention, "MAX_TOKENS", 11),
            patch.object(graphs.log, "warning", side_effect=AssertionError),
            use_gpu(Gpu(other_rounding=portable)),
            trace_kernels() as launches,
        ):
            on_cpu = sample(load_model(section, portable=portable), config)
            assert_same(sample(load_model(section, portable=portable, device="cuda"), config), on_cpu, tolerance)
        assert any(launch.in_graph for launch in launches) == is_capturable(section)


@on_gpu()
def test_a_window_of_one_token_has_the_same_bits_with_unwritten_slots(tmp_path: Path) -> None:
    """Each token is then its own document, so the correction of a sink must not come from the last slot."""
    with patch.dict(ALL_CONFIGS["gpt-oss"], sliding_window=1, num_hidden_layers=2):
        section = load_test_model(write_model(tmp_path, "gpt-oss"))
    on_cpu, on_cuda = (load_model(section, portable=True, device=device) for device in ("cpu", "cuda"))
    config = configure(max_tokens=2)
    assert_same(sample(on_cuda, config, prompts=[[8, 9]]), sample(on_cpu, config, prompts=[[8, 9]]))


@on_gpu()
def test_a_token_is_two_launches_without_a_sync_or_new_memory(lora: ModelSection) -> None:
    model = load_model(replace(lora, trainable_tokens=(3, 5)), device="cuda", precision="bf16")
    config = replace(configure(max_tokens=20, stop_tokens=NO_STOP), precision="bf16")
    allocated = []

    def record_memory(step: graphs.GraphedStep, call: Any = graphs.GraphedStep.__call__) -> None:
        call(step)
        allocated.append(torch.cuda.memory_allocated())

    with trace_kernels() as launches, patch.object(graphs.GraphedStep, "__call__", record_memory):
        sample(model, config)
    names = [launch.name for launch in launches if not launch.in_graph]
    replays = [index for index, name in enumerate(names) if name == "graph"]
    # The first replay is checked, so it does not count.
    tokens = [names[start:stop] for start, stop in pairwise(replays[1:])]
    assert len(tokens) == 16
    assert tokens.count(["graph", "fill_"]) == 15
    assert len(set(allocated)) == 1
    assert {launch.inputs[0].dtype for launch in launches if launch.name == "index_copy_"} == {torch.bfloat16}


@pytest.mark.parametrize(
    ("family", "settings", "expected"),
    [
        ("qwen3", {}, True),
        ("qwen3", {"rope_scaling": {"rope_type": "dynamic", "factor": 2.0}}, False),
        ("mixtral", {"num_experts_per_tok": 4}, False),
        ("qwen3.5", {}, False),
    ],
)
def test_only_a_token_without_decisions_on_the_host_is_captured(
    family: str, settings: dict[str, Any], expected: bool
) -> None:
    section = with_architecture(ModelSection(name="base", method="full", seq_len=16), ALL_CONFIGS[family] | settings)
    assert is_capturable(section) == expected
