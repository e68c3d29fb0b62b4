"""Count each verifier's owed and proven audits, for the page, the metrics and `sentinel network reports`.

A background task reads the new records from the event index, and the new proofs from the feeds, which take only valid
proofs. It also reads the workers' positions from the chain, and counts the reports without a ruling. Requests just read
its results, so visitors cause no counting.

The counts are only in memory, so a restart or a reorganization just counts again, and coordinators need no leader.
"""

import asyncio
import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from pydantic import ValidationError

from sentinel_market.coordinator.database.database import Database
from sentinel_market.coordinator.history.queries import History
from sentinel_market.coordinator.services.jobs import parse_stored_job_file
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.protocol.history import AuditTotals, Round
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.messages import PROOFS_TOPIC, AuditMessage
from sentinel_market.protocol.settlement import Position
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.version import PROTOCOL_VERSION
from sentinel_market.verification.ledger import AuditLedger, AuditTally, count_due_records
from sentinel_market.verification.proofs import open_proof

log = logging.getLogger(__name__)

RECENT_SECONDS: Final = 604_800
"""A job counts for its verifier until a week after its end and its last settlement."""
_NEWEST_ROUNDS: Final = 100
"""The first count of a job reads all its rounds. Later counts read only this many of the newest rounds."""
_PAUSE_FACTOR: Final = 9
"""After counting a job, the task pauses this many times as long. So counting takes about a tenth of the time."""
_MAX_PAUSE_SECONDS: Final = 10


@dataclass
class JobAudits:
    """The audits of one job.

    Attributes:
        verifier: The account of the job's verifier.
        newest_round: The last round in the ledger.
        unnoted: The number of each record whose message the ledger lacks, by the record's digest.
        feed_position: The ledger has the proofs up to this position of the feed.
        is_complete: Whether the ledger has had all stored records and proofs. It stays as long as the job's feed.
        tally: It is None until then, and unless the job is recent and of this protocol.
        replayed_steps: The result of `count_replayed_steps`, or None until the ledger is complete.
        positions: The workers' positions at the block of `read_job`.
        unruled_reports: The number of reports without a ruling.
    """

    verifier: str
    ledger: AuditLedger
    newest_round: Round | None = None
    unnoted: dict[str, int] = field(default_factory=dict)
    feed_position: int = 0
    is_complete: bool = False
    tally: AuditTally | None = None
    replayed_steps: int | None = None
    positions: Sequence[Position] = ()
    read_job: Job | None = None
    unruled_reports: int = 0


class AuditService:
    """Follows the audits of the stored jobs. Only `run` writes, and any thread may read.

    Attributes:
        jobs: The audits of each job, by its number.
    """

    def __init__(self, database: Database, history: History, chain: ChainClient) -> None:
        self.jobs: dict[int, JobAudits] = {}
        self._database = database
        self._history = history
        self._chain = chain

    def count_unruled_reports(self) -> int:
        """Return the number of reports without a ruling in the recent jobs."""
        return sum(audits.unruled_reports for audits in list(self.jobs.values()))

    def sum_audits(self, verifier: str) -> AuditTotals:
        """Return a verifier's totals over the recent jobs."""
        jobs = list(self.jobs.values())  # The background task may add a job meanwhile.
        tallies = [audits.tally for audits in jobs if audits.tally and audits.verifier == verifier]
        return AuditTotals(
            owed=sum(tally.owed for tally in tallies),
            proven=sum(tally.proven for tally in tallies),
            overdue=sum(tally.overdue for tally in tallies),
        )

    async def run(self) -> None:
        """Count the jobs in turn, until the task is cancelled."""
        while True:
            try:
                stored = await asyncio.to_thread(self._history.list_accepted)
                for number in self.jobs.keys() - {job.number for job in stored}:
                    del self.jobs[number]
                for job in stored:
                    start = time.monotonic()
                    await asyncio.to_thread(self.count, job)
                    await asyncio.sleep(min(_PAUSE_FACTOR * (time.monotonic() - start), _MAX_PAUSE_SECONDS))
            except Exception as error:  # noqa: BLE001
                # No failure of the chain or the database may end this task.
                log.warning("The audits cannot be counted now: %s", getattr(error, "orig", error))
                await asyncio.sleep(_MAX_PAUSE_SECONDS)
            await asyncio.sleep(1)

    def count(self, job: Job) -> None:
        """Read a job's new records, and one page of its new proofs, so that a long job does not hold up the others."""
        is_old = job.is_settled and job.time >= job.retained_from + RECENT_SECONDS
        audits = self.jobs.get(job.number)
        if is_old and audits and audits.is_complete:
            audits.tally = None
            audits.unruled_reports = 0
            return
        spec = parse_stored_job_file(self._database.jobs.get_file(job.id), job.terms)
        if spec is None:
            return
        audits = self.jobs.setdefault(job.number, JobAudits(job.terms.verifier, AuditLedger(spec)))
        owes_audits = not is_old and spec.version == PROTOCOL_VERSION  # No verifier serves an earlier protocol.
        if owes_audits:
            audits.unruled_reports = len(self._history.list_unruled_reports(job.id))

        # A proof is sent before its settlement, so the positions are read first.
        if audits.read_job is None or audits.read_job.payroll != job.payroll:
            current = self._chain.market.get_job(job.id)  # The node may have forgotten the state at the indexed block.
            audits.positions = self._chain.market.list_job_positions(current)
            audits.read_job = current

        known = audits.newest_round
        rounds = self._history.list_rounds(job.id, limit=_NEWEST_ROUNDS if known else None)
        if known in rounds:
            rounds = rounds[: rounds.index(known)]
        elif known:  # A reorganization has replaced that round, or it is too far back. The next count starts again.
            del self.jobs[job.number]
            return
        for entry in reversed(rounds):
            audits.ledger.add_record(entry)
            audits.unnoted[entry.digest] = entry.number + 1
            audits.newest_round = entry
        # After the loss of a feed, a message can arrive later than its record.
        for digest in audits.unnoted.keys() & self._database.progress.list_noted_records(job.id):
            if message := self._database.progress.get_noted_round(job.id, digest):
                audits.ledger.add_round_message(audits.unnoted.pop(digest), message)

        page = self._database.messages.read_page(job.id, audits.feed_position, PROOFS_TOPIC)
        for text, _ in page.envelopes:
            with suppress(ValidationError, MalformedError):  # An earlier protocol can have other messages.
                proof = AuditMessage.model_validate_json(text)
                audits.ledger.add_proof(proof, open_proof(proof))
        audits.feed_position = page.position
        # The index may still lack the record of an update whose pass the positions count.
        num_records = audits.newest_round.number + 1 if audits.newest_round else 0
        if page.more or num_records < audits.read_job.rounds:
            return
        audits.is_complete = True
        audits.replayed_steps = audits.ledger.count_replayed_steps()
        if owes_audits:
            passes = {position.worker: position.passes for position in audits.positions}
            accounts = self._history.list_workers(job.id)
            audits.tally = audits.ledger.tally(passes, accounts, due_records=count_due_records(job))
