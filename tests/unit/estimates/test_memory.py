"""The estimates of memory follow the model, and are not below what a pass really keeps."""

import json

import pytest
import torch

from sentinel_market.engine.config.spec import Method, ModelSection
from sentinel_market.engine.models.architecture import _build_meta_model, get_layers, get_meta_model, with_architecture
from sentinel_market.engine.models.layout import flat_size
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.estimates import memory
from sentinel_market.node.machine.memory import list_memory_plans
from sentinel_market.protocol.job import JobSpec
from testbed.job_requests import CONFIGS as LARGE_CONFIGS
from testbed.models import ALL_CONFIGS, CONFIGS, make_job_spec

pytestmark = pytest.mark.slow

NAMES = ("hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads", "num_key_value_heads")
MODELS = {
    "135M": (576, 1536, 30, 9, 3, 49152, True),
    "1B": (2048, 8192, 16, 32, 8, 128256, True),
    "8B": (4096, 14336, 32, 32, 8, 128256, False),
}


def make_large_spec(name: str, *, method: str = "lora", stages: int = 1, seq_len: int = 2048) -> JobSpec:
    config = dict(zip((*NAMES, "vocab_size", "tie_word_embeddings"), MODELS[name], strict=True))
    config |= {"model_type": "llama", "max_position_embeddings": 8192}
    model = with_architecture(ModelSection(name=name, method=method, seq_len=seq_len, digest="ab" * 32), config)
    return make_job_spec(model, stages=stages, microbatch_size=1)


@pytest.mark.parametrize(("name", "parameters"), [("1B", 1_235_814_400), ("8B", 8_030_261_248)])
def test_one_machine_holds_the_base_once(name: str, parameters: int) -> None:
    spec = make_large_spec(name)
    base, worker, verifier = (
        memory.base_bytes(spec),
        memory.stage_bytes(spec),
        list_memory_plans(spec, on_gpu=False, is_verifier=True)[0].host_bytes,
    )
    assert base == 4 * parameters < worker < verifier
    assert memory.stage_bytes(make_large_spec(name, stages=4)) < 0.7 * worker


@pytest.mark.parametrize("seq_len", [512, 640, 4096])
def test_a_small_model_trains_in_8_gb_and_short_sequences_are_computed_once(seq_len: int) -> None:
    spec = make_large_spec("135M", seq_len=seq_len)
    assert (
        memory.stage_bytes(spec)
        + list_memory_plans(spec, on_gpu=False, is_verifier=True)[0].host_bytes
        - memory.base_bytes(spec)
        < 8e9
    )
    assert memory.needs_activation_checkpointing(spec, 0) == (seq_len > 512)


def test_the_job_file_tells_the_size_of_a_stage_without_torch() -> None:
    model = make_large_spec("135M", method="full", stages=2).model
    assert model.trained_in_stage(2) == pytest.approx(flat_size(model, 1, 2), rel=1e-3)


@pytest.mark.parametrize(
    ("method", "is_tied", "expected"),
    [("full", False, (3, 5, 5, 5, 5, 4, 4, 1)), ("full", True, (4,) * 8), ("lora", False, (4,) * 8)],
)
def test_the_cut_counts_the_tables_that_are_trained(method: Method, is_tied: bool, expected: tuple[int, ...]) -> None:
    config = LARGE_CONFIGS["8B"] | {"tie_word_embeddings": is_tied}
    model = with_architecture(ModelSection(name="8B", method=method, seq_len=16), config)
    assert model.layers_per_stage(8) == expected
    assert model.trained_in_stage(8) == pytest.approx(max(flat_size(model, stage, 8) for stage in range(8)), rel=1e-3)


def test_the_activations_of_a_long_sequence_are_not_underestimated() -> None:
    config = json.loads(json.dumps(CONFIGS["mistral"] | {"max_position_embeddings": 2048}))
    spec = make_job_spec(
        with_architecture(ModelSection(name="long", method="full", seq_len=2048), config), stages=4, batch_size=1
    )
    kept = {}

    def keep(tensor: torch.Tensor) -> torch.Tensor:
        kept[tensor.untyped_storage().data_ptr()] = tensor
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        StageModel(spec.model, 0, 4)(torch.ones(1, 2048).long())
    assert sum(tensor.untyped_storage().nbytes() for tensor in kept.values()) < 1.2 * memory._pass_bytes(spec, 0, "cpu")


@pytest.mark.parametrize(("family", "num_streams"), [("qwen3.5", 1), ("qwen4", 4)])
def test_the_activations_of_a_recurrent_layer_are_not_underestimated(family: str, num_streams: int) -> None:
    sizes = {"hidden_size": 1024, "intermediate_size": 3584, "num_hidden_layers": 2, "hc_count": num_streams}
    sizes |= {"linear_num_value_heads": 16, "linear_key_head_dim": 128, "linear_value_head_dim": 128}
    model = with_architecture(ModelSection(name=family, seq_len=128), ALL_CONFIGS[family] | sizes)
    layer, kept = get_layers(get_meta_model(model))[0], set()

    def keep(tensor: torch.Tensor) -> torch.Tensor:
        kept.add(tensor.untyped_storage())
        return tensor

    inputs = torch.empty(1, 128, num_streams * 1024, device="meta", requires_grad=True)
    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
        layer(inputs, position_embeddings=None)
    kept -= {weight.untyped_storage() for weight in layer.parameters()}
    estimate = memory._layer_bytes(make_job_spec(model, microbatch_size=1), "fp32")
    assert estimate / 2 < sum(storage.nbytes() for storage in kept) < estimate


def test_the_size_of_the_layers_does_not_depend_on_what_is_cached() -> None:
    spec = make_large_spec("135M")
    expected = memory.streamed_bytes_per_step(spec)
    _build_meta_model.cache_clear()
    memory._frozen_bytes.cache_clear()
    assert memory.streamed_bytes_per_step(spec) == expected > 0
