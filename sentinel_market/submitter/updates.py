"""The signed updates that a job's records commit to, and the file in which a result keeps them.

A record names each worker's latest update, and each update names its predecessor, so walking this hash chain yields
exactly the updates that were paid. `pull` saves them, and `replay` applies them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import Envelope, Message, Signed, UpdateMessage, open_envelope
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.submitter.records import RecordedRound
from sentinel_market.utils.errors import MalformedError

UPDATES_FILE: Final = "updates.jsonl"
# A worker may sign a step again, as after a restart. Verifiers take the first version, but a coordinator can lose
# that order. So up to this many versions of a step are kept.
_MAX_VERSIONS: Final = 4
_MAX_LINE_BYTES: Final = 8192

UpdateIndex = Mapping[str, Signed[UpdateMessage]]
"""Updates by their digests."""


def index_updates(
    messages: Iterable[Signed[Message]], rounds: Sequence[RecordedRound], keys: Mapping[LeaseId, str]
) -> UpdateIndex:
    """Return the updates of recorded steps that the right key has signed. All other messages are skipped.

    Args:
        keys: The address of each worker's signing key.
    """
    recorded = {
        (round_.record.job, replica.run, replica.replica, cursor, worker)
        for round_ in rounds
        for replica in round_.plan.replicas
        for cursor in round_.cursors(replica)
        for worker in replica.members
    }
    num_versions: Counter[object] = Counter()
    updates = {}
    for signed in messages:
        update = signed.message
        if not isinstance(update, UpdateMessage) or signed.signer != keys.get(update.worker):
            continue
        step = (update.job, update.run, update.replica, update.cursor, update.worker)
        if step in recorded and signed.digest not in updates and num_versions[step] < _MAX_VERSIONS:
            num_versions[step] += 1
            updates[signed.digest] = Signed(update, signed.digest, signed.signer, signed.envelope)
    return updates


def recorded_updates(
    updates: UpdateIndex, round_: RecordedRound, replica: ReplicaPlan, *, stage: int
) -> list[Signed[UpdateMessage]]:
    """Return a worker's updates of a round, oldest first. They are found from the newest one, which the record names.

    Raises:
        MalformedError: An update is missing, or they do not lead back to where the round began.
    """
    worker, cursors = replica.members[stage], round_.cursors(replica)
    digest = next((work.newest_update for work in round_.record.work if work.worker == worker), replica.previous[stage])
    newest_first = []
    for cursor in reversed(cursors):
        signed = updates.get(digest)
        if signed is None or (signed.message.worker, signed.message.cursor) != (worker, cursor):
            raise MalformedError(f"the signed update of {worker} for step {cursor + 1} is missing")
        newest_first.append(signed)
        digest = signed.message.previous
    if digest != replica.previous[stage]:
        raise MalformedError(f"the updates of {worker} in record {round_.number} do not follow the record before")
    return newest_first[::-1]


def read_update_file(path: Path) -> Iterator[Signed[Message]]:
    """Read one signed message from each line, and recover its signer. Raises MalformedError."""
    if not path.is_file():
        raise MalformedError(f"{path.name} is missing")
    with path.open("rb") as file:
        while line := file.readline(_MAX_LINE_BYTES):
            yield open_envelope(Envelope.from_bytes(line))
