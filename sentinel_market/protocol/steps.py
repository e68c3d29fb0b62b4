"""Which local steps of a pipeline count. The stages and the verifier apply this rule to the same feed, and so agree.

A step counts if the messages of all stages precede the replica's first stop in the feed, and their digests agree.
A stage applies a step only once it counts. A replica of one stage has nothing to agree on, and sends no such messages.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Final

from sentinel_market.protocol.messages import LocalStepMessage, Signed, StopMessage, VerifierStopMessage
from sentinel_market.protocol.rounds import ReplicaPlan

EARLIEST_STOP: Final = 1 / 2
"""A stage that neither leaves nor gets NaN stops no earlier than after this share of the round's stated time."""

FIRST_UPLOAD_SHARE: Final = 1 / 4
"""Until a worker has timed an upload, it keeps this share of the round's stated time for its upload."""

SignedDigests = Signed[LocalStepMessage]
RoundEvent = Signed[LocalStepMessage | StopMessage | VerifierStopMessage]
ReadStep = Callable[[int], Sequence[RoundEvent]]
"""Given a cursor, returns each stage's first message about that step, and the replica's stops, in the feed's order."""


class StepCounter:
    """Counts the steps of one replica in one round.

    Attributes:
        counted: For each step that counts, the message of each stage.
        pending: The messages of the next step that have arrived before any stop, by stage.
        stop: The replica's first stop, or None.
    """

    def __init__(self, plan: ReplicaPlan, read_step: ReadStep) -> None:
        self.counted: list[tuple[SignedDigests, ...]] = []
        self.pending: dict[int, SignedDigests] = {}
        self.stop: StopMessage | VerifierStopMessage | None = None
        self._plan = plan
        self._read_step = read_step

    @property
    def num_steps(self) -> int:
        """The number of steps that count so far."""
        return len(self.counted)

    @property
    def is_final(self) -> bool:
        """Whether no further step can count."""
        return self.stop is not None or self.num_steps == self._plan.steps

    def update(self) -> None:
        """Take in the messages that have arrived since the last call."""
        num_stages = len(self._plan.members)
        while not self.is_final:
            self.pending, stop = self._read_next_step()
            messages = tuple(self.pending[stage] for stage in sorted(self.pending))
            if len(messages) < num_stages or not self._agree(messages):
                self.stop = stop
                return
            self.counted.append(messages)
            self.pending = {}

    def follows_previous(self, stage: int) -> bool:
        """Return whether a stage's pending message names that stage's previous message.

        The first message names the stage's weights instead, which only the verifier checks.
        """
        return not self.counted or self.pending[stage].message.previous == self.counted[-1][stage].digest

    def _read_next_step(self) -> tuple[dict[int, SignedDigests], StopMessage | VerifierStopMessage | None]:
        """Return the next step's messages that precede the first stop, and that stop."""
        messages: dict[int, SignedDigests] = {}
        for signed in self._read_step(self._plan.cursor + self.num_steps):
            message = signed.message
            if not isinstance(message, LocalStepMessage):
                return messages, message
            stage = self._plan.members.index(message.worker)
            messages[stage] = Signed(message, signed.digest, signed.signer, signed.envelope)
        return messages, None

    def _agree(self, messages: Sequence[SignedDigests]) -> bool:
        for earlier, later in pairwise(signed.message for signed in messages):
            if earlier.sent.forward is None or earlier.sent.forward != later.received.forward:
                return False
            if later.sent.backward is None or later.sent.backward != earlier.received.backward:
                return False
        return all(self.follows_previous(stage) for stage in range(len(messages)))
