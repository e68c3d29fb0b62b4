"""Where a worker's answer is judged, live and in the simulation: screened, looked at again while in doubt, remembered.

There is no I/O here. The caller fetches what the answer's ``Judge`` asks for, one thing after the other::

    judge = Judge(rules, answer)
    judge.screen(frames, microbatch)
    for need in judge.needs():
        if need is Need.REPLAY:
            judge.replay = ...  # another replica's answer to the same work
        elif ...
    judge.verdict

``verifier.work.driver`` gets it by gRPC and torch, ``lab.sim.verifiers`` from its mesh.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Generic, Protocol, TypeVar

import torch

from sentinel_market.check import audit
from sentinel_market.check.confirm import Action, Event, decide
from sentinel_market.check.engine import Ban, Engine
from sentinel_market.check.frame import BACKWARD, Frame
from sentinel_market.check.frame_screen import Screening
from sentinel_market.check.history import Happened
from sentinel_market.check.tolerance import Comparison, Tolerance, farthest, refuted_by
from sentinel_market.check.verdict import Verdict, VerdictKind
from sentinel_market.wire.tensors import all_finite

Part = TypeVar("Part")
"""What names a part of an answer: the commitment that covers a tensor."""
Part_co = TypeVar("Part_co", covariant=True)


class Judged(Protocol[Part_co]):
    """A worker's answer to one piece of work. ``digest``: of its first commitment; the draws go by it."""

    @property
    def slot(self) -> int: ...
    @property
    def stage(self) -> int: ...
    @property
    def directions(self) -> Collection[int]: ...
    @property
    def digest(self) -> bytes: ...

    def against(
        self, reference: Any, tolerance: Tolerance, rounded: Any = None
    ) -> Sequence[tuple[Part_co, Comparison]]:
        """Each tensor against that of another answer or of a recompute. ``rounded``: the fp32 recompute, where
        ``reference`` is a precise one."""


class Reference(Protocol):
    """A recompute."""

    def at_edge(self) -> bool:
        """Whether rounding alone can explain the difference."""


class Need(Enum):
    """What a judge waits for, and where it looks for it."""

    SPOT_CHECK = auto()  # spot_check: sequence ``drawn_sequence`` against a recompute of it alone
    REPLICAS = auto()  # replicas: how many others of the stage could replay
    REPLAY = auto()  # replay: the answer of one of them to the same work
    RECOMPUTE = auto()  # reference: the same work, done here
    PRECISE_RECOMPUTE = auto()  # precise: once more, in fp64


@dataclass(kw_only=True)
class Rules:
    """What one driver judges by in one step. ``secret`` seeds its random draws. ``convict(slot, reason)`` tells the
    engine. ``replays_left``: of backwards, each of which is a duplicate in somebody's sum."""

    engine: Engine
    tolerance: Tolerance
    secret: bytes
    in_warmup: bool
    convict: Callable[[int, str], None]
    replays_left: float = math.inf


