"""Apply the attacks of `updates.py` and `lazy.py` to one step of an in-process pipeline."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial

from torch import Tensor

from lab.attacks.lazy import SHORTCUTS, take_shortcut
from lab.attacks.updates import ATTACKS, AttackContext
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.values.batches import Batch
from sentinel_market.verification.claims import StepClaim
from testbed.pipeline import Lie, compute_claims

_HISTORY_LENGTH = 64


@dataclass
class Cheat:
    """The state of a cheating worker.

    Attributes:
        kind: The kind of tensor that it falsifies. A shortcut changes all kinds.
        false_steps: The number of steps in which it has lied.
        tensors: Its recent honest tensors of that kind. Some attacks replay or imitate them.
        weights: Its recent true weights.
    """

    stage: int
    kind: str
    false_steps: int = 0
    tensors: deque[Tensor] = field(default_factory=lambda: deque(maxlen=_HISTORY_LENGTH))
    weights: deque[Tensor] = field(default_factory=lambda: deque(maxlen=_HISTORY_LENGTH))


def compute_attacked_claims(
    stages: Sequence[StageModel],
    checkpoints: Sequence[Checkpoint],
    batch: Batch,
    *,
    config: TrainingConfig,
    cheats: Sequence[Cheat],
    attack: str | None,
) -> list[StepClaim]:
    """Return the claim of each stage of a replica for one step. Without an attack, the cheats only record history.

    Args:
        attack: A name from `ATTACKS` or `SHORTCUTS`.

    Raises:
        NonFiniteError: The step overflows in some stage.
    """

    def falsify(cheat: Cheat, tensor: Tensor) -> Tensor:
        cheat.tensors.append(tensor)
        if attack is None or attack in SHORTCUTS:
            return tensor
        context = AttackContext(
            model=stages[cheat.stage],
            checkpoint=checkpoints[cheat.stage],
            batch=batch,
            config=config,
            kind=cheat.kind,
            history=list(cheat.tensors),
            false_steps=cheat.false_steps,
        )
        return ATTACKS[attack](tensor, context)

    loaded = list(checkpoints)
    with ExitStack() as shortcuts:
        for cheat in cheats:
            if attack is not None:
                cheat.false_steps += 1
            cheat.weights.append(checkpoints[cheat.stage].weights)
            if attack in SHORTCUTS:
                weights = shortcuts.enter_context(take_shortcut(attack, stages[cheat.stage], list(cheat.weights)))
                loaded[cheat.stage] = replace(loaded[cheat.stage], weights=weights)
        lies = [Lie(cheat.stage, cheat.kind, partial(falsify, cheat)) for cheat in cheats]
        claims = compute_claims(stages, loaded, batch, config=config, lies=lies)
    # A lazy worker signs the true weights. Any others would be refused without an audit.
    return [replace(claim, weights=checkpoint.weights) for claim, checkpoint in zip(claims, checkpoints, strict=True)]
