"""Estimates of the peak memory of a run, in bytes. They assume that every sequence has the full length.

The `stage_` functions are for a process that trains one pipeline stage. The `replay_` functions are for one that holds
all stages, and so can replay any step of any replica. They count the base model, the activations of a pass,
and *vectors*: fp32 copies of a stage's trained weights, or tensors of that size. *Device* is the GPU, and *host* the
main memory. `group` is the number of microbatches with which the layers are streamed (see `streaming`), or RESIDENT.
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import lru_cache
from typing import Final, NamedTuple

from sentinel_market.train.compute.products import MAX_TERMS, MAX_TOKENS
from sentinel_market.train.config.objectives import OBJECTIVES
from sentinel_market.train.config.spec import ModelSection, Precision, TrainSpec
from sentinel_market.train.engine.base_weights.layers import max_decoded_elements
from sentinel_market.train.engine.objectives.losses import MAX_LOGITS
from sentinel_market.train.models.architecture import (
    cache_sizes,
    get_layers,
    get_meta_model,
    kept_attention_scores,
    read_size,
)
from sentinel_market.train.models.layout import embedding_and_head_names, flat_size, get_stage_parameters, stage_layers
from sentinel_market.train.models.quantization import quantized_bytes
from sentinel_market.train.models.quantized_files import get_quantized_parameters

PROGRAM_BYTES: Final = 500 << 20
"""The memory that Python takes with torch and transformers loaded."""
GPU_RUNTIME_BYTES: Final = 800 << 20
"""What CUDA and its libraries take on a GPU. This is an assumption, and was not measured."""
RESIDENT: Final = 0
"""The value of `group` for a stage that does not stream."""

# At this many tokens, a GPU computes a layer for longer than a solid-state disk takes to read the next one.
_MAX_GROUP_TOKENS: Final = 8192
# A streamed microbatch keeps this many tensors of the model's width on the device, such as its input and a gradient.
_GROUP_STATE_COPIES: Final = 6
_FLOAT_BYTES: Final = 4
# Under autocast the residual stream and the norms stay fp32, and all else has 16 bits.
_MIXED_BYTES: Final = 3
# A weight of 4 bits is decoded through an index and a value in fp32. The portable class then rounds a copy of it.
_DECODING_BYTES: Final = 12
# A stage that would keep more activations than this computes each layer again in its backward pass.
_MAX_KEPT_BYTES: Final = 1 << 30
# The loss and its backward pass are counted as this many tensors of the size of the logits.
_LOGIT_COPIES: Final = 5
# Attention holds the keys and values of one layer this many times: as they grow, and repeated for each query head.
_LAYER_CACHE_COPIES: Final = 2
# Drawing a token holds this many fp32 tensors over the vocabulary. Two of int64 count twice.
_DISTRIBUTION_COPIES: Final = 7
# A layer is counted as keeping this many tensors of the model's width for its backward pass.
_HIDDEN_STATE_COPIES: Final = 12
# A family without fused attention keeps its scores about this many times. This is reasoned, and was not measured.
_SCORE_COPIES: Final = 3
# Portable attention keeps this many tensors of the size of its queries, and holds this many tiles of scores at a time.
_QUERY_COPIES: Final = 5
_TILE_COPIES: Final = 8
# The portable class keeps a scale for each row and each column of a frozen matrix: at most a byte for so many weights.
_WEIGHTS_PER_SCALE_BYTE: Final = 128
# A recurrent layer also keeps this many tensors of the width of its values, always in fp32.
_RECURRENT_COPIES: Final = 24
# Flat vectors for training a stage: the module, its gradient and masks, two checkpoints, and an update on its way.
_STAGE_VECTORS: Final = 12
# A swarm's worker also writes the file of each new checkpoint, to compare its digest.
_SWARM_STAGE_VECTORS: Final = 17
# Flat vectors for replays: the module and its masks, three checkpoints, the file of one, and a step for a later replay.
_PIPELINE_VECTORS: Final = 17
# A swarm's are the module and its masks, and the weights of this round, of the previous one and of an evaluation.
_SWARM_VECTORS: Final = 4
# Its checkpoints are on the disk. The merge reads, advances and writes one stage at a time.
_MERGE_VECTORS: Final = 10
# A replay needs this many more vectors of its stage.
_REPLAY_VECTORS: Final = 4
# Of all these, a GPU holds the module's weights, the step's gradient and that of one microbatch.
_DEVICE_VECTORS: Final = 3


def needs_activation_checkpointing(spec: TrainSpec, stage: int) -> bool:
    """Return whether this stage is built with `checkpoint_activations=True`, at the cost of a second forward pass."""
    return _num_layers(spec, stage) * _layer_bytes(spec, "fp32") > _MAX_KEPT_BYTES


def kept_pass_bytes(spec: TrainSpec, stage: int) -> int:
    """Return the size of the activations that a stage keeps between its forward and its backward pass."""
    if needs_activation_checkpointing(spec, stage):
        return _waiting_bytes(spec, stage, 1)
    return _num_layers(spec, stage) * _layer_bytes(spec, spec.training.precision)


def group_sizes(spec: TrainSpec) -> list[int]:
    """Return the ways in which one device can hold a stage, the fastest first: RESIDENT, then ever smaller groups."""
    if spec.model.method != "lora" or not spec.model.is_pretrained or spec.compute_class.tensor_parallel > 1:
        return [RESIDENT]
    if spec.training.sampling is not None:
        return [RESIDENT]  # Streaming would read all layers again for each sampled token.
    largest = max(1, min(_num_microbatches(spec), _MAX_GROUP_TOKENS // _microbatch_tokens(spec)))
    return [RESIDENT, *(largest >> halvings for halvings in range(largest.bit_length()))]


def streamed_bytes_per_step(spec: TrainSpec) -> int:
    """Return the bytes of frozen layers that a streaming stage reads in a step, in its largest groups."""
    stages = spec.parallelism.stages
    num_groups = math.ceil(_num_microbatches(spec) / max(1, *group_sizes(spec)))
    # A stage before the last keeps only one group's forward pass. A reference model runs forward once more.
    num_passes = 2 + (stages > 1 and num_groups > 1) + OBJECTIVES[spec.training.objective].uses_reference_model
    layer_bytes = max(sum(_frozen_bytes(spec.model, stage, stages).layers) for stage in range(stages))
    return num_groups * num_passes * layer_bytes


def stage_bytes(spec: TrainSpec, group: int = RESIDENT) -> int:
    """Return the memory of training the largest stage on a CPU, with its part of the base model."""
    stages = spec.parallelism.stages
    return max(
        base_bytes(spec, stage, stages, group=group)
        + _stage_state_bytes(spec, stage, group)
        + _pass_bytes(spec, stage, "cpu", group=group)
        for stage in range(stages)
    )


def stage_device_bytes(spec: TrainSpec, group: int = RESIDENT) -> int:
    """Return the GPU memory of training the largest stage."""
    stages, precision = spec.parallelism.stages, spec.training.precision
    return GPU_RUNTIME_BYTES + max(
        base_bytes(spec, stage, stages, precision=precision, group=group)
        + _DEVICE_VECTORS * _vector_bytes(spec, stage)
        + _pass_bytes(spec, stage, "cuda", group=group)
        for stage in range(stages)
    )


def stage_host_bytes(spec: TrainSpec, group: int = RESIDENT) -> int:
    """Return the main memory of training a stage on a GPU. The base model is not kept there."""
    state = max(_stage_state_bytes(spec, stage, group) for stage in range(spec.parallelism.stages))
    return state + _pinned_bytes(spec, group)


def replay_bytes(spec: TrainSpec, group: int = RESIDENT) -> int:
    """Return the memory of the most expensive replay on a CPU, with the base model."""
    # A replay holds only two of its vectors during a pass. The later ones reuse the memory of the freed activations.
    later_vectors = (_REPLAY_VECTORS - 2) * max(_vector_bytes(spec, stage) for stage in range(spec.parallelism.stages))
    base = base_bytes(spec, group=group)
    return _replay_state_bytes(spec, group) + base + max(0, _largest_pass_bytes(spec, "cpu", group) - later_vectors)


def replay_device_bytes(spec: TrainSpec, group: int = RESIDENT) -> int:
    """Return the GPU memory of the most expensive replay."""
    sizes = [_vector_bytes(spec, stage) for stage in range(spec.parallelism.stages)]
    vectors = sum(sizes) + (_DEVICE_VECTORS - 1) * (max(sizes) if spec.is_swarm else sum(sizes))
    base = base_bytes(spec, precision=spec.training.precision, group=group)
    return GPU_RUNTIME_BYTES + base + vectors + _largest_pass_bytes(spec, "cuda", group)


def replay_host_bytes(spec: TrainSpec, group: int = RESIDENT) -> int:
    """Return the main memory of replays on a GPU."""
    return _replay_state_bytes(spec, group) + _pinned_bytes(spec, group)


def round_update_bytes(spec: TrainSpec) -> int:
    """Return the main memory in which one process keeps all updates of a swarm's round, and their mean."""
    if not spec.is_swarm:
        return 0
    vectors = sum(_vector_bytes(spec, stage) for stage in range(spec.parallelism.stages))
    return (spec.parallelism.replicas + 1) * _decoded_bytes(spec, vectors)


