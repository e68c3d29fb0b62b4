"""A local index of a job's feed.

`Feed.poll` downloads new messages, and the other methods look messages up in memory. A step is identified by its cursor
and its `ReplicaPlan.run`. If a worker signs two messages of one kind about a step, the first message counts. After a
worker reports a round as diverged, that worker's update is ignored.
"""

import itertools
import threading
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from contextlib import suppress
from typing import Final, cast

from sentinel_market.network.transport.api import UNKNOWN_BLOCK
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.market import MAX_SLOTS, Lease, LeaseId
from sentinel_market.protocol.messages import (
    AuditMessage,
    DivergedMessage,
    LocalStepMessage,
    Message,
    RoundMessage,
    Signed,
    StepMessage,
    StopMessage,
    UpdateMessage,
    VerifierStopMessage,
    WorkerMessage,
)
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.protocol.steps import RoundEvent
from sentinel_market.utils.errors import CoordinatorUnavailableError

_MAX_CACHED_BYTES: Final = 64 << 20


class Feed:
    """A thread-safe cache of a job's messages, without those that a round record has made obsolete.

    The index does not check whether a signer may send a message. `find_step_message` matches the worker's key, and a
    caller of `messages` must check the signers itself.

    Args:
        topic: Follow only the messages of this topic. See `protocol.messages.find_topic`.

    Attributes:
        id: The feed's id. The id changes when the coordinator has lost the feed. All messages are forgotten then.
        is_current: Whether the last poll succeeded.
        changed_block: The coordinator's hint that the job has had no event on the chain after this block.
    """

    def __init__(self, coordinator: CoordinatorClient, job_id: str, topic: str | None = None) -> None:
        self.topic = topic
        self.id: str | None = None
        self.is_current = False
        self.changed_block = UNKNOWN_BLOCK
        self._coordinator = coordinator
        self._job_id = job_id
        self._lock = threading.Lock()
        self._position = 0  # The next poll reads the feed after this position.
        self._cursors: Sequence[int] = ()  # These are the cursors of the newest round record, by replica.
        self._steps: _Index[tuple[object, ...]] = _Index()
        self._others: _Index[Hashable] = _Index()
        self._signed_twice: set[tuple[str, LeaseId]] = set()

    def poll(self, wait: float = 0.0) -> None:
        """Read to the end of the feed. If nothing is new there or on the chain, wait up to `wait` seconds.

        Raises:
            CoordinatorUnavailableError: The coordinator does not answer.
        """
        while True:
            feed_id, after = self.id, self._position
            try:
                page = self._coordinator.read_feed(
                    self._job_id, after=after, wait=wait, topic=self.topic, changed_block=self.changed_block
                )
            except CoordinatorUnavailableError:
                self.is_current = False
                raise
            with self._lock:
                if self.id != feed_id or self._position < after:
                    continue  # Another thread has restarted the feed, or `forget_recorded` has rewound it.
                if page.feed_id != self.id:
                    self._restart(page.feed_id)
                    if after > 0:
                        continue  # This page is from the middle of the new feed, so read it from its start.
                for signed in page.messages:
                    self._add(signed)
                self._position = max(self._position, page.position)
                self.changed_block = page.changed_block
            if not page.more:
                self.is_current = True
                return

    def announce_block(self, block: int) -> None:
        """Tell the coordinator that the verifier has changed the job in this block, which wakes all parties."""
        with suppress(CoordinatorUnavailableError):  # The coordinator's next poll finds the block anyway.
            self._coordinator.read_feed(self._job_id, after=self._position, changed_block=block)

    def find_step_message[M: Message](
        self, kind: type[M], worker: Lease, run: str, *, cursor: int, replica: int = 0
    ) -> Signed[M] | None:
        """Return a worker's message about a step."""
        key = (kind, worker.key, worker.id, run, replica, cursor)
        with self._lock:
            return cast("Signed[M] | None", self._steps.messages.get(key))

    def read_local_step(self, plan: ReplicaPlan, members: Sequence[Lease], cursor: int) -> list[RoundEvent]:
        """Return the messages of a pipeline's workers about one local step, and the pipeline's stops, in their order.

        Any verifier's stop counts. The coordinator has checked the stop's signer, and decides the order anyway.
        """
        keys: list[tuple[object, ...]] = [(VerifierStopMessage, plan.run, struck) for struck in (None, *plan.members)]
        for member in members:
            keys.append((LocalStepMessage, member.key, member.id, plan.run, plan.replica, cursor))
            keys.append((StopMessage, member.key, member.id, plan.run, plan.replica, plan.cursor))
        with self._lock:
            return cast("list[RoundEvent]", self._steps.list_in_order(keys))

    def find_worker_message[M: Message](self, kind: type[M], worker: Lease) -> Signed[M] | None:
        """Return a worker's first message of this kind, which must not be a `StepMessage`."""
        key = cast(Hashable, (kind, worker.key, worker.id))
        with self._lock:
            return cast("Signed[M] | None", self._others.messages.get(key))

    def has_signed_twice(self, worker: Lease) -> bool:
        """Return whether a worker has signed conflicting updates for one round, as when the worker runs twice."""
        with self._lock:
            return (worker.key, worker.id) in self._signed_twice

    def has_overflowed(self, worker: Lease, cursor: int) -> bool:
        """Return whether the cache has lacked room for a worker's message about this step, or about a later one."""
        with self._lock:
            return self._steps.evicted_cursors.get(worker.key, -1) >= cursor

    def messages[M: Message](self, kind: type[M]) -> list[Signed[M]]:
        """Return the messages of this kind in the order of the feed. For a `StepMessage`, use `find_step_message`."""
        with self._lock:
            matches = [signed for signed in self._others.messages.values() if isinstance(signed.message, kind)]
        return cast("list[Signed[M]]", matches)

    def forget_recorded(self, cursors: Sequence[int]) -> None:
        """Evict the messages that a round record on the chain has made obsolete.

        Args:
            cursors: The cursor of each replica in that record.
        """
        with self._lock:
            if sum(cursors) < sum(self._cursors):
                self._position = 0  # The chain has undone a record, so its messages are needed again.
                self._steps = _Index()  # They must keep their order with the messages that were not evicted.
            self._cursors = cursors
            for index in (self._steps, self._others):
                for key, signed in list(index.messages.items()):
                    if self._is_recorded(signed.message):
                        index.remove(key)  # type: ignore[arg-type]

    def _restart(self, feed_id: str) -> None:
        self.id = feed_id
        self._position = 0
        self._steps = _Index()
        self._others = _Index()

    def _add(self, signed: Signed[Message]) -> None:
        message = signed.message
        if message.job != self._job_id or self._is_recorded(message):
            return
        if isinstance(message, StepMessage):
            # The key includes the replica, whose cursor decides when a message is obsolete. So a message and its
            # ignored duplicates always become obsolete together.
            step = (signed.signer, message.worker, message.run, message.replica, message.cursor)
            # A pipeline's stages do not read each other's `DivergedMessage`, and must count the same local steps.
            is_counted = isinstance(message, LocalStepMessage | StopMessage)
            if (DivergedMessage, *step) in self._steps.messages and not is_counted:
                return  # Otherwise the verifier's verdict would depend on when it has read the feed.
            key = (type(message), *step)
            is_conflicting = self._steps.messages.get(key, signed).digest != signed.digest
            if is_conflicting and isinstance(message, UpdateMessage) and len(self._signed_twice) < MAX_SLOTS:
                self._signed_twice.add((signed.signer, message.worker))
            self._steps.add(key, signed)
        elif isinstance(message, VerifierStopMessage):
            self._steps.add((VerifierStopMessage, message.run, message.struck), signed)
        elif isinstance(message, WorkerMessage):  # A worker's flood of steps must not evict its first qualifying step.
            self._others.add((type(message), signed.signer, message.worker), signed)
        elif not isinstance(message, AuditMessage):  # No participant reads these, and they never expire.
            self._others.add(signed.signer + signed.digest, signed)

    def _is_recorded(self, message: Message) -> bool:
        if isinstance(message, RoundMessage):
            return message.record.total_steps < sum(self._cursors)
        if isinstance(message, StepMessage | VerifierStopMessage) and message.replica < len(self._cursors):
            return message.cursor < self._cursors[message.replica]
        return False


