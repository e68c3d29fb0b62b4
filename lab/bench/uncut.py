"""How far the stages of a model lie from the uncut model of ``transformers`` and ``peft``.

python -m lab.bench.uncut HuggingFaceTB/SmolLM2-135M openai-community/gpt2
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import product
from typing import Any

import torch
from peft import get_peft_model
from torch import Tensor
from transformers import AutoModelForCausalLM

from sentinel_market.domain.job_settings import ModelSection
from sentinel_market.models.architecture import lora_config
from sentinel_market.models.base import look_up, with_weights
from sentinel_market.models.evaluate import build_stages, token_losses
from sentinel_market.models.init import init_flat
from sentinel_market.models.layout import layout


def random_flats(model: ModelSection, stages: int) -> list[Tensor]:
    """First weights [N] of each stage. Adapters are moved off zero, where half of their gradients would vanish."""
    flats = [init_flat(model, stage, stages, 0) for stage in range(stages)]
    if model.method == "lora":
        for flat in flats:
            flat.add_(0.02 * torch.randn(len(flat), generator=torch.Generator().manual_seed(0)))
    return flats


def uncut_model(model: ModelSection, flats: Sequence[Tensor]) -> tuple[Any, dict[str, Tensor]]:
    """The model as the libraries load it, with the adapters of ``flats``; and by name what the stages train of it."""
    whole: Any = AutoModelForCausalLM.from_pretrained(model.name, revision=model.revision or None, dtype=torch.float32)
    if model.method == "lora":
        get_peft_model(whole, lora_config(model))  # in place
    trained = {}
    for stage, flat in enumerate(flats):
        for spec in layout(model, stage, len(flats)):
            trained[spec.name] = whole.get_parameter(spec.name)
            if model.method == "lora":
                trained[spec.name].data.copy_(spec.of(flat))
    return whole.eval(), trained


def differences(model: ModelSection, count: int) -> tuple[float, float]:
    """The relative error of the logits, and the largest of any parameter's gradient, in so many stages."""
    flats = random_flats(model, count)
    tokens, targets = torch.randint(model.vocab_size, (2, 2, model.seq_len), generator=torch.Generator().manual_seed(0))
    whole, trained = uncut_model(model, flats)
    expected = whole(input_ids=tokens, labels=targets, shift_labels=targets, use_cache=False)
    expected.loss.backward()
    stages, logits = build_stages(model, flats), tokens
    for stage in stages:
        logits = stage(logits).detach()
    torch.autograd.backward(token_losses(stages, tokens, targets).mean())
    errors = [_error(spec.of(stage.flat_grad), trained[spec.name].grad) for stage in stages for spec in stage.specs]
    return _error(logits, expected.logits.detach()), float(torch.tensor(errors).max())


def _error(found: Tensor, expected: Any) -> float:
    return float(((found - expected).norm() / expected.norm()).nan_to_num(torch.inf))


if __name__ == "__main__":
    for name, method in product(sys.argv[1:], ("lora", "full")):
        described = with_weights(look_up(ModelSection(name=name, method=method, seq_len=16))[0])
        for cut in (1, 2, 4):
            print(name, method, f"{cut} stages: logits %.1e, gradients %.1e" % differences(described, cut), flush=True)
