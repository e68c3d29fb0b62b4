"""Every family computes what `transformers` and `peft` compute, from a base that is stored in bf16."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import PeftModel, get_peft_model
from torch import Tensor
from torch.nn import functional
from transformers import AutoConfig, AutoModelForCausalLM

from sentinel_market.config.job import ModelSection
from sentinel_market.models.architecture import kept_attention_scores, lora_config, max_seq_len, with_architecture
from sentinel_market.models.checks import require_trainable
from sentinel_market.models.families import FAMILIES
from sentinel_market.models.initialization import make_initial_weights
from sentinel_market.models.layout import get_parameter_specs
from sentinel_market.result.weights import (
    FULL_MODEL_FILES,
    read_tensors,
    trained_tensors,
    write_adapter,
    write_full_model,
)
from sentinel_market.training.model import StageModel
from sentinel_market.utils.errors import ConfigError
from sentinel_market.verification.audit import audit_claim
from tests.support.models import ALL_CONFIGS, load_test_model, to_state_dict, write_model
from tests.unit.support import HonestReplica

TOKENS, TARGETS = torch.randint(272, (2, 2, 16), generator=torch.Generator().manual_seed(0))
SECOND_DOCUMENT = 7
PACKED = TOKENS.clone()
PACKED[0, SECOND_DOCUMENT] = ~PACKED[0, SECOND_DOCUMENT]


@pytest.fixture(scope="module", params=ALL_CONFIGS)
def base(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_model(tmp_path_factory.mktemp("base"), request.param, dtype=torch.bfloat16)


@pytest.fixture(scope="module")
def models(base: Path) -> dict[str, ModelSection]:
    """The family's model for each method of training."""
    return {method: load_test_model(base, method=method) for method in ("lora", "full")}


def load_reference(folder: Path) -> Any:
    """Eager attention is the plain formula. It has the soft cap that faster kernels lack."""
    return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, attn_implementation="eager")


def reference_logits(network: Any) -> Tensor:
    """Return the logits [32, V] of `PACKED`. Each document runs alone."""
    documents = (TOKENS[:1, :SECOND_DOCUMENT], TOKENS[:1, SECOND_DOCUMENT:], TOKENS[1:])
    return torch.cat([network.eval()(document).logits[0] for document in documents])


def moved_weights(model: ModelSection) -> Tensor:
    """Return weights [N] that differ from the base. At zero, half of an adapter's gradient would vanish."""
    weights = make_initial_weights(model, 0, 1, 0)
    return weights + 0.02 * torch.randn_like(weights)


def build_pipeline(model: ModelSection, values: dict[str, Tensor], num_stages: int) -> list[StageModel]:
    stages = [StageModel(model, stage, num_stages) for stage in range(num_stages)]
    for stage in stages:
        for spec in stage.specs:
            stage.transformer.get_parameter(spec.name).data.copy_(values[spec.name])
    return stages


def pipeline_logits(stages: list[StageModel]) -> Tensor:
    activation = None
    for stage in stages:
        activation = stage(PACKED, activation)
    return stages[-1].compute_logits(activation.flatten(0, 1))


def test_every_family_is_tested() -> None:
    assert {config["model_type"] for config in ALL_CONFIGS.values()} == set(FAMILIES)


@pytest.mark.parametrize("method", ["lora", "full"])
def test_loss_and_gradient_are_those_of_transformers(base: Path, models: dict[str, ModelSection], method: str) -> None:
    model = models[method]
    reference = load_reference(base)
    values = to_state_dict(model, [moved_weights(model) if method == "lora" else make_initial_weights(model, 0, 1, 0)])
    if method == "lora":
        get_peft_model(reference, lora_config(model))
        reference.load_state_dict(values, strict=False)
    expected_loss = functional.cross_entropy(reference_logits(reference), TARGETS.flatten())
    expected_loss.backward()

    for num_stages in (1, 4):  # Four stages cut between all layers.
        stages = build_pipeline(model, values, num_stages)
        loss = functional.cross_entropy(pipeline_logits(stages), TARGETS.flatten())
        loss.backward()
        assert loss.item() == pytest.approx(expected_loss.item(), abs=1e-5)
        for stage in stages:
            gradient = stage.accumulated_gradient()
            assert not gradient[stage.padding_mask].any()
            for spec in stage.specs:
                expected = reference.get_parameter(spec.name).grad
                assert (spec.view(gradient) - expected).norm() <= 1e-4 * expected.norm(), (num_stages, spec.name)


