"""What a seat has heard of the round that it works in."""

from __future__ import annotations

from dataclasses import dataclass, field

from sentinel_market.agreement.entries import RoundWork
from sentinel_market.wire import relay_pb2 as pb
from verifier.tasks import Signal

SlotSession = tuple[int, int]


@dataclass
class RoundState(RoundWork):
    """Its tables only grow. ``signal`` fires when one does."""

    excluded: dict[SlotSession, str] = field(default_factory=dict)
    """(slot, session) whose sum is dropped whole -> why"""
    quarantines: dict[tuple[int, int], pb.Quarantine] = field(default_factory=dict)
    """(slot, nonce) -> a quorum's certificate that no block has yet"""
    quarantined_slots: set[int] = field(default_factory=set)
    """Slots whose present holder is quarantined. Their work in this step is dropped."""
    suspected: dict[int, pb.Aggregate] = field(default_factory=dict)
    """Stage -> the first sums among which its primary has found a suspect."""
    signal: Signal = field(default_factory=Signal)

    def void(self, slot: int, session: int) -> bool:
        """Whether what this worker did in this round is dropped."""
        return slot in self.quarantined_slots or (slot, session) in self.excluded

    def dropped(self, slot: int) -> int:
        """How many sums of this slot were dropped in this round."""
        return sum(one == slot for one, _ in self.excluded)

    def exclude(self, slot: int, session: int, reason: str) -> bool:
        """Returns whether that was news."""
        if (slot, session) in self.excluded:
            return False
        self.excluded[slot, session] = reason
        self.signal.fire()
        return True


class TrainingStops(Exception):  # noqa: N818
    """This seat has found a reason to end the training. It ends when enough seats give the same one."""

    def __init__(self, stop: pb.Stop, detail: str = "") -> None:
        self.stop = stop
        super().__init__(detail)
