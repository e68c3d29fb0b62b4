"""What happens to a volunteer after its first recorded update. Events follow from the chain, not from a clock."""

import signal
from collections.abc import Callable, Generator, Iterator
from typing import Final

from lab.demo.open_run.cast import Volunteer
from lab.demo.open_run.people import People
from sentinel_market.protocol.market import Lease
from sentinel_market.submitter.following.history import JobHistory

_STEPS_UNTIL_LEAVING: Final = 300


def play_fate(volunteer: Volunteer, people: People, history: JobHistory) -> Generator[str | None]:
    """Yield a sentence for each event, or None while the next event needs a newer state of `history`."""
    name = volunteer.name

    def list_leases() -> list[Lease]:
        account = people.find_account(name)
        return [lease for lease in history.leases.values() if lease.worker == account]

    def list_paid_held() -> list[Lease]:
        return [lease for lease in list_leases() if lease.earned and lease.id in history.job.holders]

    yield from _until(list_paid_held)
    (first,) = list_paid_held()
    yield f"{name} trains in slot {first.id.slot}: {volunteer.class_name} class, {volunteer.step_seconds:g} s a step."

    def has_lost_slot() -> bool:
        return first.id not in history.job.holders

    if volunteer.fate == "sleeps":
        people.sleep(name)
        yield f"{name} falls asleep."
        yield from _until(has_lost_slot)
        people.wake(name)
        yield f"{name} has lost its slot, and wakes up."
    elif volunteer.fate == "slows down":
        people.send_signal(name, signal.SIGUSR1)
        yield f"{name} becomes too slow for the rounds."
        yield from _until(has_lost_slot)
        people.send_signal(name, signal.SIGUSR2)
        yield f"{name} has lost its slot, and is fast again."
    elif volunteer.fate == "leaves":
        yield from _until(lambda: history.job.recorded_steps >= _STEPS_UNTIL_LEAVING)
        people.send_signal(name, signal.SIGTERM)
        yield from _until(lambda: people.network.exit_code(name) == 0)
        yield f"{name} leaves for good."
    elif volunteer.fate == "cheats":
        people.send_signal(name, signal.SIGUSR1)
        yield f"{name} starts to send false updates. The verifier is not told."
        yield from _until(lambda: any(lease.slashed for lease in list_leases()))
        yield f"{name} has failed an audit, and is slashed and banned. Its held pay returns to the pool."

    if volunteer.fate in ("sleeps", "slows down"):
        yield from _until(list_paid_held)
        yield f"{name} is back by itself, and trains again."


def _until(condition: Callable[[], object]) -> Iterator[None]:
    while not condition():
        yield None
