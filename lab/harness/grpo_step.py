"""Runs a whole GRPO step of true size. Call it on the simulated CUDA device without values."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor

from lab.harness.shapes import PROMPT_TOKENS
from sentinel_market.train.config.spec import SamplingSection, TrainSpec
from sentinel_market.train.data.texts import Texts
from sentinel_market.train.engine.batches import Batch
from sentinel_market.train.engine.completions import Prompts
from sentinel_market.train.engine.inputs import training_config
from sentinel_market.train.engine.placement import make_stage
from sentinel_market.train.engine.step import compute_update
from sentinel_market.train.estimates.memory import RESIDENT, stage_device_bytes
from tests.support.simulated_cuda.state import CONTEXT_BYTES


def _grade(_prompts: Prompts, tokens: Tensor, _sampling: SamplingSection, *, num_trained: int) -> Tensor:
    """Give the first completions different scores. The other groups have no advantage, and so no training pass."""
    return torch.arange(len(tokens)).clamp(max=num_trained).float().unsqueeze(1)


def measure_step(spec: TrainSpec, num_groups: int) -> list[str]:
    """Train on `num_groups` groups. Return the model, the wave size, the quoted and the peak GB, and the tokens."""
    stage, config = make_stage(spec, 0, "cuda", group=RESIDENT), training_config(spec)
    assert config.sampling is not None
    row = [spec.model.name, str(config.sampling.wave_size), f"{stage_device_bytes(spec) / 1e9:.1f}"]
    tokens = torch.arange(config.rows_per_step * PROMPT_TOKENS, dtype=torch.int32).view(-1, PROMPT_TOKENS)
    unread = Texts.from_list([b"{}"])
    batch = Batch((), 0, Prompts(tokens, unread, unread, index=0))
    grade = partial(_grade, num_trained=num_groups * config.sampling.group_size)
    try:
        update = compute_update(stage, torch.zeros(stage.size), batch, config=config, grade=grade)
    except torch.OutOfMemoryError:
        return [*row, "out of memory", "0"]
    assert update.completions is not None
    peak = torch.cuda.max_memory_allocated() + CONTEXT_BYTES
    return [*row, f"{peak / 1e9:.1f}", f"{int(update.completions.lengths().sum()):,}"]