@pytest.mark.parametrize(("method", "num_stages"), [("lora", 1), ("full", 2)])
def test_honest_work_is_accepted(models: dict[str, ModelSection], method: str, num_stages: int) -> None:
    # Adapters need one step before both of their matrices have a gradient.
    job = HonestReplica(models[method], num_stages, steps=1 if method == "lora" else 0, batch_size=2)
    for stage, claim in zip(job.stages, job.claims(), strict=True):
        assert audit_claim(stage, claim, job.config).passed


@pytest.mark.parametrize("method", ["lora", "full"])
def test_a_result_has_the_same_logits_in_transformers(
    base: Path, models: dict[str, ModelSection], tmp_path: Path, method: str
) -> None:
    model = models[method]
    weights = moved_weights(model)
    trained = trained_tensors(model, [weights])
    write_full_model(tmp_path, model, trained)
    networks = [load_reference(tmp_path)]
    if method == "lora":
        write_adapter(tmp_path / "adapter", model, trained)
        networks.append(PeftModel.from_pretrained(load_reference(base), tmp_path / "adapter"))

    expected = pipeline_logits(build_pipeline(model, to_state_dict(model, [weights]), 1))
    assert {tensor.dtype for tensor in read_tensors(tmp_path, FULL_MODEL_FILES).values()} == {torch.float32}
    for network in networks:
        torch.testing.assert_close(reference_logits(network), expected, rtol=0, atol=2e-5)


def test_random_weights_have_the_norms_and_biases_of_transformers(base: Path, models: dict[str, ModelSection]) -> None:
    model = replace(models["full"], digest="")
    require_trainable(model, 1)
    fresh = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(base))
    weights = make_initial_weights(model, 0, 1, 0)
    for spec in get_parameter_specs(model, 0, 1):
        expected = fresh.get_parameter(spec.name)
        if expected.std() == 0:
            assert torch.equal(spec.view(weights), expected), spec.name
        else:
            assert 0 < spec.view(weights).std() < 1, spec.name


@pytest.mark.parametrize(("family", "scores"), [("gemma-2", 4 * 16), ("gemma-3", 0), ("phi-4-mini", 0)])
def test_only_capped_attention_keeps_its_scores(family: str, scores: int) -> None:
    model = with_architecture(ModelSection(name="base", method="full", seq_len=16), ALL_CONFIGS[family])
    assert kept_attention_scores(model) == scores


@pytest.mark.parametrize("family", ["llama-3.2", "gpt-2"])
def test_the_portable_class_keeps_the_scores_of_every_family(family: str) -> None:
    model = with_architecture(ModelSection(name="base", method="full", seq_len=16), ALL_CONFIGS[family])
    assert kept_attention_scores(model, portable=True) == 4 * 16


@pytest.mark.parametrize(
    "architecture",
    ["", "[]", "[" * 30_000, "9" * 5000, "{}", '{"n_head": "4"}', '{"n_head": -4}', '{"n_head": 1' + "0" * 400 + "}"],
    ids=lambda architecture: architecture[:16],
)
def test_the_scores_of_a_hostile_architecture_are_counted_without_an_error(architecture: str) -> None:
    assert kept_attention_scores(ModelSection(name="base", seq_len=16, architecture=architecture), portable=True) == 0


def test_longrope_ends_at_its_original_length() -> None:
    model = ModelSection(name="phi", method="full", seq_len=32)
    assert max_seq_len(with_architecture(model, ALL_CONFIGS["phi-4-mini"])) == 32
    with pytest.raises(ConfigError, match="seq_len = 33 is too long: phi reads at most 32"):
        with_architecture(replace(model, seq_len=33), ALL_CONFIGS["phi-4-mini"])


@pytest.mark.parametrize(
    "config", [ALL_CONFIGS["phi-4-mini"], ALL_CONFIGS["qwen3"] | {"rope_scaling": {"type": "dynamic", "factor": 2.0}}]
)
def test_the_longest_sequence_changes_no_rotary_frequency(config: dict[str, Any]) -> None:
    model = with_architecture(ModelSection(name="base", method="full", seq_len=16), config)
    stage = StageModel(model)
    stage.load_weights(stage.initial_weights(0))
    before = stage(TOKENS)
    longest = stage(functional.pad(TOKENS, (0, max_seq_len(model) - 16)))
    torch.testing.assert_close(longest[:, :16], before)
    assert torch.equal(stage(TOKENS), before)
