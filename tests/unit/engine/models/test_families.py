"""Every family computes what `transformers` and `peft` compute, from a base that is stored in bf16."""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file, save_file
from torch import Tensor
from torch.nn import functional
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText, pipeline

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.corpus.sequences import token_ids
from sentinel_market.engine.models.adapters import TOKEN_ROWS
from sentinel_market.engine.models.architecture import kept_attention_scores, max_seq_len, with_architecture
from sentinel_market.engine.models.families import FAMILIES, get_family
from sentinel_market.engine.models.initialization import make_initial_weights
from sentinel_market.engine.models.layout import get_parameter_specs
from sentinel_market.engine.stages.checks import _find_partition_problem, require_trainable
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.step import compute_gradient
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.output.weights import (
    FULL_MODEL_FILES,
    loads_with_wrapper,
    read_tensors,
    trained_tensors,
    write_adapter,
    write_full_model,
)
from sentinel_market.utils.errors import ConfigError
from testbed.models import ALL_CONFIGS, IMAGE_ENCODERS, load_test_model, to_state_dict, write_model
from testbed.pipeline import padding_mask
from tests.unit.engine.support import Replica, digest_step

TOKENS, TARGETS = torch.randint(272, (2, 2, 16), generator=torch.Generator().manual_seed(0))
SECOND_DOCUMENT = 7
PACKED = TOKENS.clone()
PACKED[0, SECOND_DOCUMENT] = ~PACKED[0, SECOND_DOCUMENT]


ONLY_ADAPTERS = [name for name, config in ALL_CONFIGS.items() if "num_experts" in config or "gemma-4" in name]
"""`test_balancing` trains all weights of the mixtures, whose gradient has one more loss."""
QUICK = ("llama-3.2", "gemma-3", "gpt-2", "phi-4-mini", "gemma-4-e2b", "qwen3-moe", "qwen3.5")
"""The others share most of their code with one of these or have another case, so they run only in `make soak`."""
VARIANTS: dict[str, dict[str, Any]] = {
    "lora": {},
    "full": {"method": "full"},
    "experts": {"target_modules": ("experts", "o_proj")},
    "only experts": {"target_modules": ("experts",)},
    "tokens": {"target_modules": ("v_proj",), "trainable_tokens": (int(TARGETS[0, 3]), int(TOKENS[0, 9]))},
}
CASES = [
    *(pytest.param(name, "lora", marks=[] if name in QUICK else [pytest.mark.soak]) for name in ALL_CONFIGS),
    *(
        pytest.param(name, "full", marks=[] if name in ("llama-3.2", "gpt-2") else [pytest.mark.soak])
        for name in ALL_CONFIGS
        if name not in ONLY_ADAPTERS
    ),
    ("gpt-oss", "experts"),
    ("mixtral", "only experts"),
    ("phi-2", "tokens"),
    ("gemma-3-4b", "tokens"),
    *(pytest.param(name, "experts", marks=pytest.mark.soak) for name in ("qwen3-moe", "qwen3.5-moe", "gemma-4-moe")),
    *(pytest.param(name, "tokens", marks=pytest.mark.soak) for name in ("ministral-3", "gemma-4-e2b", "qwen3.5")),
]
every_case = pytest.mark.parametrize(("family", "variant"), CASES, scope="module")


def mark_families(names: Iterable[str]) -> list[Any]:
    """Return the families as parameters. Only those in `QUICK` run outside `make soak`."""
    return [pytest.param(name, marks=[] if name in QUICK else [pytest.mark.soak]) for name in names]


def max_stages(model: ModelSection) -> int:
    """Return the largest n such that the model can be split into any number of pipeline stages up to n."""
    stages = 1
    while not _find_partition_problem(model, stages + 1):
        stages += 1
    return stages


