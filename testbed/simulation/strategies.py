"""When a worker lies. A strategy sees only what the chain shows to everybody."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Turn:
    """What an account knows before an update.

    Attributes:
        number: Its earlier updates in this job.
        coin: A random number from 0 to 1.
        was_just_paid: Whether some of its pay was released since its previous update.
        other_was_paid: Whether another account's pay was released since then, which hints at the shared coins.
        closes_next: Whether this update makes its pay period due.
    """

    number: int
    stage: int
    coin: float
    was_just_paid: bool
    other_was_paid: bool
    closes_next: bool


@dataclass(frozen=True)
class Strategy:
    """The conduct of an account.

    Attributes:
        factor: A lie multiplies a true tensor by this. The default is too subtle for the EMA check and the loss check.
            A false step still counts as free, which is the best case for a cheat.
        inflates: Its true updates have one local step, while its false updates state the most steps.
        spares_tensors: In a pipeline, it falsifies only its updates.
        max_updates: After this many updates it leaves, and a new account takes its place.
    """

    lies: Callable[[Turn], bool]
    factor: float = 1.01
    inflates: bool = False
    spares_tensors: bool = False
    max_updates: int | None = None


HONEST = "honest"
STRATEGIES: Mapping[str, Strategy] = {
    HONEST: Strategy(lambda turn: False),
    "always false": Strategy(lambda turn: True),
    "one in ten": Strategy(lambda turn: turn.coin < 1 / 10),
    "one in four": Strategy(lambda turn: turn.coin < 1 / 4),
    "false only at first": Strategy(lambda turn: turn.number < 2),
    "false only after a settlement": Strategy(lambda turn: turn.was_just_paid),
    "true only after another's settlement": Strategy(lambda turn: not turn.other_was_paid),
    "true only before a closing": Strategy(lambda turn: not turn.closes_next),
    "inflated steps": Strategy(lambda turn: turn.coin < 1 / 4, inflates=True),
    "a new account each time": Strategy(lambda turn: turn.number == 0, max_updates=2),
    "a false first stage": Strategy(lambda turn: turn.stage == 0 and turn.coin < 1 / 2),
    "one glitch": Strategy(lambda turn: turn.number == 1, spares_tensors=True),
    "false updates after true tensors": Strategy(lambda turn: turn.coin < 1 / 2, spares_tensors=True),
    "zeros": Strategy(lambda turn: turn.coin < 1 / 2, factor=0.0),
    "sabotage": Strategy(lambda turn: True, factor=-4.0),
}
