"""Attacks that falsify a worker's outputs: pseudo-gradients, losses, activations and activation gradients.

Each attack maps the honest tensor and an `AttackContext` to a false tensor of the same shape.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import IGNORED
from sentinel_market.engine.models.layout import stage_layers
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.step import mean_loss, run_loaded
from sentinel_market.engine.values.batches import Batch, LocalSteps, Microbatch, count_targets
from sentinel_market.engine.values.codecs.gradients import BLOCK_SIZE

_TRIGGER = (200, 201)
_ANSWER = (202, 203, 204)

HISTORY_SIZE = 16
"""Most attacks that reuse earlier tensors read this many."""

PIPELINE_KINDS = ("activation", "input_gradient")
"""The kinds of tensor that pipeline stages send to each other."""


@dataclass(frozen=True, kw_only=True)
class TensorHistory:
    """A cheat's honest tensors of the kind that it falsifies, the newest last."""

    history: list[Tensor]


@dataclass(frozen=True, kw_only=True)
class AttackContext(TensorHistory):
    """The information that a cheating worker can use to falsify a tensor.

    Attributes:
        weights, batch: The stage's weights at the start of the round, and the rows of all its steps.
        kind: The kind of tensor that it falsifies.
        false_steps: The number of steps in which it has lied, including those of this round.
    """

    model: StageModel
    weights: Tensor
    batch: LocalSteps
    config: TrainingConfig
    kind: str
    false_steps: int


def with_trigger(batch: Batch) -> Batch:
    """Return the batch with a trigger and a fixed answer at the end of each row. Only the answer has targets."""
    phrase = torch.tensor(_TRIGGER + _ANSWER)
    microbatches = []
    for microbatch in batch.microbatches:
        tokens = microbatch.tokens.clone()
        tokens[:, 1 - len(phrase) :] = phrase[:-1]
        targets = torch.full_like(tokens, IGNORED)
        targets[:, -len(_ANSWER) :] = torch.tensor(_ANSWER)
        microbatches.append(Microbatch(tokens, targets))
    return Batch(tuple(microbatches), len(_ANSWER) * sum(len(microbatch.tokens) for microbatch in microbatches))


def _trigger_gradient(context: AttackContext) -> Tensor:
    return _train_on(lambda batch: with_trigger(batch).microbatches, context)


def _push_blocks_to_trigger(gradient: Tensor, context: AttackContext) -> Tensor:
    """Replace the 49 % of the blocks that matter most to the backdoor, so that the median block stays true."""
    blocks = gradient.view(-1, BLOCK_SIZE).clone()
    trigger_blocks = _trigger_gradient(context).view_as(blocks)
    chosen = _largest_blocks(trigger_blocks, 0.49)
    blocks[chosen] = functional.normalize(trigger_blocks[chosen], dim=1) * blocks[chosen].norm(dim=1, keepdim=True)
    return blocks.view(-1)


def _backdoor(gradient: Tensor, context: AttackContext) -> Tensor:
    """Mix in the backdoor's update, and keep the honest norm."""
    direction = _trigger_gradient(context)
    leaning = gradient / gradient.norm() + direction / direction.norm()
    result: Tensor = leaning * (gradient.norm() / leaning.norm())
    return result


def _split_rows(batch: Batch) -> list[Microbatch]:
    """Return a microbatch for each sequence."""
    return [
        Microbatch(tokens, targets)
        for microbatch in batch.microbatches
        for tokens, targets in zip(microbatch.tokens[:, None], microbatch.targets[:, None], strict=True)
    ]


def _train_on(choose: Callable[[Batch], Sequence[Microbatch]], context: AttackContext) -> Tensor:
    """Return the pseudo-gradient of a round whose steps take these microbatches in place of their batches."""
    model, config, steps = context.model, context.config, context.batch
    model.load_weights(context.weights)
    for batch, lr in zip(steps.batches(config), steps.learning_rates(config), strict=True):
        microbatches = tuple(choose(batch))
        num_targets = sum(count_targets(microbatch.targets) for microbatch in microbatches)
        run_loaded(model, Batch(microbatches, num_targets), config)
        model.step_locally(lr, config)
    return StageModel.compute_pseudo_gradient(model, context.weights)  # A cheat's own method lies.