@pytest.fixture(scope="module")
def base(family: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.getbasetemp() / f"published-{family}"
    return folder if folder.exists() else write_model(folder, family, dtype=torch.bfloat16)


@pytest.fixture(scope="module")
def model(base: Path, variant: str) -> ModelSection:
    return load_test_model(base, **VARIANTS[variant])


def load_reference(folder: Path) -> Any:
    """Eager attention is the plain formula. It has the soft cap that faster kernels lack."""
    is_mistral_3 = AutoConfig.from_pretrained(folder).model_type == "mistral3"
    auto_class = AutoModelForImageTextToText if is_mistral_3 else AutoModelForCausalLM
    return auto_class.from_pretrained(folder, dtype=torch.float32, attn_implementation="eager").eval()


def load_adapted(base: Path, model: ModelSection, weights: Tensor, folder: Path) -> Any:
    """Write an adapter, and let `peft` load it onto the published checkpoint."""
    write_adapter(folder, model, trained_tensors(model, [weights]))
    return PeftModel.from_pretrained(load_reference(base), folder, is_trainable=True).eval()


def rows(model: ModelSection) -> Tensor:
    """Return the tokens [2, 16] as the data pipeline would pack them for this model."""
    return TOKENS if get_family(model).is_recurrent else PACKED


def reference_logits(network: Any, tokens: Tensor) -> Tensor:
    """Return the logits [32, V]. Each document runs alone."""
    documents = [part for row in tokens for part in token_ids(row).tensor_split((row < 0).nonzero()[:, 0])]
    return torch.cat([network(input_ids=document[None]).logits[0] for document in documents])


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


def pipeline_logits(stages: list[StageModel], tokens: Tensor) -> Tensor:
    activation = None
    for stage in stages:
        activation = stage(tokens, activation)
    return stages[-1].compute_logits(activation.flatten(0, 1))


def test_every_family_is_tested() -> None:
    assert {config["model_type"] for config in ALL_CONFIGS.values()} == set(FAMILIES)


@pytest.mark.slow
@every_case
def test_loss_and_gradient_are_those_of_transformers(base: Path, model: ModelSection, tmp_path: Path) -> None:
    require_trainable(model, max_stages(model))
    weights = moved_weights(model) if model.method == "lora" else make_initial_weights(model, 0, 1, 0)
    reference = load_adapted(base, model, weights, tmp_path) if model.method == "lora" else load_reference(base)
    expected_loss = functional.cross_entropy(reference_logits(reference, rows(model)), TARGETS.flatten())
    expected_loss.backward()
    expected_gradients = {
        own_name(name): parameter.grad for name, parameter in reference.named_parameters() if parameter.grad is not None
    }
    assert expected_gradients.keys() <= to_state_dict(model, [weights]).keys()

    for num_stages in {1, max_stages(model)}:  # Four stages cut between all layers.
        stages = build_pipeline(model, to_state_dict(model, [weights]), num_stages)
        loss = functional.cross_entropy(pipeline_logits(stages, rows(model)), TARGETS.flatten())
        loss.backward()
        assert loss.item() == pytest.approx(expected_loss.item(), abs=1e-5)
        for stage in stages:
            gradient = stage.accumulated_gradient()
            assert not gradient[padding_mask(stage)].any()
            for spec in stage.specs:
                # Qwen4's indexer only selects, so it has no gradient.
                expected = torch.zeros(()) if ".indexer." in spec.name else expected_gradients[spec.name]
                assert (spec.view(gradient) - expected).norm() <= 1e-4 * expected.norm(), (num_stages, spec.name)


def own_name(name: str) -> str:
    """Return our name for a parameter of the reference."""
    name = name.removeprefix("base_model.model.").replace("language_model.", "")
    return name.replace("token_adapter.trainable_tokens_delta.default", TOKEN_ROWS)


@pytest.mark.slow
@every_case
def test_a_step_replays_with_the_same_bits(model: ModelSection) -> None:
    # Adapters need one step before both of their matrices have a gradient.
    is_lora = model.method == "lora"
    job = Replica(model, 1 if is_lora else min(2, max_stages(model)), steps=int(is_lora), batch_size=2)
    for stage, step in zip(job.stages, job.run_step(), strict=True):
        replayed = compute_gradient(stage, step.weights, step.batch, config=job.config)
        assert digest_step(*replayed) == digest_step(step.outputs, step.gradient)


@pytest.mark.slow
@every_case
def test_a_merged_result_has_the_same_logits_in_transformers(model: ModelSection, tmp_path: Path) -> None:
    weights = moved_weights(model)
    write_full_model(tmp_path, model, trained_tensors(model, [weights]))
    expected = pipeline_logits(build_pipeline(model, to_state_dict(model, [weights]), 1), rows(model))
    assert {tensor.dtype for tensor in read_tensors(tmp_path, FULL_MODEL_FILES).values()} == {torch.float32}
    torch.testing.assert_close(reference_logits(load_reference(tmp_path), rows(model)), expected, rtol=0, atol=5e-5)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("family", "variant"),
    [
        ("ministral-3", "tokens"),
        ("gemma-4-e2b", "lora"),
        ("qwen3.5-moe", "experts"),
        ("qwen4", "lora"),
        ("gpt-oss", "experts"),
    ],
    scope="module",
)
def test_an_adapter_generates_the_same_here_and_in_a_pipeline(model: ModelSection, tmp_path: Path) -> None:
    """`transformers` has its own code that loads an adapter, and the model card uses it."""
    weights, tokenizer = moved_weights(model), byte_tokenizer()
    write_adapter(tmp_path, model, trained_tensors(model, [weights]))
    auto_class = AutoModelForImageTextToText if loads_with_wrapper(model) else AutoModelForCausalLM
    theirs = pipeline("text-generation", auto_class.from_pretrained(tmp_path, dtype="float32"), tokenizer=tokenizer)
    stage = StageModel(model)
    stage.load_weights(weights)
    expected = pipeline_logits([stage], TOKENS)
    torch.testing.assert_close(reference_logits(theirs.model, TOKENS), expected, rtol=0, atol=5e-5)

    settings = {"max_new_tokens": 6, "do_sample": False}
    prompt = tokenizer("Once", return_tensors="pt").input_ids
    (answer,) = theirs("Once", return_tensors=True, **settings)
    assert stage.transformer.generate(prompt, **settings)[0].tolist() == answer["generated_token_ids"]


