"""Runs a whole GRPO step of true size. Call it on the simulated CUDA device without values."""

from __future__ import annotations

import torch

from lab.harness.shapes import PROMPT_TOKENS
from sentinel_market.train.config.spec import TrainSpec
from sentinel_market.train.data.texts import Texts
from sentinel_market.train.engine.batches import Batch
from sentinel_market.train.engine.completions import Prompts
from sentinel_market.train.engine.episodes import ScriptedResponder
from sentinel_market.train.engine.inputs import training_config
from sentinel_market.train.engine.placement import make_stage
from sentinel_market.train.engine.step import compute_update
from sentinel_market.train.estimates.memory import RESIDENT, stage_device_bytes
from tests.support.simulated_cuda.state import CONTEXT_BYTES


def measure_step(spec: TrainSpec, num_groups: int) -> list[str]:
    """Train on `num_groups` groups. Return the model, the wave size, the quoted and the peak GB, and the tokens."""
    stage, config = make_stage(spec, 0, "cuda", group=RESIDENT), training_config(spec)
    assert config.sampling is not None
    row = [spec.model.name, str(config.sampling.wave_size), f"{stage_device_bytes(spec) / 1e9:.1f}"]
    tokens = torch.arange(config.rows_per_step * PROMPT_TOKENS, dtype=torch.int32).view(-1, PROMPT_TOKENS)
    unread = Texts.from_list([b"{}"])
    batch = Batch((), 0, Prompts(tokens, unread, unread, index=0))
    # The first completions get different scores. The other groups have no advantage, and so no training pass.
    scores = torch.arange(config.batch_size).clamp(max=num_groups * config.sampling.group_size).float().unsqueeze(1)
    responder = ScriptedResponder([[[]]] * config.batch_size, scores)
    try:
        update = compute_update(
            stage, torch.zeros(stage.size), batch, config=config, make_responder=lambda *_: responder
        )
    except torch.OutOfMemoryError:
        return [*row, "out of memory", "0"]
    assert update.completions is not None
    peak = torch.cuda.max_memory_allocated() + CONTEXT_BYTES
    return [*row, f"{peak / 1e9:.1f}", f"{int(update.completions.lengths().sum()):,}"]
