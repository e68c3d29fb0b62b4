"""Checks that a model can be trained, before any weights are downloaded or any money is locked.

`require_trainable` runs a forward and a backward pass on a tiny copy of the model with random weights. The client calls
it before it computes a job's price, and `runtime.rank` calls it for a job that it has received.
"""

from __future__ import annotations

import copy

import torch
from torch import nn

from sentinel_market.config.job import ModelSection
from sentinel_market.models.architecture import get_meta_model, require_valid_architecture, shrink_model
from sentinel_market.models.initialization import make_initial_weights
from sentinel_market.models.layout import embedding_and_head_names, get_parameter_specs
from sentinel_market.utils.errors import ConfigError


def require_trainable(model: ModelSection, stages: int) -> None:
    """Raise ConfigError unless the model can be built, computed and cut into this many pipeline stages."""
    require_valid_architecture(model)
    if problem := _try_training(shrink_model(model)):
        raise ConfigError(f"{model.name} cannot compute with its config.json ({problem}); choose another model")
    if stages > model.num_layers:
        raise ConfigError(f"{model.name} has only {model.num_layers} layers for {stages} stages; use fewer stages")
    embedding, head = embedding_and_head_names(model)
    if embedding == head and stages > 1 and not model.is_pretrained:
        raise ConfigError(
            "a tied embedding is frozen when it lies in two stages, so it cannot start from random weights; "
            "use one stage, or set tie_word_embeddings to false in config.json"
        )


def _try_training(model: ModelSection) -> str:
    """Return what fails in a forward and a backward pass, or "". transformers finds many wrong settings only then."""
    try:
        meta_model = get_meta_model(model)
        weights = make_initial_weights(model, stage=0, num_stages=1, seed=0)
        parameters = {}
        for spec in get_parameter_specs(model, stage=0, num_stages=1):
            parameters[id(meta_model.get_parameter(spec.name))] = nn.Parameter(spec.view(weights))
        network = copy.deepcopy(meta_model, memo=dict(parameters))  # The copy gets these in place of meta tensors.
        tokens = torch.arange(2)[None]
        loss = nn.functional.cross_entropy(network(tokens, use_cache=False).logits[0], tokens[0])
        gradients = torch.autograd.grad(loss, list(parameters.values()), materialize_grads=True)
    except Exception as error:  # noqa: BLE001 (transformers raises errors of many classes)
        return f"{error!r:.150}"
    return "" if all(gradient.isfinite().all() for gradient in gradients) else "it gives NaN or Inf"
