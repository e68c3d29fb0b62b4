"""The estimates of GPU memory are above the peak on the simulated device, for layers of true width."""

import gc
from dataclasses import replace
from typing import Any, Final

import pytest
import torch

from sentinel_market.engine.config.spec import ComputeClass, ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.layers.layer_runner import LayerRunner
from sentinel_market.engine.models.architecture import with_architecture
from sentinel_market.engine.models.layout import flat_size
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.estimates import memory
from sentinel_market.estimates.placement import make_stage
from sentinel_market.protocol.job import JobSpec
from sentinel_market.train.data.byte_tokenizer import byte_tokenizer
from sentinel_market.train.evaluation.generation import TextGenerator, plan_generation
from sentinel_market.train.output.record import RunSources
from testbed.job_requests import CONFIGS
from testbed.models import ALL_CONFIGS, make_job_spec
from testbed.simulated_cuda import Gpu, on_gpu, trace_kernels
from testbed.simulated_cuda.state import CONTEXT_BYTES
from tests.support.variants import soak

pytestmark = pytest.mark.slow

LARGE_CARD: Final = Gpu(memory_gib=200, has_values=False)
_LLAMA: Final = CONFIGS["Llama-3.1-8B"] | {"num_hidden_layers": 2, "max_position_embeddings": 16_384}
_SIZES: Final = {name: value for name, value in _LLAMA.items() if name != "model_type"} | {"head_dim": 128}
_RECURRENT: Final = {"linear_key_head_dim": 128, "linear_value_head_dim": 128, "linear_num_value_heads": 32}
MODELS: Final[dict[str, dict[str, Any]]] = {
    "llama": _LLAMA,
    "whole llama": CONFIGS["Llama-3.1-8B"],
    "qwen3": _LLAMA | {"model_type": "qwen3", "head_dim": 128},
    "gemma-2": ALL_CONFIGS["gemma-2"] | _SIZES | {"sliding_window": 1024},
    "gemma-3": ALL_CONFIGS["gemma-3"] | _SIZES | {"sliding_window": 1024, "vocab_size": 262_144},
    "experts": CONFIGS["Qwen3-30B-A3B"] | {"num_hidden_layers": 2, "num_experts": 16},
    "recurrent": ALL_CONFIGS["qwen3.5"] | _SIZES | _RECURRENT | {"linear_num_key_heads": 16},
}
_PORTABLE: Final = ComputeClass(id="0" * 64, name="portable", kind="portable")


def make_spec(name: str, kind: str, *, seq_len: int = 2048, **settings: Any) -> JobSpec:
    """Return a job whose `kind` is a precision or `portable`. `settings` are those of the model or the training."""
    of_model = {key: settings.pop(key) for key in ("quantization", "method") if key in settings}
    model = ModelSection(name=name, seq_len=seq_len, digest="0" * 64, base_bits=16, **of_model)
    settings = {"microbatch_size": 1, "precision": "fp32" if kind == "portable" else kind} | settings
    spec = make_job_spec(with_architecture(model, MODELS[name]), **settings)
    return replace(spec, compute_class=_PORTABLE) if kind == "portable" else spec


def run_step(spec: JobSpec, group: int = memory.RESIDENT) -> None:
    """Run the passes of one group of full microbatches."""
    stage, config = make_stage(spec, 0, "cuda", group=group), training_config(spec)
    tokens = torch.ones(config.microbatch_size, spec.model.seq_len, dtype=torch.int64)
    microbatch = Microbatch(tokens, tokens)
    stage.run_microbatches([microbatch] * max(1, group), config, tokens.numel())
    stage.accumulated_gradient()


def assert_tight_bound(estimate: int) -> None:
    peak = torch.cuda.max_memory_allocated() + CONTEXT_BYTES
    print(f"peak {peak / 1e9:.2f} GB, estimate {estimate / 1e9:.2f} GB")  # noqa: T201
    assert estimate / 3 < peak <= estimate


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "kind", "seq_len"),
    [
        ("llama", "bf16", 64),
        ("llama", "portable", 64),
        ("experts", "bf16", 8192),
        ("experts", "portable", 64),
    ],
)
@on_gpu(LARGE_CARD)
def test_local_steps_with_muon(name: str, kind: str, seq_len: int) -> None:
    spec = make_spec(name, kind, seq_len=seq_len, method="full", replicas=2, local_steps=2, optimizer="muon")
    spec = replace(spec, model=replace(spec.model, digest=""))
    stage, config = make_stage(spec, 0, "cuda", group=memory.RESIDENT), training_config(spec)
    tokens = torch.ones(1, spec.model.seq_len, dtype=torch.int64)
    for _ in range(config.local_steps):
        stage.run_microbatches([Microbatch(tokens, tokens)], config, tokens.numel())
        stage.step_locally(config.learning_rate, config)
    assert_tight_bound(memory.stage_device_bytes(spec))