def generation_bytes(model: ModelSection, *, rows: int, length: int, precision: Precision, device_type: str) -> int:
    """Return the device memory with which the whole model generates `rows` sequences of `length` tokens in all."""
    on_cpu = device_type == "cpu"
    layers, rest = _frozen_bytes(model, 0, 1, precision="fp32" if on_cpu else precision)
    base = rest + sum(layers) if model.method == "lora" else 0
    # Autocast keeps a copy of the trained weights in 16 bits. A CPU also holds the vector from which they are loaded.
    trained = flat_size(model, 0, 1) * (_FLOAT_BYTES * (1 + on_cpu) + 2 * (precision != "fp32"))
    sized = replace(model, seq_len=length)
    # Each token of a padded batch has a row of the attention mask.
    token = _token_bytes(sized, precision, portable=False) + _FLOAT_BYTES * length
    batch = rows * (_sampled_row_bytes(sized) + length * token)
    runtime = PROGRAM_BYTES if on_cpu else GPU_RUNTIME_BYTES
    return runtime + base + trained + _decoding_bytes(model, device_type, portable=False) + batch


def _stage_state_bytes(spec: TrainSpec, stage: int, group: int) -> int:
    tensors = 2 * _boundary_bytes(spec) + _waiting_bytes(spec, stage, group)
    copies = _SWARM_STAGE_VECTORS if spec.is_swarm else _STAGE_VECTORS
    return PROGRAM_BYTES + spec.data.size + copies * _vector_bytes(spec, stage) + tensors + _local_rows_bytes(spec)


