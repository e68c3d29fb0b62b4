"""The FLOPs and the bytes of a model. They depend on no machine, and need no torch."""

from sentinel_market.engine.config.spec import ModelSection


def forward_flops(model: ModelSection, length: int) -> int:
    """Return the FLOPs of the forward pass over a sequence of this length."""
    # For each token, a layer costs 2 FLOPs per active weight, plus causal attention. The output head is added below.
    layer = 2 * model.layer_active_weights + 2 * model.dim * length
    return length * (model.num_layers * layer + 2 * model.dim * model.vocab_size)


def stored_base_bytes(model: ModelSection, stages: int = 1) -> int:
    """Estimate the disk space that the base model of the largest stage takes."""
    if not model.is_pretrained:
        return 0
    num_tables = 1 if stages > 1 or model.has_tied_embeddings else 2
    table_bytes = model.vocab_size * model.dim * model.base_bits // 8
    return max(model.layers_per_stage(stages)) * model.frozen_layer_bytes() + num_tables * table_bytes


def download_bytes(model: ModelSection) -> int:
    """Return the size of the model's files. A model that each machine quantizes comes in its published size."""
    return sum(file.size for file in model.files)
