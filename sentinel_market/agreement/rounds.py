"""Agreement on one step: Algorithm 1 of Tendermint (arXiv 1807.04938). "Line" below means a line of that algorithm.

A seat's round, lock and next vote follow from the messages that it holds, its own among them. So a seat that stores
its messages before it sends them can be killed at any moment: it adds them again, and goes on.

The caller checks signatures, adds only valid proposals, runs the timers, and passes on every message that it holds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

NIL: Final = b""
"""The value of a vote for no proposal."""
NO_ROUND: Final = -1


class Phase(IntEnum):
    """The three parts of a round."""

    PROPOSAL = 1
    PREVOTE = 2
    PRECOMMIT = 3


@dataclass(frozen=True, slots=True)
class Message:
    """``value``: the hash of a block, or NIL. ``valid_round``: of a proposal, when a quorum prevoted for it before."""

    phase: Phase
    round: int
    seat: int
    value: bytes
    valid_round: int = NO_ROUND


class Rounds:
    """One seat's view of one step. ``proposers``: all seats, in the order in which they propose."""

    def __init__(self, proposers: Sequence[int], quorum: int, me: int) -> None:
        self._proposers, self._quorum, self._me = proposers, quorum, me
        self.round = 0
        self._proposals: list[Message] = []
        self._votes: dict[tuple[Phase, int], dict[int, set[bytes]]] = defaultdict(dict)
        self._newest: dict[int, int] = {}
        """Seat -> the highest round that it has spoken in."""
        self._expired: set[tuple[Phase, int]] = set()
        self._lock = (NO_ROUND, NIL)

    def proposer(self, round_: int) -> int:
        """The seat that proposes in a round."""
        return self._proposers[round_ % len(self._proposers)]

    def add(self, message: Message) -> None:
        """Take a message of any seat, in any order, any number of times."""
        phase, round_, seat, value = message.phase, message.round, message.seat, message.value
        if phase is not Phase.PROPOSAL:
            self._votes[phase, round_].setdefault(seat, set()).add(value)
        elif seat == self.proposer(round_) and message.valid_round < round_ and message not in self._proposals:
            self._proposals.append(message)
        if seat == self._me and phase is Phase.PRECOMMIT and value != NIL:
            self._lock = max(self._lock, (round_, value))  # lines 38 and 39
        self._newest[seat] = max(self._newest.get(seat, 0), round_)
        # Line 55: among f + 1 seats in a later round, one is honest.
        ahead = sorted(self._newest.values(), reverse=True)[len(self._proposers) - self._quorum :]
        self.round = max(self.round, self._newest.get(self._me, 0), *ahead[:1])
        # Nobody waits where no seat can be locked. Otherwise the next proposer needs the time to hear of the lock.
        if self._has_quorum(Phase.PRECOMMIT, round_, NIL) and self._has_quorum(Phase.PREVOTE, round_, NIL):
            self.round = max(self.round, round_ + 1)

    def timers(self) -> list[Phase]:
        """The timers that run in the present round (lines 21, 34 and 47). They must be longer in each round."""
        heard = [one for one in Phase if one is Phase.PROPOSAL or len(self._votes[one, self.round]) >= self._quorum]
        return [one for one in heard if (one, self.round) not in self._expired]

    def expire(self, phase: Phase, round_: int) -> None:
        """A timer has run out (lines 57 to 67)."""
        self._expired.add((phase, round_))
        if phase is Phase.PRECOMMIT:
            self.round = max(self.round, round_ + 1)

    def to_repeat(self) -> tuple[int, bytes]:
        """The newest earlier round in which a quorum prevoted for a block, and that block. A proposer must propose it
        again (line 16). (NO_ROUND, NIL) if there is none."""
        backed = [(one.round, one.value) for one in self._backed(Phase.PREVOTE) if one.round < self.round]
        return max(backed, default=(NO_ROUND, NIL))

    def next_vote(self) -> Message | None:
        """The vote that is due now. Store it, ``add`` it, send it, and ask again."""
        for phase, choose in ((Phase.PREVOTE, self._prevote), (Phase.PRECOMMIT, self._precommit)):
            if self._me not in self._votes[phase, self.round]:
                value = choose()
                return None if value is None else Message(phase, self.round, self._me, value)
        return None

    def decision(self) -> bytes | None:
        """The block that a quorum precommitted in any round (line 49)."""
        return next((one.value for one in self._backed(Phase.PRECOMMIT)), None)

    def _prevote(self) -> bytes | None:
        """Lines 22 to 33."""
        locked_round, locked = self._lock
        for one in (one for one in self._proposals if one.round == self.round):
            if locked in (NIL, one.value):
                return one.value
            if one.valid_round < locked_round:
                return NIL
            if self._has_quorum(Phase.PREVOTE, one.valid_round, one.value):
                return one.value
        return NIL if (Phase.PROPOSAL, self.round) in self._expired else None

    def _precommit(self) -> bytes | None:
        """Lines 36 to 46."""
        for one in self._backed(Phase.PREVOTE):
            if one.round == self.round:
                return one.value
        over = self._has_quorum(Phase.PREVOTE, self.round, NIL) or (Phase.PREVOTE, self.round) in self._expired
        return NIL if over else None

    def _backed(self, phase: Phase) -> list[Message]:
        return [one for one in self._proposals if self._has_quorum(phase, one.round, one.value)]

    def _has_quorum(self, phase: Phase, round_: int, value: bytes) -> bool:
        # A seat with two votes counts for every value: it could have sent any. So nobody needs to keep a third vote.
        return sum(value in votes or len(votes) > 1 for votes in self._votes[phase, round_].values()) >= self._quorum
