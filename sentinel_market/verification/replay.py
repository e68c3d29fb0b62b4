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

from torch import Tensor

from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.steps.pipeline import find_receiver, list_boundaries
from sentinel_market.engine.steps.round import Update
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.protocol.messages import LocalStepMessage, UpdateMessage
from sentinel_market.utils.errors import MalformedError
from sentinel_market.verification.claims import StepClaim, digest_claim, digest_inputs, digest_start, digest_update
from sentinel_market.verification.computation import Computation, StepTensors, TrueTensors

DIVERGED_REPLAY: Final = "its replay gives NaN or Inf"
TENSOR_NAMES: Final[Mapping[Direction, str]] = {"forward": "activation", "backward": "input gradient"}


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
        updates: The replayed update of each stage, if the replay has finished.
    """

    false_outputs: Sequence[FalseOutput] = ()
    true_updates: Mapping[int, bytes | None] = field(default_factory=dict, repr=False)
    result: str | None = None
    updates: Sequence[Update] = field(default=(), repr=False, compare=False)

    @property
    def has_diverged(self) -> bool:
        """Whether the replay gives NaN or Inf where a worker has signed a result."""
        return any(output.reason == DIVERGED_REPLAY for output in self.false_outputs)


def replay_replica(
    stages: Sequence[Stage],
    claim: ReplicaClaim,
    config: TrainingConfig,
    *,
    computation: Computation | None = None,
    after_step: Callable[[], None] = lambda: None,
    on_step: Callable[[StepTensors], None] = lambda _: None,
) -> Replay:
    """Compute a replica's steps, and compare each digest that the replica's workers have signed, with no tolerance.

    Args:
        computation: The replay goes on from here. It must have the claim's inputs, and at most the claim's steps.
        after_step: Is called after each step that this call finishes.
        on_step: As in `Computation`, if the replay begins a new one.

    Raises:
        MalformedError: The claim blames nobody. The messages are about other weights, rows or inputs than the replay
            has, or the replay gives NaN or Inf in a computation that no message names.
    """
    _require_signed_start(stages, claim, config)
    computation = computation or Computation(stages, claim.weights, claim.batch, config, on_step=on_step)
    for step in range(claim.num_steps):
        if step == len(computation.steps):
            computation.step()
            if not computation.has_diverged:
                after_step()
        for tensors in computation.steps[step]:
            false_output = _compare_boundary(claim, step, tensors)
            if false_output is not None:
                return Replay(false_outputs=[false_output])
        if step == len(computation.losses):
            return Replay(false_outputs=[_blame_divergence(claim, computation)])
    try:
        updates = computation.finish()
    except NonFiniteError:
        return Replay(false_outputs=[_blame_divergence(claim, computation)])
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


def _compare_boundary(claim: ReplicaClaim, step: int, true: TrueTensors) -> FalseOutput | None:
    """Compare the true tensors that a stage sends in a step with the digests of the sender and of the receiver."""
    stage, direction = true.stage, true.direction
    if stage in claim.steps and claim.steps[stage][step].sent.get(direction) != true.digest:
        reason = f"its {TENSOR_NAMES[direction]} differs from the replay"
        return FalseOutput(stage=stage, step=step, reason=reason, result=true.secret)
    receiver = find_receiver(stage, direction)
    if receiver in claim.steps and claim.steps[receiver][step].received.get(direction) != true.digest:
        raise MalformedError("the worker has received another input than the replay gives")
    return None


def _blame_divergence(claim: ReplicaClaim, computation: Computation) -> FalseOutput:
    """Blame the stage that has signed a result where the computation has given NaN or Inf."""
    boundaries = list_boundaries(len(claim.weights))
    senders_left = [stage for _, stage in boundaries[len(computation.steps[-1]) :]]
    if senders_left and senders_left[0] in claim.steps:
        stage, step = senders_left[0], len(computation.losses)
    elif not boundaries:
        stage, step = 0, None
    else:
        raise MalformedError(f"{DIVERGED_REPLAY} where no worker has signed a result")
    return FalseOutput(stage=stage, step=step, reason=DIVERGED_REPLAY, result=computation.digest_divergence(stage))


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
    result = digest_update(updates[-1])
    return Replay(false_outputs=false_outputs, true_updates=true_updates, result=result, updates=updates)