class Judge(Generic[Part]):
    """Of one answer."""

    def __init__(self, rules: Rules, answer: Judged[Part]) -> None:
        self.rules, self.answer = rules, answer
        self.screenings: list[tuple[int, Screening]] = []
        """(direction, screening)"""
        self.suspect: Screening | None = None
        """Which of them raised suspicion."""
        self.draw = audit.Sampling()
        # What it was given. None: weights or input are gone; of a replay: it was lost.
        self.spot_check: Comparison | None = None
        self.replicas = 0
        self.replay: Judged[Part] | None = None
        self.reference: Reference | None = None
        self.precise: Reference | None = None
        # What it came to.
        self.history: list[Happened] = []
        self.verdict = Verdict(VerdictKind.ACCEPT, "inside every fence")
        self.cleared_by = ""
        """"spot check", "replay" or "recompute" for an ACCEPT."""
        self.refuted: tuple[Part, Comparison] | None = None
        """What the recompute refutes of the answer."""
        self.replay_refuted: tuple[Part, Comparison] | None = None
        """What it refutes of the replay."""

    # ---- suspicion

    def screen(self, frames: Sequence[Frame], microbatch: int, sketch: torch.Tensor | None = None) -> list[Ban]:
        """Screen the answer's frames, count them, and draw whether somebody looks again. ``sketch`` [64]: where there
        is one. Returns whom statistics alone condemn (policy ``screen``); the engine knows already."""
        rules, answer, bans = self.rules, self.answer, []
        found = [rules.engine.screen(frame, microbatch) for frame in frames]
        self.screenings = [(frame.direction, one) for frame, one in zip(frames, found, strict=True)]
        for frame, one in zip(frames, found, strict=True):
            ban = rules.engine.note(frame, one)
            if ban is not None:
                bans.append(ban)
                rules.convict(ban.worker, ban.reason)
        self.suspect = next((one for one in found if one.verdict.kind is not VerdictKind.ACCEPT), None)
        if self.suspect is None and sketch is not None and not all_finite(sketch):
            # With several stages no screen sees sketches. This one would cost the worker's whole sum of the step.
            self.accuse(BACKWARD, "nonfinite: NaN or Inf in the sketch")
        self.draw = audit.draw(
            rules.engine.policy,
            rules.secret,
            answer.digest,
            stage=answer.stage,
            num_stages=rules.engine.num_stages,
            directions=answer.directions,
            in_warmup=rules.in_warmup or rules.engine.has_moved(answer.stage),
        )
        return bans

    def accuse(self, direction: int, reason: str) -> None:
        """Suspicion from elsewhere than the screen."""
        self.suspect = Screening(Verdict(VerdictKind.SUSPECT, reason), self.rules.engine.policy, self.answer.slot)
        self.screenings.append((direction, self.suspect))

    @property
    def in_doubt(self) -> bool:
        """Whether anything is needed before the answer may be accepted."""
        return self.suspect is not None or self.draw != audit.Sampling() or self._is_watched

    @property
    def _is_watched(self) -> bool:
        return self.rules.engine.watched(self.answer.slot, self.answer.directions)

    # ---- confirmation

    def drawn_sequence(self, batch: int) -> int:
        """Which of the ``batch`` sequences is spot-checked."""
        return audit.drawn_sequence(self.rules.secret, self.answer.digest, batch)

    def needs(self) -> Iterator[Need]:
        """What is needed, one thing after the other, until the verdict on an answer in doubt is final. The engine is
        told of an ACCEPT or a VIOLATION here; the caller must count an INCONCLUSIVE answer as lost."""
        if self.draw.spot_checked:
            yield Need.SPOT_CHECK
        spot = self.spot_check
        fails = spot is not None and not spot.agrees
        # Where the spot check was impossible (no weights) or failed, the whole answer is audited.
        audited = self.draw.audited or fails or (self.draw.spot_checked and spot is None)
        if self.suspect is not None or audited or self._is_watched:
            yield from self._confirm(audited=audited, fails=fails)
        else:
            self.history.append(Happened(Event.AUDIT, note="one sequence was recomputed", comparison=spot))
            self.verdict = Verdict(VerdictKind.ACCEPT, "one sequence of it agrees with the recompute")
            self.cleared_by = "spot check"
        if self.verdict.kind is VerdictKind.VIOLATION:
            self.rules.convict(self.answer.slot, self.verdict.reason)
        elif self.verdict.kind is VerdictKind.ACCEPT:
            self.accept()

    def _confirm(self, *, audited: bool, fails: bool) -> Iterator[Need]:
        """Replays filter, recompute convicts: ``decide`` says what comes next. ``fails``: a spot check found a lie."""
        rules, answer = self.rules, self.answer
        if self.suspect is not None:
            way = next(direction for direction, one in self.screenings if one is self.suspect)
            note = f"{'backward' if way == BACKWARD else 'forward'}: {self.suspect.verdict.reason}"[:300]
            self.history.append(Happened(Event.SUSPECT, note=note))
        yield Need.REPLICAS
        spent = BACKWARD in answer.directions and rules.replays_left <= 0
        straight = spent or fails or audit.goes_straight_to_recompute(rules.secret, answer.digest)
        opening = (
            (Event.AUDIT, audited),
            (Event.WATCHED, self._is_watched),
            (Event.STRAIGHT, straight),
            (Event.FAR, any(rules.engine.at_once(one) for _, one in self.screenings)),
            (Event.NO_REPLICA, self.replicas < 2),
        )
        self.history += [Happened(event) for event, holds in opening if holds]
        while (step := decide([one.event for one in self.history])).action is not Action.FINAL or step.judge_replayer:
            if step.action is Action.REPLAY:
                yield from self._replay()
            elif step.action is Action.RECOMPUTE:
                yield from self._recompute()
            else:
                self._judge_replayer()
        assert step.verdict is not None
        self.verdict, self.cleared_by = Verdict(step.verdict, step.reason), step.cleared_by

    def _replay(self) -> Iterator[Need]:
        self.rules.replays_left -= BACKWARD in self.answer.directions
        yield Need.REPLAY
        if self.replay is None:
            self.history.append(Happened(Event.REPLAY_LOST))
            return
        found = farthest(self.answer.against(self.replay, self.rules.tolerance))
        event = Event.REPLAY_AGREES if found.agrees else Event.REPLAY_DISAGREES
        self.history.append(Happened(event, self.replay.slot, found))

    def _recompute(self) -> Iterator[Need]:
        """Where it refutes the answer or its replay, a precise one as well: other seats and the arbitrators will go by
        it (``evidence.recompute.judge``)."""
        yield Need.RECOMPUTE
        if self.reference is not None and self.reference.at_edge():
            self.history.append(Happened(Event.RECOMPUTE_EDGE))
            return
        if self.reference is not None and any(
            one is not None and refuted_by(self._recomputed(one)) for one in (self.answer, self.replay)
        ):
            yield Need.PRECISE_RECOMPUTE
            if self.precise is None:
                self.reference = None
        if self.reference is None:
            self.history.append(Happened(Event.RECOMPUTE_IMPOSSIBLE))
            return
        found = self._recomputed(self.answer)
        self.refuted = refuted_by(found)
        event = Event.RECOMPUTE_AGREES if self.refuted is None else Event.RECOMPUTE_DISAGREES
        self.history.append(Happened(event, comparison=farthest(found)))

    def _judge_replayer(self) -> None:
        """A replay that disagreed may be the lie, whatever the answer is."""
        assert self.replay is not None
        found = self._recomputed(self.replay)
        self.replay_refuted = refuted_by(found)
        event = Event.REPLAY_UPHELD if self.replay_refuted is None else Event.REPLAY_REFUTED
        self.history.append(Happened(event, self.replay.slot, farthest(found)))
        if self.replay_refuted is not None:
            self.rules.convict(self.replay.slot, "its own replay fails the recompute")

    def _recomputed(self, answer: Judged[Part]) -> Sequence[tuple[Part, Comparison]]:
        """``answer`` against the recompute, and if that refutes it against the precise one."""
        found = answer.against(self.reference, self.rules.tolerance)
        if self.precise is None or refuted_by(found) is None:
            return found
        return answer.against(self.precise, self.rules.tolerance, self.reference)

    # ---- what the engine learns

    def accept(self) -> None:
        """A final ACCEPT: the frames go into their baselines, and what a recompute cleared moves the fences."""
        engine, stage = self.rules.engine, self.answer.stage
        if self.cleared_by == "recompute":
            engine.upheld(self.answer.slot, self.answer.directions)
            for direction, one in self.screenings:
                if one.crossed:
                    engine.cleared_by_recompute(stage, direction, one)
        for direction, one in self.screenings:
            engine.accept(stage, direction, one)
