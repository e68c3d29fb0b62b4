"""The metrics that guard the first stage, the last stage and the weight gradients of a pipeline."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.steps.step import Update
from sentinel_market.engine.values.batches import make_batch
from sentinel_market.engine.values.codecs.gradients import BLOCK_SIZE, quantize_gradient
from sentinel_market.engine.values.gradient import MicrobatchOutput, present_tensors
from sentinel_market.verification.checksum import GAIN_OFFSETS
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.ema_check import EmaResult, run_ema_check, update_baselines
from sentinel_market.verification.ema_metrics import Baseline, TensorStream
from sentinel_market.verification.pipeline_metrics import Pipeline, PipelineInputs, compute_target_cosine
from sentinel_market.verification.token_table import MAX_IDS, TokenTable
from testbed.corpus import small_llama
from testbed.models import ALL_CONFIGS, chats, load_test_model, write_model
from testbed.pipeline import Lie, compute_claims
from tests.unit.support import HonestReplica


class ScreenedReplica(HonestReplica):
    """A pipeline whose honest steps enter the baselines."""

    def __init__(self, section: ModelSection, num_stages: int, steps: int = 0, **settings: Any) -> None:
        super().__init__(section, num_stages, steps=0, **settings)
        self.pipeline = Pipeline(self.stages, self.config)
        self.baselines: dict[TensorStream, Baseline] = {}
        for _ in range(steps):
            self.baselines = update_baselines(self.baselines, self.screen(self.advance()).observations)

    def screen(self, claims: Sequence[StepClaim], offset: int = 0) -> EmaResult:
        inputs = PipelineInputs.from_claims(self.pipeline, claims)
        return run_ema_check(self.baselines, [claim.update for claim in claims], inputs=inputs, offset=offset)


def list_values(result: EmaResult, metric: str) -> list[float]:
    return [observation.metrics[metric] for observation in result.observations if metric in observation.metrics]


def shift_tokens(tensor: Tensor) -> Tensor:
    """Move each token to another position, which changes none of the paper's distances."""
    return tensor.roll(5, dims=1)


@pytest.fixture(scope="module")
def from_scratch() -> ScreenedReplica:
    section = small_llama(dim=32, num_layers=3, num_heads=4, num_kv_heads=2, ffn_dim=48, seq_len=16)
    return ScreenedReplica(section, 3, steps=10, learning_rate=1e-3)


@pytest.fixture(scope="module")
def with_lora(lora: ModelSection) -> ScreenedReplica:
    return ScreenedReplica(lora, 2, steps=10, learning_rate=1e-3)


@pytest.mark.parametrize("name", ["from_scratch", "with_lora"])
def test_a_lie_of_either_end_is_flagged_at_that_end(request: pytest.FixtureRequest, name: str) -> None:
    job = request.getfixturevalue(name)
    assert not job.screen(job.claims()).flags
    last = len(job.stages) - 1
    for stage, kind, metric in ((0, "activation", "token_cosine"), (last, "input_gradient", "target_cosine")):
        flags = job.screen(job.claims(Lie(stage, kind, shift_tokens))).flags
        assert {(flag.stream, flag.metric) for flag in flags} == {(TensorStream(stage, kind), metric)}


@pytest.mark.parametrize("stage", range(3))
def test_the_weight_gradient_of_another_batch_is_flagged(from_scratch: ScreenedReplica, stage: int) -> None:
    job = from_scratch
    other = compute_claims(job.stages, job.checkpoints, make_batch(chats().train, [0, 1, 2, 3], 2), config=job.config)
    stale = other[stage].update.gradient.dequantize()
    (flag,) = job.screen(job.claims(Lie(stage, "gradient", lambda _: stale))).flags
    assert (flag.stream, flag.metric) == (TensorStream(stage, "gradient"), "checksum")


def measure_checksums(folder: Path, family: str, changes: dict[str, Any], **settings: Any) -> list[float]:
    section = load_test_model(write_model(folder, family, changes=changes), method="full")
    job = ScreenedReplica(section, 3, **settings)
    return list_values(job.screen(job.claims()), "checksum")


def test_the_checksum_is_exact_with_gains_and_biases(tmp_path: Path) -> None:
    changes = {"tie_word_embeddings": False, "attention_bias": True, "mlp_bias": True}
    assert measure_checksums(tmp_path, "llama-3.2", changes, bits=32) == pytest.approx([1, 1, 1], abs=1e-6)


@pytest.mark.parametrize("model_type", GAIN_OFFSETS)
def test_the_identity_holds_in_each_family_with_a_checksum(tmp_path: Path, model_type: str) -> None:
    family = next(name for name, config in ALL_CONFIGS.items() if config["model_type"] == model_type)
    checksums = measure_checksums(tmp_path, family, {"tie_word_embeddings": False}, bits=32)
    assert checksums == pytest.approx([1, 1, 1], abs=1e-6)