def _replay_state_bytes(spec: TrainSpec, group: int) -> int:
    stages = range(spec.parallelism.stages)
    vectors = [_vector_bytes(spec, stage) for stage in stages]
    if spec.is_swarm:  # The other replicas' tensors are on the disk.
        state = _SWARM_VECTORS * sum(vectors) + _decoded_bytes(spec, sum(vectors)) + _MERGE_VECTORS * max(vectors)
    else:
        state = _PIPELINE_VECTORS * sum(vectors) + _REPLAY_VECTORS * max(vectors)
    # The pipeline's tensors of two steps are held, or in a swarm of one. A replay computes those of one stage again.
    tensors = ((1 if spec.is_swarm else 2) * len(stages) + 1) * _boundary_bytes(spec)
    tensors += max(_waiting_bytes(spec, stage, group) for stage in stages)
    return PROGRAM_BYTES + spec.data.size + state + tensors + _local_rows_bytes(spec)


def _decoded_bytes(spec: TrainSpec, vector_bytes: int) -> int:
    """Return the size of an update in memory, where a quantized element takes a byte."""
    return vector_bytes if spec.training.bits == 32 else vector_bytes // _FLOAT_BYTES


def _local_rows_bytes(spec: TrainSpec) -> int:
    """Return the size of the tokens and the targets of an update's further local steps, with one copy."""
    return 16 * (spec.training.local_steps - 1) * spec.training.batch_size * spec.model.seq_len


def _waiting_bytes(spec: TrainSpec, stage: int, group: int) -> int:
    """Return the size of the layers' inputs that wait on the host for the backward pass of a streamed group."""
    return _FLOAT_BYTES * group * _num_layers(spec, stage) * _microbatch_tokens(spec) * spec.model.dim


def _pinned_bytes(spec: TrainSpec, group: int) -> int:
    """Return the pinned memory of streaming to a GPU. Torch rounds each block up to a power of two."""
    if group == RESIDENT:
        return 0
    layer = 2 * max(_frozen_bytes(spec.model, 0, 1, precision=spec.training.precision).layers)
    input_bytes = _FLOAT_BYTES * _microbatch_tokens(spec) * spec.model.dim
    rounding = (1 << (input_bytes - 1).bit_length()) - input_bytes
    return layer + group * max(_num_layers(spec, stage) for stage in range(spec.parallelism.stages)) * rounding