@pytest.mark.parametrize(
    ("name", "kind", "settings", "group"),
    [
        ("qwen3", "bf16", {"seq_len": 9000, "quantization": "nf4"}, 0),
        ("llama", "portable", {"seq_len": 512, "microbatch_size": 4}, 0),
        soak("llama", "bf16", {}, 4),
        soak("llama", "bf16", {"method": "full"}, 0),
        soak("qwen3", "fp32", {"seq_len": 9000}, 0),
        soak("gemma-2", "bf16", {"seq_len": 4096}, 0),
        soak("gemma-3", "bf16", {"seq_len": 9000}, 0),
        soak("experts", "bf16", {"seq_len": 8192, "quantization": "nf4"}, 0),
        soak("recurrent", "bf16", {}, 0),
        soak("recurrent", "fp32", {"seq_len": 8192}, 0),
        soak("qwen3", "portable", {"seq_len": 8192, "quantization": "nf4"}, 0),
        soak("llama", "portable", {}, 2),
        soak("llama", "portable", {"method": "full"}, 0),
        soak("gemma-2", "portable", {}, 0),
        soak("recurrent", "portable", {}, 0),
    ],
    ids=lambda value: "-".join(value) if isinstance(value, dict) else None,
)
@on_gpu(LARGE_CARD)
def test_a_step_stays_within_its_estimate(name: str, kind: str, settings: dict[str, Any], group: int) -> None:
    spec = make_spec(name, kind, **settings)
    run_step(spec, group)
    assert_tight_bound(memory.stage_device_bytes(spec, group))


@pytest.mark.soak
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", ["bf16", "portable"])
@on_gpu(Gpu(memory_gib=24, has_values=False))
def test_8b_at_2048_tokens_fits_24_gb_without_streaming(kind: str) -> None:
    spec = make_spec("whole llama", kind)
    assert memory.stage_device_bytes(spec) < 24e9
    run_step(spec)
    assert_tight_bound(memory.stage_device_bytes(spec))


@pytest.mark.parametrize(
    ("name", "precision", "lengths"),
    [("qwen3", "fp32", [8000]), soak("qwen3", "bf16", [1900, 2000] * 2), soak("gemma-2", "bf16", [4000, 3900])],
)
@on_gpu(LARGE_CARD)
def test_generation_stays_within_its_estimate(name: str, precision: Any, lengths: list[int]) -> None:
    model = make_spec(name, precision).model
    options: dict[str, Any] = {"device": "cuda", "precision": precision}
    weights, source = torch.zeros(flat_size(model, 0, 1)), RunSources(model=name)
    TextGenerator(model, byte_tokenizer(), weights, source=source, **options).generate([[1] * n for n in lengths], 2)
    assert_tight_bound(plan_generation(model, lengths, 2, **options).device_bytes)


@on_gpu(LARGE_CARD)
def test_a_streamed_layer_decodes_each_matrix_whole_and_offloads_without_waiting() -> None:
    with trace_kernels() as launches:
        run_step(make_spec("llama", "bf16", quantization="nf4", seq_len=128), group=1)
    decoded = {launch.outputs[0].shape for launch in launches if launch.name == "index_select"}
    assert (4096 * 14_336 // 2,) in decoded  # A byte of codes gives one pair of weights.
    # A layer's input passes through a pinned buffer, as bytes. No copy of it makes Python wait.
    copies = [(launch.name, launch.inputs[0].shape) for launch in launches if launch.name.startswith("to_")]
    assert copies.count(("to_host_async", (4 * 128 * 4096,))) == 2
    assert not [name for name, shape in copies if shape == (1, 128, 4096)]


@pytest.mark.parametrize(("spare_gb", "expected"), [(0, 0), (5, 4), (100, 32)])
def test_the_spare_memory_decides_how_many_layers_are_kept(spare_gb: int, expected: int) -> None:
    spec = make_spec("whole llama", "bf16", seq_len=2400)  # A layer is counted as 0.93 GB.
    resident = memory.list_stage_plans(spec, on_gpu=True)[0]
    assert memory.keep_layers(spec, resident, resident.device_bytes + spare_gb * 10**9).kept_layers == expected


def test_a_streamed_stage_keeps_no_layer() -> None:
    spec = make_spec("whole llama", "bf16")
    streamed = memory.list_stage_plans(spec, on_gpu=True)[1]
    assert memory.keep_layers(spec, streamed, 10**12) == streamed


@pytest.mark.parametrize(("name", "method"), [("qwen3", "lora"), soak("gemma-3", "full")])
@on_gpu(LARGE_CARD)
def test_kept_layers_stay_within_their_plan(name: str, method: str) -> None:
    spec = make_spec(name, "bf16", method=method, microbatch_size=4)
    config = MODELS[name] | {"num_hidden_layers": 8, "vocab_size": 4096}
    spec = replace(spec, model=with_architecture(spec.model, config))
    resident = memory.list_stage_plans(spec, on_gpu=True)[0]
    plan = memory.keep_layers(spec, resident, 10**12)
    tokens = torch.ones(4, spec.model.seq_len, dtype=torch.int64)

    def measure_peak(kept_layers: int) -> int:
        gc.collect()
        torch.cuda.reset_peak_memory_stats()
        stage = make_stage(spec, 0, "cuda", group=plan.group, layer_runner=LayerRunner(kept_layers=kept_layers))
        stage.run_microbatches([Microbatch(tokens, tokens)] * 2, training_config(spec), tokens.numel())
        return torch.cuda.max_memory_allocated()

    assert measure_peak(0) < measure_peak(plan.kept_layers)
    assert_tight_bound(plan.device_bytes)  # This reads the peak of the last run, which keeps the planned layers.