class _Index[K: Hashable]:
    """A size-bounded dictionary of messages. When full, the signer with the most bytes loses its oldest message."""

    def __init__(self) -> None:
        self.messages: dict[K, Signed[Message]] = {}
        self.evicted_cursors: dict[str, int] = {}  # The highest cursor among each signer's evicted messages.
        self._sizes: Counter[str] = Counter()
        self._arrivals: dict[K, int] = {}
        self._counter = itertools.count()

    def list_in_order(self, keys: Iterable[K]) -> list[Signed[Message]]:
        """Return the messages that these keys have, in the order of their arrival."""
        present = [key for key in keys if key in self.messages]
        return [self.messages[key] for key in sorted(present, key=self._arrivals.__getitem__)]

    def add(self, key: K, signed: Signed[Message]) -> None:
        if key not in self.messages:
            self.messages[key] = signed
            self._arrivals[key] = next(self._counter)
            self._sizes[signed.signer] += len(signed.envelope.text)
        while self._sizes.total() > _MAX_CACHED_BYTES:
            ((signer, _),) = self._sizes.most_common(1)
            key, oldest = next(item for item in self.messages.items() if item[1].signer == signer)
            if isinstance(oldest.message, StepMessage):
                self.evicted_cursors[signer] = max(oldest.message.cursor, self.evicted_cursors.get(signer, 0))
            self.remove(key)

    def remove(self, key: K) -> None:
        signed = self.messages.pop(key)
        del self._arrivals[key]
        self._sizes[signed.signer] -= len(signed.envelope.text)