def _largest_pass_bytes(spec: TrainSpec, device_type: str, group: int) -> int:
    stages = range(spec.parallelism.stages)
    return max(_pass_bytes(spec, stage, device_type, group=group) for stage in stages)


def _pass_bytes(spec: TrainSpec, stage: int, device_type: str, *, group: int = RESIDENT) -> int:
    """Return the peak of a forward and a backward pass on the device. One microbatch computes at a time."""
    model, precision = spec.model, spec.training.precision
    tokens = _microbatch_tokens(spec)
    layers = _num_layers(spec, stage)
    portable = spec.compute_class.kind == "portable"
    activations = layers * _layer_bytes(spec, precision)
    if group != RESIDENT:
        # Each microbatch of the group keeps a few hidden states, and at most two attention masks.
        waiting = (
            _FLOAT_BYTES * group * tokens * (_GROUP_STATE_COPIES * model.dim + 2 * _mask_row(model, portable=portable))
        )
        activations = 2 * _layer_bytes(spec, precision) + waiting
    elif needs_activation_checkpointing(spec, stage):
        # Only the input of each layer is kept. Two layers are counted in full for the recomputation.
        activations = 2 * _layer_bytes(spec, precision) + _FLOAT_BYTES * layers * tokens * model.dim
    workspace = _decoding_bytes(model, device_type, portable=portable)
    if portable:
        workspace += _tile_bytes(spec) + model.num_layers * model.layer_weights // _WEIGHTS_PER_SCALE_BYTE
    if spec.training.local_steps > 1:
        workspace += 2 * _vector_bytes(spec, stage)  # These are the moments of the inner AdamW.
    if OBJECTIVES[spec.training.objective].uses_reference_model:
        activations += _vector_bytes(spec, stage)  # The reference model may have an adapter.
    if stage < spec.parallelism.stages - 1:
        return activations + workspace
    logits = _FLOAT_BYTES * _LOGIT_COPIES * min(tokens * model.vocab_size, MAX_LOGITS)
    return workspace + max(activations + logits, _sampling_bytes(spec, precision))


def _decoding_bytes(model: ModelSection, device_type: str, *, portable: bool) -> int:
    """Return the peak of decoding one chunk of a frozen matrix."""
    num_weights = min(max_decoded_elements(device_type), max(model.layer_weights, model.vocab_size * model.dim))
    has_temporaries = portable or (device_type != "cpu" and model.quantization != "none")
    return num_weights * (_DECODING_BYTES if has_temporaries else _FLOAT_BYTES)


def _tile_bytes(spec: TrainSpec) -> int:
    """Return the peak of the scores in portable attention."""
    model = spec.model
    rows = _microbatch_tokens(spec) // model.seq_len
    num_heads = read_size(model, "num_attention_heads") or read_size(model, "n_head")
    num_key_heads = read_size(model, "num_key_value_heads") or num_heads
    queries = rows * min(num_heads * model.seq_len, num_key_heads * MAX_TERMS)
    return _FLOAT_BYTES * _TILE_COPIES * queries * min(model.seq_len, MAX_TOKENS)


def _sampling_bytes(spec: TrainSpec, precision: Precision) -> int:
    """Return the peak of sampling a step's completions, which ends before its passes begin. The cache may be fp32."""
    if spec.training.sampling is None:
        return 0
    rows = spec.training.batch_size
    # A pass over the prompts has the tokens of a microbatch, or two tokens of each row.
    mask = _FLOAT_BYTES * _microbatch_tokens(spec) * spec.model.seq_len
    prefill = (_layer_bytes(spec, precision) + mask) * math.ceil(2 * rows / _microbatch_tokens(spec))
    return rows * _sampled_row_bytes(spec.model) + prefill


def _sampled_row_bytes(model: ModelSection) -> int:
    """Return the size of the KV cache of one full sequence, and of the distribution of its next token."""
    sizes = cache_sizes(model)
    numbers = sizes.cache + _LAYER_CACHE_COPIES * sizes.attention + _DISTRIBUTION_COPIES * model.vocab_size
    return _FLOAT_BYTES * numbers


def _layer_bytes(spec: TrainSpec, precision: Precision) -> int:
    """Return a microbatch's saved tensors in one layer: the attention mask, and the inputs of its operations."""
    return _microbatch_tokens(spec) * _token_bytes(
        spec.model, precision, portable=spec.compute_class.kind == "portable"
    )


