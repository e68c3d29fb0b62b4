"""Limits, time and memory follow the model."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from lab.bench.uncut import random_flats
from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.domain.job_spec import JobSpec, parse_job
from sentinel_market.domain.pace import LONGEST_SECONDS, Pace
from sentinel_market.errors import JobSpecError
from sentinel_market.evidence.recompute import parameter_gradient
from sentinel_market.models.architecture import described, layers_of
from sentinel_market.models.evaluate import build_stages
from sentinel_market.models.jobs import frame_shapes, local_bytes, mapped_bytes, seat_bytes, worker_bytes
from tests.support.mesh import job_toml
from tests.support.models import CONFIGS, job_file, model_of

NAMES = ("hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads")
MODELS = {
    "135M": (576, 1536, 30, 9, 3, 49152, True),
    "1B": (2048, 8192, 16, 32, 8, 128256, True),
    "8B": (4096, 14336, 32, 32, 8, 128256, False),
}


def job(name: str, method: str = "lora", stages: int = 1, seq_len: int = 2048, **settings: Any) -> JobSpec:
    config = dict(zip((*NAMES, "vocab_size", "tie_word_embeddings"), MODELS[name], strict=True), model_type="llama")
    model = described(ModelSection(name=name, method=method, seq_len=seq_len, digest="ab" * 32), config)
    return parse_job(job_file(model, parallelism__stages=stages, **settings))


@pytest.mark.parametrize(("name", "parameters"), [("1B", 1_235_814_400), ("8B", 8_030_261_248)])
def test_lora_on_large_models_is_admitted_and_needs_the_base(name: str, parameters: int) -> None:
    spec = job(name)
    base, worker, seat = mapped_bytes(spec), worker_bytes(spec)[0], seat_bytes(spec)[0]
    assert base == 4 * parameters < min(worker, seat)
    assert max(worker, seat) < local_bytes(spec) <= 3 * worker + 4 * seat - 6 * base
    assert Pace.of(spec).step == LONGEST_SECONDS


def test_full_training_of_a_small_model_takes_two_stages_and_few_checkpoints() -> None:
    with pytest.raises(JobSpecError, match="513 MiB of weights, and 240 can travel; take more stages"):
        job("135M", "full", 1, 64)
    with pytest.raises(JobSpecError, match="12288 can be stored; set it to 60 or more"):
        job("135M", "full", 2, 64)
    spec = job("135M", "full", 2, 64, training__epoch_steps=60)
    assert spec.model.trained_in_stage(2) == pytest.approx(frame_shapes(spec).largest_stage, rel=1e-4)


@pytest.mark.parametrize("family", CONFIGS)
def test_a_recompute_that_saves_memory_has_the_same_bits(folders, monkeypatch, family):
    model = model_of(folders[family])
    (stage,) = build_stages(model, random_flats(model, 1))
    tokens, calls = torch.arange(32).view(2, 16), []
    layers_of(stage.model)[0].mlp.register_forward_pre_hook(lambda *_: calls.append(1))

    def gradients() -> list[torch.Tensor]:
        return [parameter_gradient(stage, input=tokens, incoming=tokens, precise=one).clone() for one in (False, True)]

    expected = gradients()
    monkeypatch.setattr("sentinel_market.models.stage.KEPT_BYTES", 0)
    assert all(map(torch.equal, gradients(), expected))
    assert len(calls) == 2 + 4, "each layer is computed again"


def test_time_follows_the_job() -> None:
    assert Pace.of(parse_job(job_toml())) == Pace(0, 0, 0, 0)
    assert Pace.of(job("135M", seq_len=64)) == Pace(microbatch=107, step=647, transfer=46, validation=575)
