"""Apply the attacks of `updates.py` and `lazy.py` to one round of an in-process pipeline."""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any
from unittest import mock

from torch import Tensor

from lab.attacks.lazy import SHORTCUTS, take_shortcut
from lab.attacks.updates import ATTACKS, PIPELINE_KINDS, AttackContext
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.round import Update
from sentinel_market.engine.values.batches import LocalSteps, Microbatch
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.verification.replay import ReplicaClaim
from testbed.rounds import claim_round

_Falsify = Callable[[Tensor], Tensor]
_HISTORY_LENGTH = 64


@dataclass
class Cheat:
    """The state of a cheating worker.

    Attributes:
        kind: "activation", "input_gradient", "losses", "gradient" for the pseudo-gradient, or its "codes" or "scales".
            A shortcut changes all kinds.
        false_steps: The number of steps in which it has lied.
        tensors: Its recent honest tensors of that kind. Some attacks replay or imitate them.
        weights: Its recent true weights.
    """

    stage: int
    kind: str
    false_steps: int = 0
    tensors: deque[Tensor] = field(default_factory=lambda: deque(maxlen=_HISTORY_LENGTH))
    weights: deque[Tensor] = field(default_factory=lambda: deque(maxlen=_HISTORY_LENGTH))


def attack_round(
    stages: Sequence[StageModel],
    weights: Sequence[Tensor],
    batch: LocalSteps,
    *,
    config: TrainingConfig,
    cheats: Sequence[Cheat],
    attack: str | None,
) -> tuple[ReplicaClaim, list[Update]]:
    """Return the result of `claim_round` under an attack. Without one, the cheats only record history.

    Args:
        attack: A name from `ATTACKS` or `SHORTCUTS`.

    Raises:
        NonFiniteError: A step overflows in some stage.
    """

    def falsify(cheat: Cheat, tensor: Tensor) -> Tensor:
        cheat.tensors.append(tensor)
        if attack is None or attack in SHORTCUTS:
            return tensor
        context = AttackContext(
            model=stages[cheat.stage],
            weights=weights[cheat.stage],
            batch=batch,
            config=config,
            kind=cheat.kind,
            history=list(cheat.tensors),
            false_steps=cheat.false_steps,
        )
        return ATTACKS[attack](tensor, context)

    def publish(stage: int, update: Update) -> Update:
        for cheat in cheats:
            if cheat.stage == stage:
                update = _falsify_update(update, cheat.kind, partial(falsify, cheat))
        return update

    # A lazy worker signs the true weights. Any others would be refused without an audit.
    loaded = list(weights)
    with ExitStack() as patches:
        for cheat in cheats:
            model = stages[cheat.stage]
            if attack is not None:
                cheat.false_steps += batch.num_steps
            cheat.weights.append(weights[cheat.stage])
            if attack in SHORTCUTS:
                loaded[cheat.stage] = patches.enter_context(take_shortcut(attack, model, list(cheat.weights)))
            elif cheat.kind in PIPELINE_KINDS:
                patches.enter_context(_falsify_outputs(model, cheat.kind, partial(falsify, cheat)))
            elif cheat.kind == "gradient":
                patches.enter_context(_falsify_pseudo_gradient(model, partial(falsify, cheat)))
        return claim_round(stages, weights, batch, config=config, loaded=loaded, publish=publish)


def _falsify_outputs(model: StageModel, kind: str, falsify: _Falsify) -> AbstractContextManager[object]:
    """Let a stage falsify each activation or input gradient that it sends."""
    compute = model.compute_outputs

    def compute_falsely(
        microbatches: Sequence[Microbatch], config: TrainingConfig, num_targets: int | None
    ) -> list[MicrobatchOutput]:
        outputs = compute(microbatches, config, num_targets)
        is_backward = model.is_last or microbatches[0].output_gradient is not None
        if is_backward != (kind == "input_gradient"):
            return outputs
        return [replace(output, **{kind: falsify(getattr(output, kind).float())}) for output in outputs]

    return mock.patch.object(model, "compute_outputs", compute_falsely)


def _falsify_pseudo_gradient(model: StageModel, falsify: _Falsify) -> AbstractContextManager[object]:
    compute = model.compute_pseudo_gradient
    return mock.patch.object(model, "compute_pseudo_gradient", lambda weights: falsify(compute(weights).clone()))


def _falsify_update(update: Update, kind: str, falsify: _Falsify) -> Update:
    """Falsify the losses of an update, or its codes or scales after quantization."""
    if kind == "losses":
        assert update.step_losses is not None
        return replace(update, step_losses=falsify(update.step_losses))
    if kind in ("codes", "scales"):
        assert update.gradient is not None
        change: dict[str, Any] = {kind: falsify(getattr(update.gradient, kind))}
        return replace(update, gradient=replace(update.gradient, **change))
    return update
