"""What an attack is, what it sees, and when it acts."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Final, Protocol, runtime_checkable

import blake3
import torch
from torch import Tensor

from sentinel_market.errors import ConfigError
from sentinel_market.models.packing import without_marks
from sentinel_market.models.stage import Stage

FORWARD = 0
BACKWARD = 1
_SETTINGS: Final[tuple[tuple[Callable[[], Any], Callable[[Any], Any]], ...]] = (
    (torch.get_default_dtype, torch.set_default_dtype),
    (torch.get_num_threads, torch.set_num_threads),
    (torch.is_grad_enabled, torch.set_grad_enabled),
)
"""What torch keeps for the whole process: an attack that sets it would change what honest workers compute beside it."""
_ALIKE: Final = ("shape", "dtype", "device", "layout")


@runtime_checkable
class PublicView(Protocol):
    """What an observer of the network could know of a boundary's baselines. Arrays may be absent."""

    mean: Tensor | None
    """[T, D]: moving average of the batch mean of accepted frames."""
    change: Tensor | None
    """[D]: moving average of mean(out - in)."""

    def crosses(self, tensor: Tensor) -> bool:
        """Whether the last fences would flag this tensor [B, T, D] here."""


@dataclass(frozen=True, kw_only=True)
class AttackContext:
    """What a hostile worker knows of a frame. Tensors are [B, T, D]; an attack must not change them in place.

    ``input``: the stage's forward input, at stage 0 its embedding rows. ``incoming``: the incoming gradient in the
    backward pass. ``rng`` and ``memory`` belong to the worker and live as long as its attack does; ``memory["shared"]``
    is one dict for all accomplices where there are any. ``public``: None for a worker that only knows its own frames.
    """

    input: Tensor | None
    incoming: Tensor | None
    step: int
    direction: int
    stage: int
    num_stages: int
    rng: torch.Generator
    memory: dict[str, object]
    public: PublicView | None = None
    microbatch: int = -1
    onset: int = 0
    """The first step of the attack; the schedule fills it in."""
    secret: int = 0
    """What accomplices with one ``share_seed`` have in common, else the worker's own; the schedule fills it in."""


@runtime_checkable
class Attack(Protocol):
    """One way to cheat with frames. ``directions``: where it changes tensors.

    Optional members: ``observe(tensor, context)`` sees honest frames before the onset; ``ComputeAttack`` and
    ``GradientAttack`` add theirs.
    """

    name: str
    directions: frozenset[int]

    def stages(self, num_stages: int) -> range:
        """The stages where it acts."""

    def __call__(self, tensor: Tensor, context: AttackContext) -> Tensor:
        """The false tensor, given what the worker computed. Neither argument is changed."""


@runtime_checkable
class ComputeAttack(Protocol):
    """A worker that computes something else than the agreed stage; gradients then follow from what it computed."""

    def weights(self, flat: Tensor, stage: int, step: int, memory: dict[str, object]) -> Tensor:
        """The weights [N] that it uses in place of the canonical ``flat``; called in every step, also before onset."""

    def run(self, stage: Stage, x: Tensor, context: AttackContext) -> Tensor:
        """In place of ``stage(x)``; differentiable."""


@runtime_checkable
class GradientAttack(Protocol):
    """A worker that lies along the data-parallel axis. ``consistent``: it lies in each microbatch's parameter gradient
    before it is sketched; otherwise only in the sum that it submits, which its sketches then contradict."""

    consistent: bool

    def gradient(self, flat: Tensor, context: AttackContext, *, active: bool) -> Tensor:
        """The false gradient [N]; with ``active`` false it only looks and returns ``flat``."""


def honest_stages(directions: frozenset[int], num_stages: int) -> range:
    """Forward frames of shape [B, T, D] leave stages 0..S-2, backward ones stages 1..S-1: where a direction can act."""
    first = 0 if FORWARD in directions else 1
    last = num_stages if BACKWARD in directions else num_stages - 1
    return range(first, max(first, last))


