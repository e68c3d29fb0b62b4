"""A job's process keeps the activations that fit its GPU, and recomputes them after it has run out of memory."""

from dataclasses import replace
from itertools import count
from typing import Any
from unittest import mock

import pytest
import torch
from torch import Tensor

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.engine.config.training import TrainingConfig, training_config
from sentinel_market.engine.layers.layer_runner import LayerRunner
from sentinel_market.engine.models.architecture import get_layers, with_architecture
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.node.process import rank
from testbed.models import load_test_model, write_model
from testbed.simulated_cuda import Gpu, on_gpu, use_gpu
from tests.unit.engine.compute.support import same_bits
from tests.unit.estimates.test_gpu_memory import MODELS, make_spec

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def tied(tmp_path_factory: pytest.TempPathFactory) -> ModelSection:
    return load_test_model(write_model(tmp_path_factory.mktemp("tied"), "llama-3.2"), method="full")


def run_passes(model: ModelSection, config: TrainingConfig, *, kept_layers: int, failing_pass: int = 0) -> Tensor:
    """Return the gradient of three microbatches. One pass can run out of memory amid its backward pass."""
    runner, passes = LayerRunner(), count(1)
    stage = StageModel(model, checkpoint_activations=True, layer_runner=runner)

    def fail(_gradient: Tensor) -> None:
        if next(passes) == failing_pass:
            raise torch.OutOfMemoryError

    layer: Any = get_layers(stage.transformer)[1]
    layer.mlp.up_proj.weight.register_hook(fail)
    with mock.patch.multiple(rank, _stages={0: stage}, _runner=runner, _ran_out_of_memory=False):
        rank.load_weights(0, stage.initial_weights(0))
        for tokens in torch.randint(272, (3, 2, 16), generator=torch.Generator().manual_seed(0)):
            rank.run_microbatches(0, [Microbatch(tokens, tokens)], config, 96, kept_layers)
        assert runner.kept_layers == (0 if failing_pass else kept_layers)
    return stage.accumulated_gradient()


@pytest.mark.parametrize(("precision", "local_steps"), [("fp32", 2), ("bf16", 1)])
def test_neither_kept_layers_nor_their_failure_changes_a_bit(
    tied: ModelSection, precision: Any, local_steps: int
) -> None:
    config = TrainingConfig(steps=2, learning_rate=1e-3, precision=precision, local_steps=local_steps)
    expected = run_passes(tied, config, kept_layers=0)
    for failing_pass in (0, 1, 2):
        assert same_bits(run_passes(tied, config, kept_layers=3, failing_pass=failing_pass), expected)


@pytest.mark.parametrize("role", ["worker", "verifier"])
@on_gpu(Gpu(memory_gib=24, has_values=False))
def test_a_card_keeps_what_fits_until_another_program_takes_the_memory(role: rank.Role) -> None:
    spec = make_spec("qwen3", "bf16", microbatch_size=4)
    spec = replace(
        spec, model=with_architecture(spec.model, MODELS["qwen3"] | {"num_hidden_layers": 6, "vocab_size": 512})
    )
    tokens = torch.ones(4, spec.model.seq_len, dtype=torch.int64)

    def measure_pass(kept_layers: int) -> int:
        torch.cuda.reset_peak_memory_stats()
        rank.run_microbatches(0, [Microbatch(tokens, tokens)], training_config(spec), tokens.numel(), kept_layers)
        return torch.cuda.max_memory_allocated()

    with (
        mock.patch.multiple(rank, _device="cuda", _stages={}, _runner=LayerRunner(), _ran_out_of_memory=False),
        mock.patch("sentinel_market.estimates.placement.free_memory", lambda: 10**12),
    ):
        plan = rank.admit_job(spec, None, role, 1)
        assert 0 < plan.kept_layers < 6
        rank.build_stage(spec, 0, plan.group, role)
        recomputing, keeping = measure_pass(0), measure_pass(plan.kept_layers)
        assert 1.5 * recomputing < keeping < plan.device_bytes
        with use_gpu(Gpu(memory_gib=(recomputing + keeping) / 2**31, has_values=False)):
            measure_pass(plan.kept_layers)
        assert measure_pass(plan.kept_layers) < 1.1 * recomputing