@pytest.mark.parametrize("variant", ["lora"], scope="module")
@pytest.mark.parametrize("family", mark_families(ALL_CONFIGS), scope="module")
def test_packed_documents_leak_only_in_recurrent_families(model: ModelSection) -> None:
    changed = PACKED.clone()
    changed[0, :SECOND_DOCUMENT] = TARGETS[0, :SECOND_DOCUMENT]
    with torch.no_grad():
        stage = StageModel(model)
        before, after = (stage(tokens)[0, SECOND_DOCUMENT:] for tokens in (PACKED, changed))
    # An expert gets other rows from the first document, which may change the last bits of its products.
    assert ((after - before).norm() > 1e-5 * before.norm()) == get_family(model).is_recurrent


@pytest.mark.parametrize("variant", ["full"], scope="module")
@pytest.mark.parametrize(
    "family",
    mark_families(name for name in ALL_CONFIGS if name not in {*ONLY_ADAPTERS, *IMAGE_ENCODERS}),
    scope="module",
)
def test_random_weights_have_the_norms_and_biases_of_transformers(base: Path, model: ModelSection) -> None:
    model = replace(model, digest="")
    require_trainable(model, 1)
    fresh = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(base))
    weights = make_initial_weights(model, 0, 1, 0)
    for spec in get_parameter_specs(model, 0, 1):
        expected = fresh.get_parameter(spec.name)
        if expected.std() == 0:
            assert torch.equal(spec.view(weights), expected), spec.name
        elif ".table_proj." not in spec.name:  # The table of a narrow boundary starts without an effect.
            assert 0 < spec.view(weights).std() < 1, spec.name


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "saving"),
    [("qwen3-moe", {"save_original_format": False}), ("gemma-4-e2b", {})],
    ids=["stacked", "unused"],
)
def test_other_published_layouts_give_the_same_model(tmp_path: Path, family: str, saving: dict[str, Any]) -> None:
    """Some checkpoints stack their experts, and some hold tensors that no layer reads."""
    file = write_model(tmp_path / "other", family, **saving) / "model.safetensors"
    unused = "mtp.layers.0.mlp.experts.0.up_proj" if saving else "model.language_model.layers.3.self_attn.k_proj"
    save_file(load_file(file) | {f"{unused}.weight": torch.ones(2, 2)}, file)
    usual, other = load_test_model(write_model(tmp_path / "usual", family)), load_test_model(file.parent)
    assert usual.fused_experts == (not saving)
    assert other.fused_experts
    assert torch.equal(StageModel(usual)(PACKED), StageModel(other)(PACKED))


@pytest.mark.slow
def test_trainable_tokens_start_at_the_base_model(tmp_path: Path) -> None:
    plain = StageModel(load_test_model(write_model(tmp_path, "gpt-oss")))
    settings = VARIANTS["tokens"] | VARIANTS["experts"]
    stage = StageModel(load_test_model(tmp_path, **settings))
    expected = pipeline_logits([plain], PACKED)
    stage.load_weights(stage.initial_weights(0))
    torch.testing.assert_close(pipeline_logits([stage], PACKED), expected)


@pytest.mark.parametrize(
    ("family", "scores"), [("gemma-2", 4 * 16), ("gpt-oss", 4 * 16), ("gemma-3", 0), ("phi-4-mini", 0)]
)
def test_only_capped_attention_keeps_its_scores(family: str, scores: int) -> None:
    model = with_architecture(ModelSection(name="base", method="full", seq_len=16), ALL_CONFIGS[family])
    assert kept_attention_scores(model) == scores


@pytest.mark.parametrize(
    "architecture",
    ["", "[]", "[" * 30_000, "9" * 5000, "{}"]
    + [f'{{"num_attention_heads": {heads}, "model_type": "gpt_oss"}}' for heads in ('"4"', "-4", "1" + "0" * 400)],
    ids=lambda architecture: architecture[:28],
)
def test_the_scores_of_a_hostile_architecture_are_counted_without_an_error(architecture: str) -> None:
    assert kept_attention_scores(ModelSection(name="base", seq_len=16, architecture=architecture)) == 0


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3.5", "qwen4"])
def test_rotary_sections_of_a_published_qwen_are_trainable(family: str) -> None:
    rope = {"rope_type": "default", "rope_theta": 1e7, "partial_rotary_factor": 0.25, "mrope_section": [11, 11, 10]}
    config = ALL_CONFIGS[family] | {"rope_parameters": rope}
    require_trainable(with_architecture(ModelSection(name=family), config), 1)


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
