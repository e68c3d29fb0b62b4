"""Steps on the simulated GPU: where tensors lie, and how much memory a large model takes."""

from typing import Any

import pytest
import torch

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.stages.streaming import StreamedStage
from sentinel_market.engine.steps.step import compute_gradient
from sentinel_market.engine.values import gradient
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.estimates import memory
from testbed.shapes import llama_spec
from testbed.simulated_cuda import Gpu, on_gpu, trace_kernels
from testbed.simulated_cuda.state import CONTEXT_BYTES
from tests.support.variants import soak
from tests.unit.engine.support import Replica

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("method", "num_stages", "is_streamed", "settings"),
    [
        ("lora", 3, False, {"batch_size": 2}),
        ("full", 1, False, {"batch_size": 2}),
        soak("lora", 3, False, {"precision": "bf16"}),
        ("lora", 2, True, {}),
    ],
)
@on_gpu()
def test_a_gpu_computes_the_gradient_of_the_cpu(
    lora: ModelSection, full: ModelSection, method: str, num_stages: int, is_streamed: bool, settings: dict[str, Any]
) -> None:
    section = lora if method == "lora" else full
    job = Replica(section, num_stages, steps=0, **settings)
    for stage, step in enumerate(job.run_step()):
        options: dict[str, Any] = {"device": "cuda", "precision": job.config.precision}
        if is_streamed:
            model: StageModel = StreamedStage(section, stage, num_stages, group_size=2, **options)
        else:
            model = StageModel(section, stage, num_stages, checkpoint_activations=True, **options)
        with trace_kernels() as launches:
            outputs, found = compute_gradient(model, step.weights, step.batch, config=job.config)
        assert any(launch.name == "mm" for launch in launches)
        assert all(tensor.is_cpu for tensor in (found, *gradient.present_tensors(outputs[0]).values()))
        tolerance = 0.05 if job.config.precision == "bf16" else 1e-5
        assert (found - step.gradient).norm() < tolerance * step.gradient.norm()


@pytest.mark.parametrize(("num_layers", "group"), [(3, 1), soak(None, memory.RESIDENT)])
@on_gpu(Gpu(has_values=False))
def test_the_estimate_of_a_gpu_is_above_its_peak(num_layers: int | None, group: int) -> None:
    spec = llama_spec("8B", quantization="none", seq_len=2048, num_layers=num_layers)
    if group == memory.RESIDENT:
        checkpoints = memory.needs_activation_checkpointing(spec, 0)
        stage = StageModel(spec.model, device="cuda", precision="bf16", checkpoint_activations=checkpoints)
    else:
        stage = StreamedStage(spec.model, device="cuda", precision="bf16", group_size=group)
    tokens = torch.zeros(1, 2048, dtype=torch.int64)
    stage.run_microbatches([Microbatch(tokens, tokens)], training_config(spec), tokens.numel())
    stage.accumulated_gradient()
    peak, estimate = torch.cuda.max_memory_allocated() + CONTEXT_BYTES, memory.stage_device_bytes(spec, group)
    assert 0.6 * estimate < peak <= estimate
