"""Replay a replica's local steps through all its stages, and find the first signed digest that is false.

The replay needs the round's weights and rows, and the signed messages. No tensor that a worker has sent is needed.
Digests are compared in causal order: step by step, the activations from the first stage on and then the gradients from
the last stage on, and the updates at the end. So an output is blamed only if all earlier inputs were true.
The verifier passes the messages of all stages. A judge passes those of the accused worker alone.
The replay must run in the workers' compute class (see `engine.compute.classes`), and costs as much as their steps.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import torch
from blake3 import blake3
from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.payloads import save_boundary
from sentinel_market.engine.steps.pipeline import find_receiver, list_boundaries
from sentinel_market.engine.steps.round import StepCallback, Update, compute_pipeline_updates
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.arrays import make_vector
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.tensors import NonFiniteError, digest_tensors
from sentinel_market.protocol.messages import LocalStepMessage, UpdateMessage
from sentinel_market.protocol.relay import join_digests
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError
from sentinel_market.verification.claims import StepClaim, digest_claim, digest_inputs, digest_start, digest_update

DIVERGED_REPLAY: Final = "its replay gives NaN or Inf"
TENSOR_NAMES: Final[Mapping[Direction, str]] = {"forward": "activation", "backward": "input gradient"}

StepTensors = Mapping[tuple[Direction, int], Sequence[Tensor]]
"""The codes of each microbatch of a step, by their direction and the stage that sends them."""


@dataclass(frozen=True, kw_only=True)
class ReplicaClaim:
    """What the workers of a replica have signed in a round, and the inputs from which that must follow.

    Attributes:
        class_id: The id of the workers' compute class.
        weights: The trained weights of each stage at the start of the round: fp32, shape [N].
        batch: The rows of all steps that the round has allowed.
        num_steps: The steps to replay.
        steps: By stage, the stage's message about each of those steps. A replica of one stage has none.
        updates: By stage, the update, if the stage has delivered one.
    """

    class_id: str
    weights: Sequence[Tensor]
    batch: LocalSteps
    num_steps: int
    steps: Mapping[int, Sequence[LocalStepMessage]]
    updates: Mapping[int, UpdateMessage]


@dataclass(frozen=True, kw_only=True)
class FalseOutput:
    """An output that a stage has signed, and that does not follow from its true inputs.

    Attributes:
        step: The index of the step in the round, or None for the update.
        reason: A phrase for logs and for the web page.
        result: The secret digest of the replay, which gives the replay key.
    """

    stage: int
    step: int | None
    reason: str
    result: str


@dataclass(frozen=True, kw_only=True)
class Replay:
    """The outcome of a replay.

    Attributes:
        false_outputs: The first false tensor. If all tensors are true, each false update.
        true_updates: The replayed updates that equal the signed ones, by stage. Only their secrets are kept.
        result: A secret digest of the replay, if the replay has finished.
    """

    false_outputs: Sequence[FalseOutput] = ()
    true_updates: Mapping[int, bytes | None] = field(default_factory=dict, repr=False)
    result: str | None = None

    @property
    def has_diverged(self) -> bool:
        """Whether the replay gives NaN or Inf where a worker has signed a result."""
        return any(output.reason == DIVERGED_REPLAY for output in self.false_outputs)


class _FalseTensorError(Exception):
    """Ends the replay at the first false tensor."""

    def __init__(self, output: FalseOutput) -> None:
        self.output = output


def replay_replica(
    stages: Sequence[Stage],
    claim: ReplicaClaim,
    config: TrainingConfig,
    *,
    after_local_step: StepCallback = lambda _: None,
    on_step: Callable[[StepTensors], None] = lambda _: None,
) -> Replay:
    """Compute a replica's steps, and compare each digest that the replica's workers have signed, with no tolerance.

    Args:
        on_step: Gets the true tensors of each step.

    Raises:
        MalformedError: The claim blames nobody. The messages are about other weights, rows or inputs than the replay
            has, or the replay gives NaN or Inf in a computation that no message names.
    """
    _require_signed_start(stages, claim, config)
    batch = claim.batch.take_steps(claim.num_steps)
    tensors: dict[tuple[Direction, int], Sequence[Tensor]] = {}
    losses: list[float] = []

    def compare_tensors(direction: Direction, stage: int, codes: Sequence[Tensor]) -> None:
        _compare_boundary(claim, len(losses), direction, stage, codes)
        tensors[direction, stage] = codes

    def end_step(loss: float) -> bool | None:
        on_step(tensors)
        tensors.clear()
        losses.append(loss)
        return after_local_step(loss)

    try:
        updates = compute_pipeline_updates(
            stages,
            claim.weights,
            batch,
            config=config,
            after_local_step=end_step,
            on_boundary=compare_tensors,
            with_secret=True,
        )
    except _FalseTensorError as error:
        return Replay(false_outputs=[error.output])
    except NonFiniteError:
        return Replay(false_outputs=[_blame_divergence(stages, claim, losses, num_boundaries=len(tensors))])
    return _compare_updates(stages, claim, updates, config)


def _require_signed_start(stages: Sequence[Stage], claim: ReplicaClaim, config: TrainingConfig) -> None:
    """Raise MalformedError unless the messages are about the claim's weights, rows and settings."""
    for stage, update in claim.updates.items():
        own = digest_inputs(stages[stage], claim.weights[stage], claim.batch.take_steps(claim.num_steps), config)
        if any(digest != getattr(update.claim, name) for name, digest in own.items()):
            raise MalformedError("the signed update is about other weights, rows or settings")
    for stage, messages in claim.steps.items():
        start = digest_start(stages[stage], claim.weights[stage], claim.batch, config, class_id=claim.class_id)
        if messages[0].previous != start:
            raise MalformedError("the signed steps have begun from other weights, rows or settings")


