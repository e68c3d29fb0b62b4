"""The people of the open run, and its job."""

from dataclasses import dataclass
from typing import Final, Literal

POOL: Final = 1
ORGANIZER: Final = "organizer"
BACKERS: Final = {"backer-1": 37, "backer-2": 29, "backer-3": 17, "backer-4": 11, "backer-5": 20}
"""What each backer offers, in percent of the target. The last one offers more than is missing."""
STAKE: Final = "10"
SLOTS: Final = 16
JOB_OPTIONS: Final = {
    "replicas": SLOTS,
    "audit": "sample",
    "allow-workers": "any",
    "crowdfund": "1d",
    "title": "A tiny model that reads the manual",
    "steps": 3000,
    "seq-len": 32,
    "batch-size": 2,
    "eval-sequences": 4,
    "local-steps": 12,
    "round-seconds": 10,
    # The quote would choose these from measured speeds, but the volunteers' machines are slower than they measure.
    "price": "0.001",
    "step-seconds": 4,
    "timeout-seconds": 600,
}


@dataclass(frozen=True, kw_only=True)
class Volunteer:
    """One worker.

    Attributes:
        step_seconds: The least time of a step. Without that limit, all would be as fast as this machine.
        is_portable: Whether it lacks the job's native class, like a kind of card that no verifier has.
        is_early: Whether it is there from the start. The others join once the job trains.
        fate: What it does after its first recorded update.
    """

    name: str
    step_seconds: float
    is_portable: bool = False
    is_early: bool = False
    fate: Literal["stays", "sleeps", "slows down", "leaves", "cheats"] = "stays"

    @property
    def class_name(self) -> str:
        """The kind of its compute class."""
        return "portable" if self.is_portable else "native"


VOLUNTEERS: Final = (
    Volunteer(name="worker-1", step_seconds=1.0, is_early=True),
    Volunteer(name="worker-2", step_seconds=1.5, is_early=True, fate="leaves"),
    Volunteer(name="worker-3", step_seconds=1.0, fate="sleeps"),
    Volunteer(name="worker-4", step_seconds=1.5, fate="slows down"),
    Volunteer(name="worker-5", step_seconds=1.0, fate="cheats"),
    Volunteer(name="worker-6", step_seconds=3.0, is_portable=True, fate="sleeps"),
    Volunteer(name="worker-7", step_seconds=2.0, is_portable=True),
)
