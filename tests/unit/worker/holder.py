"""A worker that holds the first slot of a `ScriptedJob`, without threads."""

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from unittest.mock import Mock

from sentinel_market.node.job.presence import Presence, send_status
from sentinel_market.node.machine.availability import Availability
from sentinel_market.node.machine.discovery import ListingHeartbeat
from sentinel_market.node.machine.hours import WorkingHours
from sentinel_market.node.machine.policy import JobPolicy
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.market import NO_CHECKPOINT, LeaseId, RoundRecord, Work
from testbed.in_memory import JOB
from testbed.scripted_job import FIRST, ScriptedJob, SteppedSession
from worker.held_pay import HeldPayLog
from worker.lease import LeaseManager
from worker.pay_tracker import PayTracker
from worker.round import JobMember, LeaseContext, RoundEndedError


def make_availability(participant: Participant) -> Availability:
    return Availability(participant, ListingHeartbeat(participant, "worker", JobPolicy()), WorkingHours())


def append_record(job: ScriptedJob, cursor: int, *, paid: int = 0, roster: tuple[LeaseId, ...] = (FIRST,)) -> None:
    """Put a record on the chain that moves the cursor, and pays the first worker for these steps."""
    work = (Work(slot=0, lease=1, steps=paid, newest_update=JOB),) if paid else ()
    fields = {"checkpoint": NO_CHECKPOINT, "roster": roster, "cursors": (cursor,), "dropped": (), "last": False}
    job.chain.append(RoundRecord(job=JOB, parent=job.chain.get_job().newest_record, work=work, **fields))


class Holder:
    """The parts of the first lease.

    Attributes:
        verifier_state: The status that the verifier renews in each `update`, or None if it is away.
    """

    def __init__(self, job: ScriptedJob, *, min_hourly_pay: int = 0) -> None:
        self.job = job
        self.participant = participant = job.workers[FIRST]
        self.session = SteppedSession(participant, JOB, job.spec)
        self.session.follow = Mock()  # It follows all topics, without a thread.
        self.presence = Presence(participant, JOB, "worker")
        self.presence.set("working")
        self.availability = make_availability(participant)
        self.abandoning = threading.Event()
        self.find_other_work = Mock(return_value=None)
        self.verifier_state: Any = "working"
        lease = job.chain.get_lease(JOB, FIRST)
        self.pay = PayTracker(job.spec, lease, participant, price=job.chain.terms.price, min_hourly_pay=min_hourly_pay)
        self.lease_manager = LeaseManager(
            participant,
            job.chain.get_job(),
            lease,
            presence=self.presence,
            availability=self.availability,
            abandoning=self.abandoning,
            pay_log=HeldPayLog(participant),
            find_other_work=self.find_other_work,
        )
        self.stage = job.build_stages()[0]

    @property
    def holds_slot(self) -> bool:
        return FIRST in self.job.chain.get_job().holders

    def update(self, seconds: float = 0) -> bool:
        """Let time pass, and return whether the lease manager sees anything left to do."""
        self.job.clock.advance(seconds)
        if self.verifier_state is not None:
            send_status(self.job.party, JOB, "verifier", self.verifier_state)
        self.presence.renew()
        self.session.sync()
        return self.lease_manager.update(self.session.snapshot, self.job.spec, self.pay)

    def train(self, on_wait: Callable[[], object], member: JobMember | None = None) -> None:
        """Run the real round until it ends. It calls `on_wait` whenever it has to wait."""

        def wait() -> float:
            on_wait()
            return 0.0

        self.session.on_wait = wait
        self.session.sync()
        with suppress(RoundEndedError):
            (member or JobMember(self.make_context())).train_round(self.session.snapshot)
        self.session.sync()

    def make_context(self) -> LeaseContext:
        corpus = self.job.open_corpus(self.session.fetch_blob)
        return LeaseContext(
            session=self.session,
            lease_manager=self.lease_manager,
            pay_tracker=self.pay,
            trainer=self.stage,
            corpus=corpus,
        )