def _token_bytes(model: ModelSection, precision: Precision, *, portable: bool) -> int:
    """Return the share of one token in `_layer_bytes`."""
    num_residual_streams = read_size(model, "hc_count") or 1
    hidden_states = _HIDDEN_STATE_COPIES * num_residual_streams * model.dim
    mlp_values = 3 * model.layer_active_weights // (2 * model.dim)  # The matrices' size gives their width.
    if portable:
        query_width = read_size(model, "num_attention_heads") * read_size(model, "head_dim")
        attention = _QUERY_COPIES * max(model.dim, query_width)
    else:
        attention = _SCORE_COPIES * kept_attention_scores(model)
    numbers_per_token = _mask_row(model, portable=portable) + hidden_states + mlp_values + attention
    bytes_per_number = _FLOAT_BYTES if precision == "fp32" else _MIXED_BYTES
    recurrent_width = read_size(model, "linear_num_value_heads") * read_size(model, "linear_value_head_dim")
    recurrent_bytes = _FLOAT_BYTES * _RECURRENT_COPIES * recurrent_width
    return bytes_per_number * numbers_per_token + recurrent_bytes


def _mask_row(model: ModelSection, *, portable: bool) -> int:
    """Return the length of a token's row in the attention mask, or 0 if attention needs no mask."""
    has_native_mask = read_size(model, "sliding_window") or kept_attention_scores(model)
    selects_keys = read_size(model, "indexer_budget")
    return model.seq_len if selects_keys or (has_native_mask and not portable) else 0


def _boundary_bytes(spec: TrainSpec) -> int:
    """Return the size of the activations and their gradients that pass between two stages in one step."""
    if spec.parallelism.stages == 1:
        return 0
    return 2 * _FLOAT_BYTES * spec.training.batch_size * spec.model.seq_len * spec.model.dim


class _FrozenBytes(NamedTuple):
    """The size of each of a stage's frozen layers, and of all else that is frozen, such as the embedding."""

    layers: list[int]
    rest: int


def base_bytes(
    spec: TrainSpec, stage: int = 0, num_stages: int = 1, *, precision: Precision = "fp32", group: int = RESIDENT
) -> int:
    """Return how much of the base model a stage holds at a time. By default that is all of it, as in its files."""
    layers, rest = _frozen_bytes(spec.model, stage, num_stages, precision=precision)
    return rest + sum(layers if group == RESIDENT else sorted(layers)[-2:])


@lru_cache(maxsize=256)  # Planning asks the same for each candidate.
def _frozen_bytes(model: ModelSection, stage: int, num_stages: int, *, precision: Precision = "fp32") -> _FrozenBytes:
    """With bf16, all weights but the embedding and those of 4 bits count in that type, as on a GPU."""
    if not model.is_pretrained:
        return _FrozenBytes([], 0)
    embedding, _ = embedding_and_head_names(model)
    quantized = get_quantized_parameters(model)
    sizes = {}
    for name, parameter in get_stage_parameters(model, stage, num_stages).items():
        if name in quantized:
            sizes[name] = quantized_bytes(parameter.numel(), model.quantization)
        elif ".lora_" not in name:
            keeps_type = precision == "fp32" or name == embedding
            sizes[name] = parameter.numel() * (model.base_bits if keeps_type else 16) // 8
    transformer = get_meta_model(model)
    # The cached parameters may belong to an earlier instance of the meta model, so they are matched by name.
    sizes_here = {transformer.get_parameter(name): size for name, size in sizes.items()}
    layers = [sum(sizes_here.get(weight, 0) for weight in layer.parameters()) for layer in get_layers(transformer)]
    return _FrozenBytes(layers, sum(sizes.values()) - sum(layers))


def _vector_bytes(spec: TrainSpec, stage: int) -> int:
    return _FLOAT_BYTES * flat_size(spec.model, stage, spec.parallelism.stages)


def _microbatch_tokens(spec: TrainSpec) -> int:
    return min(spec.training.microbatch_size, spec.training.batch_size) * spec.model.seq_len


def _num_microbatches(spec: TrainSpec) -> int:
    return math.ceil(spec.training.batch_size / spec.training.microbatch_size)


def _num_layers(spec: TrainSpec, stage: int) -> int:
    return len(stage_layers(spec.model, stage, spec.parallelism.stages))
