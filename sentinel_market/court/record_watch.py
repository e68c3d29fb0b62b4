"""Checks each posted step record of a job, and complains about a false one while it does not pay yet."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from sentinel_market.cashing import load_cheque
from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.duties import attempt, end_case
from sentinel_market.court.log import CourtLog
from sentinel_market.domain.false_record import SignedPay, why_false
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import Rejected


class RecordWatch:
    """For a worker, a seat or the submitter. It judges by the arbitrators' function before it risks a bond."""

    def __init__(
        self,
        client: ChainClient,
        job_id: int,
        spec: JobSpec,
        account: str | None,
        say: Callable[[str], None],
        cheque_path: Path | None = None,
    ) -> None:
        """``client`` sends for ``account``; with no account the watch only warns. ``cheque_path``: of the account's
        last cheque. Raises ChainUnavailable."""
        self._client, self._job_id, self._spec, self._account = client, job_id, spec, account
        self._say, self._cheque_path = say, cheque_path
        self._log = CourtLog(client, client.block_at(client.market.job(job_id).posted_at))
        self._seats: list[str] = []
        self._past: set[bytes] = set()
        """Records about which no complaint is possible any more."""
        self._said: set[str] = set()

    def look(self) -> None:
        """Do what is due now (blocking). Raises ChainUnavailable."""
        self._log.poll()
        records = self._log.records[self._job_id]
        if records and not self._seats:
            self._seats = [seat.account for seat in self._client.seats.of_job(self._job_id)]
        for record_id in [one for one in reversed(records) if one not in self._past]:
            try:
                if self._check(record_id):
                    return  # that case holds all records that do not pay yet, and its end voids them
            except Rejected as error:
                self._say_once(f"the complaint about the record 0x{record_id.hex()} was refused: {error}")
                return  # mostly somebody was faster; a second case would cost another fee

    def _check(self, record_id: bytes) -> bool:
        """Complain about a false record, or end its decided case. Returns True if it is false and not ruled on yet."""
        client, records = self._client, self._log.records[self._job_id]
        accused = (self._job_id, 0, 0, ViolationKind.FALSE_RECORD, record_id)
        case = client.court.case(client.court.case_id(*accused))
        signers, state = client.escrow.standing(record_id)
        record = replace(records[record_id], signers=frozenset(case.accused_seats or signers))
        name = f"the record of step {record.step} of job {self._job_id}"
        if case.state not in ("none", "arbitrating"):
            case, ended = end_case(client, case)
            if ended:
                self._past.add(record_id)
                self._say(f"the case about {name} is over: {case.outcome}")
            return False
        own = any(self._seats[seat] == self._account for seat in record.signers)
        if own or (case.state == "none" and state not in ("none", "waiting")):
            self._past.add(record_id)
            return False
        reason = why_false(self._spec, self._seats, record, records.values())
        if reason is None and self._post_contradiction(record):
            self._log.poll()
            reason = why_false(self._spec, self._seats, record, records.values())
        if reason is not None:
            self._say_once(f"{name} is false: {reason}")
            if case.state == "none" and self._account is None:
                self._say_once(f"to stop it: `sentinel case complain NAME {self._job_id} --record 0x{record_id.hex()}`")
            elif case.state == "none":
                client.court.complain(*accused, bytes(32))
                self._say(f"complained about it; the arbitrators decide in case 0x{case.case_id.hex()[:12]}")
        return reason is not None

    def _post_contradiction(self, record: SignedPay) -> bool:
        """Post the own cheque if it proves the record false: arbitrators look only at the chain."""
        cheque = None if self._cheque_path is None else load_cheque(self._cheque_path)
        if cheque is None:
            return False
        workers = self._log.workers[self._job_id]
        own = SignedPay(cheque.record.step, cheque.amounts, frozenset(cheque.signatures), workers)
        # The log is some blocks behind, so it may not know a new worker yet whom the cheque pays.
        known = own.amounts.keys() <= {*self._seats, *(account for account, _ in workers)}
        proves = known and why_false(self._spec, self._seats, record, [own]) is not None
        return proves and attempt(self._client.escrow.post, cheque)

    def _say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._say(text)