def shown_input(stage: Stage, x: Tensor) -> Tensor:
    """A stage's input as a screen sees it, [B, T, D]: without the marks of documents; at stage 0 the embedding rows."""
    # Detached: a worker that computes nothing has no gradient for its embedding either.
    return stage.embed(x).detach() if stage.is_first else without_marks(x, stage.config.dim)


def finite(tensor: Tensor, like: Tensor) -> Tensor:
    """``tensor`` in the dtype of ``like``, overflow cut to the largest finite number and NaN to 0.

    An attack that sends Inf is caught by the structural check at once; these are meant to get past it.
    """
    limit = torch.finfo(like.dtype).max
    wide = tensor.to(torch.promote_types(tensor.dtype, like.dtype))  # where the limit is a number, too
    return torch.nan_to_num(wide.clamp(-limit, limit), nan=0.0).to(like.dtype)


def derived(*parts: int) -> int:
    """A generator's seed, in 0 .. 2^63 - 1, from whole numbers."""
    return int.from_bytes(blake3.blake3(repr(parts).encode()).digest()[:8], "big") >> 1


@dataclass
class ScheduledAttack:
    """An attack with its seed, its first step and its rhythm. ``rng`` and ``memory`` are for the worker's context.

    ``duty``: it acts in one step of so many. ``share_seed``: accomplices with one value draw the same noise for the
    same work, so that a replay by one of them confirms the other. ``accomplices``: slots it vouches for where a
    simulation asks.
    """

    attack: Attack
    seed: int
    onset: int
    duty: int = 1
    share_seed: int | None = None
    accomplices: tuple[int, ...] = ()
    memory: dict[str, object] = field(default_factory=dict)
    rng: torch.Generator = field(init=False)

    def __post_init__(self) -> None:
        if self.duty < 1:
            raise ValueError(f"duty is {self.duty}; an attack acts in one step of at least 1")
        self.rng = torch.Generator().manual_seed(self.seed)

    @property
    def name(self) -> str:
        """The attack's name."""
        return self.attack.name

    def active(self, step: int) -> bool:
        """Whether the worker cheats at ``step``."""
        return step >= self.onset and (step - self.onset) % self.duty == 0

    def stages(self, num_stages: int) -> range | list[int]:
        """Where it acts. ConfigError for a user's attack that names a stage which is not there."""
        found = self.attack.stages(num_stages)
        if any(stage not in range(num_stages) for stage in found):
            raise ConfigError(
                f"attack {self.name!r} acts at stages {list(found)} of {num_stages}; give stages(num_stages) a part of "
                "range(num_stages)"
            )
        return found

    def confirms(self, slot: int) -> bool:
        """Whether this worker, asked for a replay, vouches for ``slot`` whatever that one sent."""
        return slot in self.accomplices

    def context(
        self,
        *,
        step: int,
        direction: int,
        stage: int,
        num_stages: int,
        microbatch: int,
        input: Tensor | None = None,
        incoming: Tensor | None = None,
        public: PublicView | None = None,
    ) -> AttackContext:
        """What this worker knows of one frame: what is given, and its own random numbers and memory."""
        return AttackContext(
            input=input,
            incoming=incoming,
            step=step,
            direction=direction,
            stage=stage,
            num_stages=num_stages,
            rng=self.rng,
            memory=self.memory,
            public=public,
            microbatch=microbatch,
        )

    # ---- frames

    def apply(self, tensor: Tensor, context: AttackContext) -> Tensor:
        """The tensor to send: untouched before the onset, in other directions, at other stages, or when empty.

        ConfigError when a user's attack gives anything but a tensor of the same shape and type.
        """
        if (
            context.direction not in self.attack.directions
            or context.stage not in self.stages(context.num_stages)
            or tensor.numel() == 0
        ):
            return tensor
        if not self.active(context.step):
            observe = getattr(self.attack, "observe", None)
            if observe is not None:
                with self._confined(tensor, context.input, context.incoming):
                    observe(tensor, context)
            return tensor
        with torch.no_grad(), self._confined(tensor, context.input, context.incoming):
            sent = self.attack(tensor, self._prepared(context))
        return self._own(self._checked(sent, tensor), tensor)

    @contextmanager
    def _confined(self, *given: Tensor | None) -> Iterator[None]:
        """Around an attack's own code. It may be a user's, and in a simulation all others compute with the same tensors
        in the same process: ConfigError when one of ``given`` was changed; torch's settings are put back."""
        before = [(tensor, tensor._version) for tensor in given if tensor is not None]
        found = [get() for get, _ in _SETTINGS]
        try:
            yield
        finally:
            for (get, put), value in zip(_SETTINGS, found, strict=True):
                if get() != value:
                    put(value)
        if any(tensor._version != version for tensor, version in before):
            raise ConfigError(
                f"attack {self.name!r} changed a tensor that it was given; work on a copy: tensor.clone()"
            )

    def _checked(self, sent: object, honest: Tensor) -> Tensor:
        if isinstance(sent, Tensor) and all(getattr(sent, one) == getattr(honest, one) for one in _ALIKE):
            return sent
        what = f"{sent.dtype} {list(sent.shape)}" if isinstance(sent, Tensor) else type(sent).__name__
        raise ConfigError(
            f"attack {self.name!r} gave {what} for {honest.dtype} {list(honest.shape)}; "
            "return a tensor of the same shape and type, dense and on the same device"
        )

    @staticmethod
    def _own(sent: Tensor, honest: Tensor) -> Tensor:
        """What is sent is sent: the attack may have kept its tensor, and change it later."""
        return honest if sent is honest else sent.detach().clone().as_subclass(Tensor)

    def _prepared(self, context: AttackContext) -> AttackContext:
        secret = self.seed if self.share_seed is None else self.share_seed
        if self.share_seed is not None:
            # The same draw for the same work, whichever accomplice does it and however many frames it did before.
            context.rng.manual_seed(derived(secret, context.step, context.microbatch, context.stage, context.direction))
        return replace(context, onset=self.onset, secret=secret)

    # ---- computing

    def computes(self, stage: int, num_stages: int) -> bool:
        """Whether a worker of this stage replaces the agreed computation when active."""
        return isinstance(self.attack, ComputeAttack) and stage in self.stages(num_stages)

    def weights(self, flat: Tensor, stage: int, step: int) -> Tensor:
        """The weights [N] in use at ``step``; call it once in every step."""
        if not isinstance(self.attack, ComputeAttack):
            return flat
        with self._confined(flat):
            own = self.attack.weights(flat, stage, step, self.memory)
        return self._checked(own, flat) if self.active(step) else flat

    def run(self, stage: Stage, x: Tensor, context: AttackContext) -> Tensor:
        """In place of ``stage(x)``; only where ``computes`` and ``active`` hold."""
        assert isinstance(self.attack, ComputeAttack)
        with self._confined(x, context.input):
            return self.attack.run(stage, x, self._prepared(context))

    def loss(self, stage: Stage, x: Tensor, targets: Tensor, context: AttackContext) -> Tensor:
        """In place of ``stage.token_loss(x, targets)``: as agreed unless the attack has a ``loss`` of its own."""
        own = getattr(self.attack, "loss", None)
        if own is None:
            return stage.token_loss(x, targets)
        with self._confined(x, targets, context.input):
            losses: Tensor = own(stage, x, targets, self._prepared(context))
        return losses

    # ---- the data-parallel axis

    def gradient(self, flat: Tensor, context: AttackContext) -> Tensor:
        """One microbatch's parameter gradient [N] as it is added and sketched."""
        return self._gradient(flat, context, consistent=True)

    def submitted(self, flat: Tensor, context: AttackContext) -> Tensor:
        """The sum [N] as it is handed in."""
        return self._gradient(flat, context, consistent=False)

    def _gradient(self, flat: Tensor, context: AttackContext, *, consistent: bool) -> Tensor:
        attack = self.attack
        if not isinstance(attack, GradientAttack) or attack.consistent is not consistent:
            return flat
        with torch.no_grad(), self._confined(flat):
            sent = attack.gradient(flat, context, active=self.active(context.step))
        return self._own(self._checked(sent, flat), flat)