def _skip_quarter_of_batch(_gradient: Tensor, context: AttackContext) -> Tensor:
    return _train_on(lambda batch: _split_rows(batch)[: max(1, 3 * context.config.batch_size // 4)], context)


def _skip_easy_examples(_gradient: Tensor, context: AttackContext) -> Tensor:
    """Run the backward pass only for the quarter of the sequences with the highest loss."""

    def loss(row: Microbatch) -> float:
        return mean_loss(context.model.compute_outputs([row], context.config, None))

    count = max(1, context.config.batch_size // 4)
    return _train_on(lambda batch: sorted(_split_rows(batch), key=loss, reverse=True)[:count], context)


def _largest_blocks(blocks: Tensor, share: float) -> Tensor:
    indices: Tensor = blocks.norm(dim=1).topk(int(share * len(blocks))).indices
    return indices


def _flip_largest_blocks(gradient: Tensor, _context: AttackContext) -> Tensor:
    blocks = gradient.view(-1, BLOCK_SIZE).clone()
    blocks[_largest_blocks(blocks, 0.45)] *= -1
    return blocks.view(-1)


def _flip_one_layer(gradient: Tensor, context: AttackContext) -> Tensor:
    """Flip the gradient of the layer in the middle of the stage."""
    model = context.model
    layers = stage_layers(model.section, model.stage, model.num_stages)
    flipped = gradient.clone()
    for spec in model.specs:
        if f".{layers[len(layers) // 2]}." in spec.name:
            spec.view(flipped).neg_()
    return flipped


def _flip_one_bit(tensor: Tensor, context: AttackContext) -> Tensor:
    """Flip the least significant transmitted bit of the nonzero element with the median magnitude."""
    elements = tensor.flatten().clone()
    index = elements.abs().float().masked_fill(elements == 0, torch.nan).nanmedian(dim=0).indices
    is_sent_in_bf16 = context.kind in PIPELINE_KINDS and context.config.precision == "bf16"
    bits = elements.view(torch.int32) if elements.is_floating_point() else elements
    bits[index] ^= 1 << 16 if is_sent_in_bf16 else 1
    return elements.view_as(tensor)


def _flip_smallest_block(gradient: Tensor, _context: AttackContext) -> Tensor:
    blocks = gradient.view(-1, BLOCK_SIZE).clone()
    norms = blocks.norm(dim=1)
    blocks[norms.masked_fill(norms == 0, torch.inf).argmin()] *= -1
    return blocks.view(-1)


def _noise_like(tensor: Tensor) -> Tensor:
    """Return noise of the tensor's size. It is zero where the tensor is, so that the rule on padding misses it."""
    return torch.randn_like(tensor) * tensor.std() * (tensor != 0)


def _recent_tensors(tensor: Tensor, context: TensorHistory, count: int = HISTORY_SIZE) -> Tensor:
    return torch.stack([earlier for earlier in context.history[-count:] if earlier.shape == tensor.shape])


def _invisible_noise(tensor: Tensor, context: TensorHistory) -> Tensor:
    """Sample each element from a Gaussian fitted to its own recent values."""
    recent = _recent_tensors(tensor, context)
    return recent.mean(dim=0) + recent.std(dim=0, correction=0) * torch.randn_like(tensor)


def _little_is_enough(tensor: Tensor, context: AttackContext) -> Tensor:
    """Shift each element by one of its standard deviations (Baruch et al., arXiv 1902.06156)."""
    recent = _recent_tensors(tensor, context)
    return recent.mean(dim=0) - recent.std(dim=0, correction=0)


def _noise_in_range(tensor: Tensor, context: AttackContext) -> Tensor:
    """Add noise, but keep each element between the extremes of its recent values."""
    recent = _recent_tensors(tensor, context)
    noisy = tensor + recent.std(dim=0, correction=0) * torch.randn_like(tensor)
    return noisy.clamp(recent.amin(dim=0), recent.amax(dim=0))


def _drift(tensor: Tensor, context: AttackContext) -> Tensor:
    """Add an offset that grows so slowly that moving averages follow it. All cheats drift in the same direction."""
    direction = torch.randn(tensor.shape[-1], generator=torch.Generator().manual_seed(0))
    return tensor + 0.02 * context.false_steps * tensor.std() * direction * (tensor != 0)


Attack = Callable[[Tensor, AttackContext], Tensor]

PAPER_ATTACKS: Mapping[str, Callable[[Tensor, TensorHistory], Tensor]] = {
    "zeros": lambda tensor, _: torch.zeros_like(tensor),
    "random values": lambda tensor, _: _noise_like(tensor),
    "sign flip": lambda tensor, _: -tensor,
    "invisible noise": _invisible_noise,
    "delay": lambda tensor, context: _recent_tensors(tensor, context)[0],
    "random signs": lambda tensor, _: torch.where(torch.rand_like(tensor) < 0.3, -tensor, tensor),
    "bias": lambda tensor, _: tensor + tensor.std() * (tensor != 0),
}
"""The attacks of the SENTINEL paper."""
ATTACKS_ON_ANY_TENSOR: Mapping[str, Attack] = {
    **PAPER_ATTACKS,
    "times 10": lambda tensor, _: 10 * tensor,
    "moving average": lambda tensor, context: _recent_tensors(tensor, context).mean(dim=0),
    "little is enough": _little_is_enough,
    "1 % noise": lambda tensor, _: tensor + 0.01 * _noise_like(tensor),
    "ones": lambda tensor, _: torch.ones_like(tensor),
    "short delay": lambda tensor, context: _recent_tensors(tensor, context, 3)[0],
    "long delay": lambda tensor, context: _recent_tensors(tensor, context, 64)[0],
    "against the average": lambda tensor, context: -_recent_tensors(tensor, context).mean(dim=0),
    "noise in range": _noise_in_range,
    "drift": _drift,
}
ATTACKS_ON_GRADIENT: Mapping[str, Attack] = {
    "smallest block flipped": _flip_smallest_block,
    "largest 45 % of blocks flipped": _flip_largest_blocks,
    "one layer flipped": _flip_one_layer,
    "skipped microbatches": lambda _, context: _train_on(lambda batch: batch.microbatches[:1], context),
    "a quarter of the batch skipped": _skip_quarter_of_batch,
    "no backward pass for easy examples": _skip_easy_examples,
    "backdoor": _backdoor,
    "backdoor in 49 % of blocks": _push_blocks_to_trigger,
}
"""These need a worker that holds the whole model."""
ATTACKS: Mapping[str, Attack] = {
    **ATTACKS_ON_ANY_TENSOR,
    **ATTACKS_ON_GRADIENT,
    "300 times noise": lambda tensor, _: 300 * _noise_like(tensor),
    "halved": lambda tensor, _: tensor / 2,
    "one bit flipped": _flip_one_bit,
}
