"""Checks that a spec can be trained, before any weights are downloaded.

They run trial passes on a tiny copy of the model, because many unsupported settings show only then.
"""

from functools import lru_cache
from typing import Final

import torch

from sentinel_market.engine.compute.portable import UnsupportedOperationError
from sentinel_market.engine.compute.products import MAX_TERMS
from sentinel_market.engine.config.spec import ModelSection, TrainSpec
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.layers.balancing import get_balancing_coefficient
from sentinel_market.engine.models.architecture import (
    get_layers,
    get_meta_model,
    has_independent_layers,
    require_valid_architecture,
    shrink_model,
)
from sentinel_market.engine.models.layout import embedding_and_head_names, stage_layers
from sentinel_market.engine.models.quantized_files import get_quantized_parameters
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.utils.errors import ConfigError

_CONFIG: Final = TrainingConfig(steps=1, learning_rate=1.0, microbatch_size=1)


def require_trainable_spec(spec: TrainSpec) -> None:
    """Raise ConfigError unless the spec's model can be trained with its stages and compute class."""
    require_trainable(spec.model, spec.parallelism.stages)
    if spec.compute_class.is_portable:
        require_portable(spec.model)


def require_trainable(model: ModelSection, stages: int) -> None:
    """Raise ConfigError unless the model can be built, computed and cut into this many pipeline stages."""
    require_valid_architecture(model)
    coefficient = get_balancing_coefficient(model)
    if not 0 <= coefficient <= 1:
        raise ConfigError(f"{model.name} has router_aux_loss_coef = {coefficient!r:.40}; it must be from 0 to 1")
    problem = _try_step(shrink_model(model), portable=False, trains_vectors=True)
    if problem:
        raise ConfigError(f"{model.name} cannot compute {problem} in its config.json; choose another model")
    if model.quantization != "none" and model.method == "full":
        raise ConfigError(
            f"weights in {model.quantization} are frozen, so only adapters can be trained on them; "
            "use --method lora with a pretrained model, or train without quantization"
        )
    get_quantized_parameters(model)  # This raises if the model's matrices cannot be quantized.
    if model.method == "full":
        if model.target_modules or model.trainable_tokens:
            raise ConfigError("target modules and trainable tokens are settings of LoRA; use --method lora")
        require_full_training(model, pretrained=model.is_pretrained)
    problem = _find_partition_problem(model, stages)
    if problem:
        raise ConfigError(problem)


def require_full_training(model: ModelSection, *, pretrained: bool) -> None:
    """Raise ConfigError if the model has the constant scales of Gemma 4, which must stay frozen."""
    layers = get_layers(get_meta_model(model))
    if not hasattr(layers[0], "layer_scalar"):
        return
    if pretrained:
        raise ConfigError(f"{model.name} trains only adapters on its published weights; use --method lora")
    raise ConfigError(
        f"{model.name} has no weights, and Gemma 4 cannot be pretrained here; "
        "choose an architecture such as llama or qwen3_moe, or fine-tune a published model"
    )


def require_portable(model: ModelSection) -> None:
    """Raise ConfigError unless the portable class can compute a trainable model."""
    feature = find_unportable_feature(model)
    if feature:
        raise ConfigError(f"the portable class cannot compute {feature} in {model.name}; use --compute-class native")


def find_unportable_feature(model: ModelSection) -> str:
    """Return a feature of the model that the portable class lacks, such as a rare activation function, or ""."""
    for module in get_meta_model(model).modules():
        if max(getattr(module, name, 0) for name in ("head_dim", "head_size")) > MAX_TERMS:
            return f"attention heads that are wider than {MAX_TERMS}"
    return _try_step(shrink_model(model), portable=True, trains_vectors=model.method == "full")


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
        parameters: list[torch.nn.Parameter] = []
        for index in stage_layers(model, stage, stages):
            parameters += layers[index].parameters()
        if not any(parameter.requires_grad for parameter in parameters):
            return f"stage {stage} of {stages} has none of the target modules; name more of them, or use fewer stages"
    return ""


@lru_cache(maxsize=32)
def _try_step(model: ModelSection, *, portable: bool, trains_vectors: bool) -> str:
    """Run a trial forward and backward pass to detect unsupported settings. Return the error, or ""."""
    tokens = torch.arange(2).unsqueeze(0)
    try:
        stage = StageModel(model, portable=portable)
        stage.load_weights(stage.initial_weights(0))
        # The tiny copy trains all weights. For LoRA its vectors are frozen again, because some of them have no
        # portable gradient, such as Gemma 4's expert scales.
        for parameter in stage.trained_parameters:
            parameter.requires_grad_(trains_vectors or parameter.ndim > 1)
        stage.compute_outputs([Microbatch(tokens, tokens)], _CONFIG, tokens.numel())
        stage.compute_gradient(_CONFIG)
    except UnsupportedOperationError as error:
        return error.operation
    except Exception as error:  # noqa: BLE001 (torch and transformers raise errors of many classes)
        return f"the settings ({error!r:.150})"
    return ""
