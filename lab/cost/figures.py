"""What the runs of ``sentinel-lab bench cost`` say: shares of compute, and ratios between modes that took turns."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median

_NOT_LOOKS = {"check", "crypto", "reduce", "validation", "evidence"}
"""Sections of a seat's meter that are no second look at work: those all cost what the work itself costs."""
_PARTS = ("compute", "check", "hash", "sign", "sketch", "replay", "recompute")


@dataclass(frozen=True)
class Turn:
    """One step of one mode. ``cpu``: seconds over all its processes. ``parts`` of it: compute, check, hash, sign,
    sketch (the gradient sketches), replay, recompute and whatever else the seats' meters name. ``looks``: how often."""

    mode: str
    step: int
    cpu: float
    wall: float
    parts: dict[str, float]
    looks: dict[str, int]

    @property
    def compute(self) -> float:
        """Of the stages' own work: without what was done a second time."""
        return self.parts.get("compute", 0.0) - self.parts.get("replay", 0.0)

    @property
    def relative(self) -> float:
        """CPU seconds for each second of compute. Both modes compute the same, so this takes out how fast the machine
        was from one step to the next; and with it what verification does to the speed of the passes themselves."""
        return self.cpu / self.compute

    @property
    def watching(self) -> float:
        """Seconds of statistics, hashing and signing."""
        return sum(self.parts.get(name, 0.0) for name in ("check", "hash", "sign", "sketch"))

    @property
    def second_looks(self) -> float:
        """Seconds of replays, recomputes, cross-audits and whole-gradient audits."""
        named = {"compute", "hash", "sign", "sketch", *_NOT_LOOKS}
        return sum(seconds for name, seconds in self.parts.items() if name not in named)


@dataclass(frozen=True)
class Run:
    """One mode, or two that took turns step by step. ``turns``: those that count, in the order in which they came."""

    modes: tuple[str, ...]
    round: int
    turns: tuple[Turn, ...]

    def of(self, mode: str) -> list[Turn]:
        """The turns of one mode, by step."""
        return sorted((turn for turn in self.turns if turn.mode == mode), key=lambda turn: turn.step)


def total(turns: Sequence[Turn]) -> Turn:
    """All of these as one; ``step`` is how many they are."""
    parts: dict[str, float] = {}
    looks: dict[str, int] = {}
    for turn in turns:
        for name, seconds in turn.parts.items():
            parts[name] = parts.get(name, 0.0) + seconds
        for name, count in turn.looks.items():
            looks[name] = looks.get(name, 0) + count
    return Turn(turns[0].mode, len(turns), sum(t.cpu for t in turns), sum(t.wall for t in turns), parts, looks)


Pairs = tuple[tuple[float, float], ...]
"""(above, below) of each step."""


def _ratio(pairs: Sequence[tuple[float, float]]) -> float:
    return sum(above for above, _ in pairs) / sum(below for _, below in pairs)


@dataclass(frozen=True)
class Figure:
    """One line of what is asked for. ``rounds``: in each round the two seconds of each step, whose ratio it is."""

    text: str
    rounds: tuple[Pairs, ...]
    limit: float
    at_least: bool

    @property
    def values(self) -> tuple[float, ...]:
        """Of each round: the ratio of its sums. Not a median of steps: that would leave rare, dear ones out."""
        return tuple(_ratio(pairs) for pairs in self.rounds)

    @property
    def value(self) -> float:
        return median(self.values)

    @property
    def mean(self) -> float:
        """Of all steps of all rounds."""
        return _ratio([pair for pairs in self.rounds for pair in pairs])

    @property
    def error(self) -> float:
        """Standard error of ``mean``, from how much steps differ; NaN for a single step."""
        pairs, mean = [pair for pairs in self.rounds for pair in pairs], self.mean
        if len(pairs) < 2:
            return math.nan
        squares = sum((above - mean * below) ** 2 for above, below in pairs)
        return math.sqrt(squares * len(pairs) / (len(pairs) - 1)) / sum(below for _, below in pairs)

    @property
    def holds(self) -> bool:
        return self.value >= self.limit if self.at_least else self.value <= self.limit


def figures(runs: Sequence[Run]) -> list[Figure]:
    """What these runs say. Ratios are of the same step, taken one after the other: of CPU seconds as they were, and of
    these for each second of compute."""
    numbers = sorted({run.round for run in runs})

    def found(text: str, limit: float, at_least: bool, pairs_of: Callable[[Run], Pairs]) -> Figure:
        rounds = (tuple(pair for run in runs if run.round == n for pair in pairs_of(run)) for n in numbers)
        return Figure(text, tuple(pairs for pairs in rounds if pairs), limit, at_least)

    def share(text: str, seconds: Callable[[Turn], float], limit: float) -> Figure:
        return found(text, limit, False, lambda run: tuple((seconds(turn), turn.compute) for turn in run.of("default")))

    def ratios(text: str, above: str, below: str, limit: float) -> list[Figure]:
        def pairs(run: Run, cost: Callable[[Turn], float]) -> Pairs:
            steps = zip(run.of(above), run.of(below), strict=False)
            return tuple((cost(one), cost(other)) for one, other in steps)

        return [
            found(text, limit, True, lambda run: pairs(run, lambda turn: turn.cpu)),
            found(f"{text}, per second of compute", limit, True, lambda run: pairs(run, lambda turn: turn.relative)),
        ]

    all_ = [
        share("statistics + hash + sign, of compute", lambda turn: turn.watching, 0.04),
        share("second looks, of compute", lambda turn: turn.second_looks, 0.035),
        *ratios("unverified / verified CPU, no second looks", "unverified", "screen", 0.95),
        *ratios("unverified / verified CPU, default", "unverified", "default", 0.93),
        *ratios("duplicated / verified CPU", "duplicated", "default", 1.8),
    ]
    return [one for one in all_ if one.rounds]


def report(runs: Sequence[Run], found: Sequence[Figure]) -> str:
    """Markdown: a row a run and mode, then the figures with their limits."""
    lines = [
        f"| round | mode | steps | CPU s | wall s | {' | '.join(_PARTS)} | audits | suspects | own recomputes |",
        "|---" * (len(_PARTS) + 8) + "|",
    ]
    for run in sorted(runs, key=lambda one: one.round):
        for mode in run.modes:
            one = total(run.of(mode))
            parts = " | ".join(f"{one.parts.get(name, 0.0):.2f}" for name in _PARTS)
            looks = " | ".join(str(one.looks.get(name, 0)) for name in ("audits", "suspects", "recomputes"))
            lines.append(
                f"| {run.round + 1} | {mode} | {one.step} | {one.cpu:.1f} | {one.wall:.1f} | {parts} | {looks} |"
            )
    lines += ["", "| figure | median | each round | all steps | limit | holds |", "|---|---|---|---|---|---|"]
    for figure in found:
        each = ", ".join(f"{value:.4f}" for value in figure.values)
        steps = sum(len(pairs) for pairs in figure.rounds)
        limit = f"{'>=' if figure.at_least else '<='} {figure.limit:g}"
        whole = f"{figure.mean:.4f} +- {figure.error:.4f} ({steps})"
        holds = "yes" if figure.holds else "no"
        lines.append(f"| {figure.text} | {figure.value:.4f} | {each} | {whole} | {limit} | {holds} |")
    return "\n".join(lines)
