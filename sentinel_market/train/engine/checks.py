"""Checks that a spec can be trained, before any weights are downloaded.

They run trial passes on a tiny copy of the model, because many unsupported settings show only then.
"""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache
from typing import Final

import torch

from sentinel_market.train.compute.portable import UnsupportedOperationError
from sentinel_market.train.compute.products import MAX_TERMS
from sentinel_market.train.config.graders import Grader
from sentinel_market.train.config.objectives import OBJECTIVES
from sentinel_market.train.config.spec import ModelSection, SamplingSection, TrainSpec
from sentinel_market.train.engine.batches import Microbatch
from sentinel_market.train.engine.config import TrainingConfig
from sentinel_market.train.engine.model import StageModel
from sentinel_market.train.models.architecture import get_meta_model, shrink_model
from sentinel_market.train.models.checks import require_trainable
from sentinel_market.train.models.families import get_family
from sentinel_market.utils.errors import ConfigError

_CONFIG: Final = TrainingConfig(steps=1, learning_rate=1.0, microbatch_size=1)


def require_trainable_job(spec: TrainSpec) -> None:
    """Raise ConfigError unless the spec's model can be trained with its stages, compute class and objective."""
    model, objective = spec.model, spec.training.objective
    require_trainable(model, spec.parallelism.stages)
    is_portable = spec.compute_class.kind == "portable"
    if is_portable:
        require_portable(model)
    if spec.training.sampling is not None and (failure := _try_sampling(shrink_model(model), portable=is_portable)):
        raise ConfigError(f"{model.name} cannot sample with its config.json ({failure}); choose another model")
    if OBJECTIVES[objective].uses_pairs and get_family(model).is_recurrent:
        raise ConfigError(
            f"the objective {objective} puts a pair into one row, and the recurrent layers of {model.name} would mix "
            "the two; train on the chosen answers with --objective sft, or choose another model"
        )


def require_portable(model: ModelSection) -> None:
    """Raise ConfigError unless the portable class can compute a trainable model."""
    if feature := find_unportable_feature(model):
        raise ConfigError(f"the portable class cannot compute {feature} in {model.name}; use --compute-class native")


def find_unportable_feature(model: ModelSection) -> str:
    """Return a feature of the model that the portable class lacks, such as a rare activation function, or ""."""
    for module in get_meta_model(model).modules():
        if max(getattr(module, name, 0) for name in ("head_dim", "head_size")) > MAX_TERMS:
            return f"attention heads that are wider than {MAX_TERMS}"
    return _try_portable_step(shrink_model(model), trains_vectors=model.method == "full")


@lru_cache(maxsize=16)
def _try_portable_step(model: ModelSection, *, trains_vectors: bool) -> str:
    stage = StageModel(model, portable=True)
    stage.load_weights(stage.initial_weights(0))
    # The tiny copy trains all weights, and some that LoRA freezes have no portable gradient: Gemma 4's expert scales.
    for parameter in stage.trained_parameters:
        parameter.requires_grad_(trains_vectors or parameter.ndim > 1)
    tokens = torch.arange(2).unsqueeze(0)
    try:
        stage.run_microbatch(Microbatch(tokens, tokens), _CONFIG, tokens.numel())
    except UnsupportedOperationError as error:
        return error.operation
    except Exception as error:  # noqa: BLE001 (torch and transformers raise errors of many classes)
        return f"these settings ({error!r:.150})"
    return ""


@lru_cache(maxsize=16)
def _try_sampling(model: ModelSection, *, portable: bool) -> str:
    """Run a trial generation, with a KV cache and a chunked prefill of padded prompts. Return the error, or ""."""
    stage = StageModel(replace(model, seq_len=1), portable=portable)
    stage.load_weights(stage.initial_weights(0))
    never = (model.vocab_size,)
    sampling = SamplingSection(group_size=2, max_tokens=3, stop_tokens=never, graders=(Grader(kind="length"),))
    try:
        stage.sample([[1], [0, 1, 1, 0]], replace(_CONFIG, sampling=sampling), None)
    except Exception as error:  # noqa: BLE001 (torch and transformers raise errors of many classes)
        return f"{error!r:.150}"
    return ""
