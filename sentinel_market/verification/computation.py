"""Compute a replica's true steps, one at a time. `replay` compares the results with what the workers have signed.

A computation needs only the round's weights and rows. So a verifier can run it while the workers take the same steps.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import torch
from blake3 import blake3
from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.payloads import save_boundary
from sentinel_market.engine.steps.round import LocalUpdate, Update, take_pipeline_step
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.arrays import make_vector
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.tensors import NonFiniteError, digest_tensors
from sentinel_market.protocol.relay import join_digests
from sentinel_market.utils.blobs import digest_blob

StepTensors = Mapping[tuple[Direction, int], Sequence[Tensor]]
"""The codes of each microbatch of a step, by their direction and the stage that sends them."""


class TrueTensors(NamedTuple):
    """The tensors that a stage sends in one direction in one step.

    Attributes:
        digest: The digest that the sender and the receiver must sign.
        secret: The digests of true tensors can become public, so this one hashes the tensors themselves.
    """

    direction: Direction
    stage: int
    digest: str
    secret: str


class Computation:
    """The local steps of all stages of a replica. The caller must hold the stages' device during each call.

    Args:
        weights: The trained weights of each stage at the start of the round: fp32, shape [N].
        batch: The rows of all steps that the round allows.
        on_step: Gets the true tensors of each step.

    Attributes:
        steps: For each step that has begun, the tensors between the stages, in causal order.
        losses: The loss of each finished step.
        has_diverged: Whether the newest step has given NaN or Inf, after which no step can follow.
    """

    def __init__(
        self,
        stages: Sequence[Stage],
        weights: Sequence[Tensor],
        batch: LocalSteps,
        config: TrainingConfig,
        *,
        on_step: Callable[[StepTensors], None] = lambda _: None,
    ) -> None:
        self.steps: list[list[TrueTensors]] = []
        self.losses: list[float] = []
        self.has_diverged = False
        self._stages = stages
        self._weights = weights
        self._inputs = zip(batch.batches(config), batch.learning_rates(config), strict=True)
        self._on_step = on_step
        self._updates = [LocalUpdate(model, own, config) for model, own in zip(stages, weights, strict=True)]

    def step(self) -> None:
        """Take the next step. NaN or Inf only sets `has_diverged`."""
        tensors: dict[tuple[Direction, int], Sequence[Tensor]] = {}
        self.steps.append([])

        def keep(direction: Direction, stage: int, codes: Sequence[Tensor]) -> None:
            tensors[direction, stage] = codes
            self.steps[-1].append(_digest_boundary(direction, stage, codes))

        try:
            self.losses.append(take_pipeline_step(self._updates, *next(self._inputs), on_boundary=keep))
        except NonFiniteError:
            self.has_diverged = True
        else:
            self._on_step(tensors)

    def finish(self) -> list[Update]:
        """Return the update of each stage, with its secret. Raises NonFiniteError."""
        return [update.finish(with_secret=True) for update in self._updates]

    def digest_divergence(self, stage: int) -> str:
        """Return a secret digest of a stage's weights and of the losses, as they were before NaN or Inf.

        The last optimizer step may have overflowed. Machines give NaN different bits, so no NaN is hashed.
        """
        weights = self._stages[stage].read_weights() if self.losses else self._weights[stage]
        finite = make_vector(lambda part: weights[part].nan_to_num(), len(weights))
        return digest_tensors({"diverged.weights": finite, "diverged.losses": torch.tensor(self.losses)})


def _digest_boundary(direction: Direction, stage: int, codes: Sequence[Tensor]) -> TrueTensors:
    blobs = [save_boundary(direction, tensor) for tensor in codes]
    secret = blake3(derive_key_context="sentinel-market/true-tensors/v1")
    for blob in blobs:
        secret.update(blob)
    return TrueTensors(direction, stage, join_digests(map(digest_blob, blobs)), secret.hexdigest())
