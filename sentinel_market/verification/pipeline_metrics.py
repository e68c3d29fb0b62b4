"""The parts of the EMA check that need a pipeline's tokens or weights, and not only the published tensors.

The SENTINEL paper trusts the first and the last stage, and ignores weight gradients. Three metrics guard those:

| metric | tensor | compared with |
|---|---|---|
| `token_cosine` | the first stage's activation | its earlier output for the same token ids (`token_table`) |
| `target_cosine` | the last stage's input gradient | the head's rows of the targets |
| `checksum` | a weight gradient in full training | the stage's boundary tensors (`checksum`) |

Make one `Pipeline` for a job, and pass each step's `PipelineInputs` to `ema_check.run_ema_check`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor
from torch.nn import functional

from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import IGNORED, token_ids
from sentinel_market.engine.models.store import load_stored_tensor
from sentinel_market.engine.steps.pipeline import boundary_shape, decode_published
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import Update
from sentinel_market.engine.values.batches import Batch
from sentinel_market.verification.checksum import Boundary, GradientChecksum, has_checksum
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.ema_metrics import TensorStream, TensorSummary, sample_rows
from sentinel_market.verification.token_table import MAX_CHANNELS, TokenTable

# Keeps the weights of the target cosine positive, even if all losses of a microbatch are zero.
_MIN_LOSS = 1e-6


class Pipeline:
    """What the metrics know about a job of at least two stages. It does not change during the job.

    Args:
        seed: A secret number that selects the channels of the checksums.

    Attributes:
        checksums: The checksum of each stage that has one, by the index of the stage.

    Raises:
        ConfigError: The base model is missing.
    """

    def __init__(self, stages: Sequence[Stage], config: TrainingConfig, *, seed: int = 0) -> None:
        self.stages = stages
        self.config = config
        self.checksums = {stage.stage: GradientChecksum(stage, seed) for stage in stages if has_checksum(stage)}
        head = stages[-1].locate_head()
        # A frozen head is mapped from the store, so the metrics never wait for the job's device.
        self._head = load_stored_tensor(stages[-1].section, head) if isinstance(head, str) else head

    def get_head(self, weights: Tensor) -> Tensor:
        """Return the LM head, shape [V, D], given the trained weights of the last stage."""
        return self._head if isinstance(self._head, Tensor) else self._head.view(weights)


@dataclass(frozen=True)
class PipelineInputs:
    """The inputs of one step of one replica: its batch, and the trained weights of each stage."""

    pipeline: Pipeline
    batch: Batch
    weights: Sequence[Tensor]

    @classmethod
    def from_claims(cls, pipeline: Pipeline, claims: Sequence[StepClaim]) -> PipelineInputs:
        """Return the inputs that the claims of all stages name."""
        return cls(pipeline, claims[0].batch, [claim.weights for claim in claims])

    def decode(self, kind: str, microbatch: int, codes: Tensor) -> Tensor:
        """Return the values of a published output in fp32."""
        shape = boundary_shape(self.pipeline.stages[0], self.batch.microbatches[microbatch])
        return decode_published(kind, codes, shape, self.pipeline.config)

    def extend_summary(
        self,
        summary: TensorSummary,
        stream: TensorStream,
        microbatch: int | None,
        *,
        values: Tensor,
        updates: Sequence[Update],
        offset: int,
    ) -> TensorSummary:
        """Return the summary of a tensor, with the field of the one metric of this module that applies to it.

        Args:
            values: The decoded tensor.
            updates, offset: See `ema_check.run_ema_check`.
        """
        if microbatch is None:
            return replace(summary, checksum=self._compute_checksum(stream.stage, updates))

        sequences = self.batch.microbatches[microbatch]
        if stream == TensorStream(0, "activation"):
            assert summary.directions is not None
            ids = sample_rows(token_ids(sequences.tokens).flatten(), offset)
            channels = sample_rows(summary.directions.T, offset, limit=MAX_CHANNELS)
            return replace(summary, token_table=TokenTable.from_tokens(ids, channels.T))

        if stream == TensorStream(len(updates) - 1, "input_gradient"):
            # Only SFT runs in a pipeline, so there is one loss for each target.
            losses = updates[-1].outputs[microbatch].losses
            assert losses is not None
            targets = sequences.targets.flatten()
            positions = sample_rows((targets != IGNORED).nonzero().flatten(), offset)
            head_rows = self.pipeline.get_head(self.weights[-1])[targets[positions]]
            gradient = values.flatten(end_dim=1)[positions]
            cosine = compute_target_cosine(gradient, head_rows, sample_rows(losses, offset))
            return replace(summary, target_cosine=cosine)
        return summary

    def _compute_checksum(self, stage: int, updates: Sequence[Update]) -> Tensor | None:
        checksum = self.pipeline.checksums.get(stage)
        gradient = updates[stage].gradient
        if checksum is None or gradient is None:
            return None
        entering = self._decode_boundary(updates, stage - 1) if stage > 0 else ()
        leaving = self._decode_boundary(updates, stage) if stage < len(updates) - 1 else ()
        return checksum.compute(self.weights[stage], gradient, entering=entering, leaving=leaving)

    def _decode_boundary(self, updates: Sequence[Update], stage: int) -> Boundary:
        """Yield the tensors between a stage and the next one, holding one microbatch at a time."""
        outputs = zip(updates[stage].outputs, updates[stage + 1].outputs, strict=True)
        for microbatch, (forward, backward) in enumerate(outputs):
            assert forward.activation is not None
            assert backward.input_gradient is not None
            activation = self.decode("activation", microbatch, forward.activation)
            gradient = self.decode("input_gradient", microbatch, backward.input_gradient)
            yield activation, gradient


def compute_target_cosine(gradient: Tensor, head_rows: Tensor, losses: Tensor) -> Tensor | None:
    """Return the weighted mean cosine between the last stage's negative input gradient and the targets' head rows.

    The cross-entropy pulls each activation toward the head's row of its target, and the residual stream carries a part
    of that pull back through the stage. The part is smaller in a deeper stage.

    Args:
        gradient: The input gradient at n positions that have a target, shape [n, D].
        head_rows: The head's row of each target, shape [n, D].
        losses: The loss of each target in nats, shape [n].

    Returns:
        The cosine, or None if all the rows are equal, or if one is not finite.
    """
    rows = head_rows.double()
    if not rows.isfinite().all() or (rows == rows[0]).all():
        return None
    # The softmax ignores what all rows have in common.
    pulls = _whiten(rows - rows.mean(dim=0))
    descents = _whiten(functional.normalize(-gradient.double(), dim=1, eps=1e-60))
    cosines = (pulls * descents).sum(dim=1)

    # A target that has the probability p pulls in proportion to 1 - p. Where that is tiny, the gradient comes mostly
    # from later tokens. The square root keeps a single hard target from deciding the mean.
    probabilities = torch.exp(-losses.double().clamp(min=_MIN_LOSS))
    importance = (1 - probabilities).sqrt()
    return (cosines * importance).sum() / importance.sum()


def _whiten(rows: Tensor) -> Tensor:
    """Scale all channels alike, which cancels the gain of the final norm. Then return each row as a unit vector."""
    return functional.normalize(functional.normalize(rows, dim=0, eps=1e-60), dim=1)