@pytest.mark.slow
def test_the_checksum_survives_quantization(tmp_path: Path) -> None:
    checksums = measure_checksums(tmp_path, "llama-3.2", {"tie_word_embeddings": False}, bits=4, activation_bits=8)
    assert min(checksums) > 0.8


@pytest.mark.parametrize(("family", "is_tied", "count"), [("llama-3.2", True, 1), ("gemma-2", False, 0)])
def test_a_stage_without_the_identity_has_no_checksum(tmp_path: Path, family: str, is_tied: bool, count: int) -> None:
    assert len(measure_checksums(tmp_path, family, {"tie_word_embeddings": is_tied})) == count


@pytest.mark.parametrize("value", [0.0, 1e-44, -3e38])
def test_hostile_tensors_give_finite_metrics(from_scratch: ScreenedReplica, value: float) -> None:
    claims = []
    for claim in from_scratch.claims():
        outputs = []
        for output in claim.update.outputs:
            tensors = {kind: value * torch.rand_like(tensor) for kind, tensor in present_tensors(output).items()}
            outputs.append(MicrobatchOutput(**tensors))
        gradient = quantize_gradient(value * torch.rand_like(claim.weights), 32)
        claims.append(replace(claim, update=Update(tuple(outputs), gradient)))

    result = from_scratch.screen(claims)
    for metric, count in (("token_cosine", 2), ("target_cosine", 2), ("checksum", 3)):
        assert [math.isfinite(number) for number in list_values(result, metric)] == [True] * count


def test_a_metric_that_a_step_lacks_is_skipped(from_scratch: ScreenedReplica) -> None:
    job = from_scratch
    batch = job.batch()
    unseen = torch.full_like(batch.microbatches[0].tokens, 255)
    batch = replace(batch, microbatches=(replace(batch.microbatches[0], tokens=unseen, targets=unseen),))
    checkpoints = [replace(state, weights=torch.zeros_like(state.weights)) for state in job.checkpoints]
    result = job.screen(compute_claims(job.stages, checkpoints, batch, config=job.config))
    for metric in ("token_cosine", "target_cosine", "checksum"):
        assert not list_values(result, metric)
        assert not any(metric in observation.thresholds for observation in result.observations)


def test_the_sampled_tokens_of_packed_chats_keep_their_ids_and_targets(from_scratch: ScreenedReplica) -> None:
    job = from_scratch
    batch = make_batch(chats().train, list(range(200)), 200)
    result = job.screen(compute_claims(job.stages, job.checkpoints, batch, config=job.config), offset=1)
    assert min(list_values(result, "token_cosine")) > 0.5
    assert min(list_values(result, "target_cosine")) > 0.5


def test_targets_that_the_model_knows_do_not_dilute_the_target_cosine() -> None:
    head_rows = torch.randn(200, 64)
    gradient = torch.cat([-head_rows[:20], torch.randn(180, 64)])
    losses = torch.cat([torch.ones(20), torch.zeros(180)])
    assert compute_target_cosine(gradient, head_rows, losses) > 0.9


def test_the_token_table_averages_each_id_by_itself() -> None:
    axes = torch.eye(3)
    table = TokenTable.from_tokens(torch.tensor([7, 3]), axes[:2])
    table = table.update(TokenTable.from_tokens(torch.tensor([7, 7, 9]), axes[[2, 2, 1]]), decay=0.75)
    vectors = dict(zip(table.ids.tolist(), table.vectors.tolist(), strict=True))
    assert vectors == {3: [0, 1, 0], 7: [0.75, 0, 0.25], 9: [0, 1, 0]}


def test_a_full_token_table_drops_the_ids_that_it_has_not_seen_for_longest() -> None:
    def tokens(start: int) -> TokenTable:
        return TokenTable.from_tokens(torch.arange(start, start + 1024), torch.ones(1024, 2))

    table = tokens(0)
    for start in (1024, 2048, 3072, 0, 4096):
        table = table.update(tokens(start), decay=0.9)
    assert len(table.ids) == MAX_IDS
    assert table.compare(tokens(0)) == pytest.approx(1)
    assert table.compare(tokens(1024)) is None


@pytest.mark.parametrize("bits", [1, 2, 4, 8, 32])
def test_single_elements_of_a_gradient_decode_as_the_whole_does(bits: int) -> None:
    gradient = quantize_gradient(torch.randn(3 * BLOCK_SIZE), bits)
    indices = torch.randperm(3 * BLOCK_SIZE).view(-1, 16)
    assert torch.equal(gradient.take(indices), gradient.dequantize()[indices])