def _compare_boundary(
    claim: ReplicaClaim, step: int, direction: Direction, stage: int, codes: Sequence[Tensor]
) -> None:
    """Compare the true tensors that a stage sends in a step with the digests of the sender and of the receiver."""
    blobs = [save_boundary(direction, tensor) for tensor in codes]
    digest = join_digests(map(digest_blob, blobs))
    if stage in claim.steps and claim.steps[stage][step].sent.get(direction) != digest:
        # The digests of true tensors can become public, so the secret hashes the tensors themselves.
        secret = blake3(derive_key_context="sentinel-market/true-tensors/v1")
        for blob in blobs:
            secret.update(blob)
        reason = f"its {TENSOR_NAMES[direction]} differs from the replay"
        raise _FalseTensorError(FalseOutput(stage=stage, step=step, reason=reason, result=secret.hexdigest()))
    receiver = find_receiver(stage, direction)
    if receiver in claim.steps and claim.steps[receiver][step].received.get(direction) != digest:
        raise MalformedError("the worker has received another input than the replay gives")


def _blame_divergence(
    stages: Sequence[Stage], claim: ReplicaClaim, losses: list[float], *, num_boundaries: int
) -> FalseOutput:
    """Blame the stage that has signed a result where the replay gives NaN or Inf, after this many boundaries."""
    boundaries = list_boundaries(len(stages))
    is_before_boundary = len(losses) < claim.num_steps and num_boundaries < len(boundaries)
    if is_before_boundary and boundaries[num_boundaries][1] in claim.steps:
        _, stage = boundaries[num_boundaries]
        step = len(losses)
    elif len(stages) == 1:
        stage, step = 0, None
    else:
        raise MalformedError(f"{DIVERGED_REPLAY} where no worker has signed a result")
    weights = stages[stage].read_weights() if losses else claim.weights[stage]
    return FalseOutput(stage=stage, step=step, reason=DIVERGED_REPLAY, result=_digest_divergence(weights, losses))


def _digest_divergence(weights: Tensor, losses: list[float]) -> str:
    """Return the digest of a replay that has diverged, from the weights and the losses before the failing step.

    The last optimizer step may have overflowed. Machines give NaN different bits, so no NaN is hashed.
    """
    finite = make_vector(lambda part: weights[part].nan_to_num(), len(weights))
    return digest_tensors({"diverged.weights": finite, "diverged.losses": torch.tensor(losses)})


def _compare_updates(
    stages: Sequence[Stage], claim: ReplicaClaim, updates: Sequence[Update], config: TrainingConfig
) -> Replay:
    batch = claim.batch.take_steps(claim.num_steps)
    false_outputs = []
    true_updates = {}
    for stage, message in sorted(claim.updates.items()):
        replayed = StepClaim(claim.weights[stage], batch, updates[stage])
        true = digest_claim(stages[stage], replayed, config, class_id=claim.class_id)
        signed = message.claim
        if true == signed:
            true_updates[stage] = updates[stage].secret
        else:
            name = "loss" if true.gradient == signed.gradient else "pseudo-gradient"
            reason = f"its {name} differs from the replay"
            false_outputs.append(
                FalseOutput(stage=stage, step=None, reason=reason, result=digest_update(updates[stage]))
            )
    return Replay(false_outputs=false_outputs, true_updates=true_updates, result=digest_update(updates[-1]))
