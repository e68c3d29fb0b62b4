"""Checks that a model can be trained, before any weights are downloaded.

`require_trainable` runs a forward and a backward pass on a tiny copy of the model with random weights.
`engine.checks` adds the checks that depend on the rest of the spec.
"""

from __future__ import annotations

import copy
from functools import lru_cache

import torch
from torch import nn

from sentinel_market.train.config.spec import ModelSection
from sentinel_market.train.models.adapters import get_experts
from sentinel_market.train.models.architecture import (
    get_layers,
    get_meta_model,
    has_independent_layers,
    require_valid_architecture,
    shrink_model,
)
from sentinel_market.train.models.initialization import make_initial_weights
from sentinel_market.train.models.layout import embedding_and_head_names, get_parameter_specs, stage_layers
from sentinel_market.train.models.quantized_files import get_quantized_parameters
from sentinel_market.utils.errors import ConfigError


def max_stages(model: ModelSection) -> int:
    """Return the largest n such that the model can be split into any number of pipeline stages up to n."""
    stages = 1
    while stages < model.num_layers and not _find_partition_problem(model, stages + 1):
        stages += 1
    return stages


def require_trainable(model: ModelSection, stages: int) -> None:
    """Raise ConfigError unless the model can be built, computed and cut into this many pipeline stages."""
    require_valid_architecture(model)
    if problem := _try_training(shrink_model(model)):
        raise ConfigError(f"{model.name} cannot compute with its config.json ({problem}); choose another model")
    if model.quantization != "none" and model.method == "full":
        raise ConfigError(
            f"weights in {model.quantization} are frozen, so only adapters can be trained on them; "
            "use --method lora with a pretrained model, or train without quantization"
        )
    get_quantized_parameters(model)
    if model.method == "full":
        if model.target_modules or model.trainable_tokens:
            raise ConfigError("target modules and trainable tokens are settings of LoRA; use --method lora")
        # Full training would move the routers, and the constant scales of Gemma 4.
        layers = get_layers(get_meta_model(model))
        if get_experts(layers) or hasattr(layers[0], "layer_scalar"):
            raise ConfigError(f"{model.name} trains only adapters on its published weights; use --method lora")
    if problem := _find_partition_problem(model, stages):
        raise ConfigError(problem)


def _find_partition_problem(model: ModelSection, stages: int) -> str:
    """Return an error message if the model cannot be split into this many stages, and otherwise ""."""
    if stages == 1:
        return ""
    if stages > model.num_layers:
        return f"{model.name} has only {model.num_layers} layers for {stages} stages; use fewer stages"
    if not has_independent_layers(model):
        return f"the layers of {model.name} pass on more than one activation, so they cannot be cut; use --stages 1"
    embedding, head = embedding_and_head_names(model)
    if embedding == head and not model.is_pretrained:
        return (
            "a tied embedding is frozen when it lies in two stages, so it cannot start from random weights; "
            "use one stage, or set tie_word_embeddings to false in config.json"
        )
    if embedding == head and model.trainable_tokens:
        return (
            f"the embedding of {model.name} is tied to its head, so two stages would train the same tokens; "
            "use --stages 1, or --trainable-tokens none"
        )
    layers = get_layers(get_meta_model(model))
    for stage in range(stages):
        own_layers = (layers[index] for index in stage_layers(model, stage, stages))
        if not any(weight.requires_grad for layer in own_layers for weight in layer.parameters()):
            return f"stage {stage} of {stages} has none of the target modules; name more of them, or use fewer stages"
    return ""


@lru_cache(maxsize=16)
def _try_training(model: ModelSection) -> str:
    """Run a trial forward and backward pass, where many bad settings first show. Return the error, or ""."""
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
