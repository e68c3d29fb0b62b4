"""Agreement holds in random schedules, and these schedules find a broken algorithm. ``make soak`` plays many more."""

from __future__ import annotations

import os

import pytest

from sentinel_market.agreement.rounds import NIL, NO_ROUND, Message, Phase, Rounds
from tests.agreement.simulation import Simulation

BATCH = 200
SCHEDULES = 10_000 if os.environ.get("SOAK") else BATCH


@pytest.mark.parametrize("first", range(0, SCHEDULES, BATCH))
@pytest.mark.parametrize("size", [4, 7])
def test_all_decide_one_block_and_nobody_votes_twice(size: int, first: int) -> None:
    for seed in range(first, first + BATCH):
        Simulation(size, seed).run()


class NoLock(Rounds):
    def add(self, message: Message) -> None:
        super().add(message)
        self._lock = (NO_ROUND, NIL)


class BelievesValidRound(Rounds):
    def _prevote(self) -> bytes | None:
        believed = (
            one.value for one in self._proposals if one.round == self.round and one.valid_round >= self._lock[0]
        )
        return next(believed, super()._prevote())


class NeverRepeats(Rounds):
    def to_repeat(self) -> tuple[int, bytes]:
        return NO_ROUND, NIL


@pytest.mark.parametrize(("size", "quorum"), [(4, 3), (7, 5)])
@pytest.mark.parametrize(
    ("kind", "fewer", "failure"),
    [
        (NoLock, 0, "two decisions"),
        (BelievesValidRound, 0, "two decisions"),
        (Rounds, 1, "two decisions"),
        (NeverRepeats, 0, "no decision"),
    ],
)
def test_a_broken_algorithm_is_found(size: int, quorum: int, kind: type[Rounds], fewer: int, failure: str) -> None:
    with pytest.raises(AssertionError, match=failure):
        for seed in range(BATCH):
            Simulation(size, seed, kind, quorum - fewer).run()


def test_the_next_proposer_waits_while_a_seat_may_be_locked() -> None:
    """Liar 3 shows its prevote only to seat 0, which locks. A fresh block would fail, and so on in every round."""
    rounds = Rounds(range(4), 3, me=1)
    rounds.add(Message(Phase.PROPOSAL, 0, 0, b"block"))
    for seat, value in enumerate((b"block", b"block", NIL)):
        rounds.add(Message(Phase.PREVOTE, 0, seat, value))
    for seat in (1, 2, 3):
        rounds.add(Message(Phase.PRECOMMIT, 0, seat, NIL))
    assert rounds.round == 0 and Phase.PRECOMMIT in rounds.timers()
    rounds.add(Message(Phase.PREVOTE, 0, 3, b"block"))
    rounds.expire(Phase.PRECOMMIT, 0)
    assert rounds.to_repeat() == (0, b"block")


def test_nobody_waits_after_a_round_without_a_proposal() -> None:
    rounds = Rounds(range(4), 3, me=1)
    for phase in (Phase.PRECOMMIT, Phase.PREVOTE):
        for seat in (1, 2, 3):
            rounds.add(Message(phase, 0, seat, NIL))
    assert rounds.round == 1
