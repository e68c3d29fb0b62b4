"""From a signed step record to money. It needs only this machine's disk and the chain. Amounts are base units."""

from __future__ import annotations

import itertools
import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.duties import settle_job
from sentinel_market.chain.eip712 import keccak256
from sentinel_market.chain.job_escrow import PostedRecord, posted_amounts
from sentinel_market.chain.logs import EventHistory
from sentinel_market.chain.transaction import Receipt
from sentinel_market.domain.amounts import show_amount
from sentinel_market.domain.cheque import Cheque
from sentinel_market.domain.merkle import pay_tree
from sentinel_market.domain.messages import StepRecord
from sentinel_market.errors import Rejected
from sentinel_market.machine import write_whole
from sentinel_market.waiting import cycle
from sentinel_market.wire.signed import record_from_json, record_to_json

log = logging.getLogger(__name__)

_LOOKS_PER_WINDOW: Final = 10
_LOOKS_PER_CLAIM: Final = 5
"""While the job runs, the other looks only ask whether it has ended."""
_CLAIMS_PER_BUDGET: Final = 10
"""While the job runs, pay is claimed once the unclaimed pay of all is the budget divided by this."""
_LONGEST_PAUSE: Final = 300.0


def cheque_path(home: Path, deployment: str, job_id: int, account: str) -> Path:
    """Where an account keeps its last cheque of a job. ``deployment``: ``ChainClient.label``."""
    return home / "cheques" / deployment / f"job-{job_id}-{account}.json"


def store_cheque(path: Path, cheque: Cheque) -> None:
    """Replace the file. A crash leaves the old cheque or the new one. Raises OSError."""
    content = {
        "record": record_to_json(cheque.record),
        "amounts": {account: str(amount) for account, amount in cheque.amounts.items()},
        "signatures": {seat: signature.hex() for seat, signature in cheque.signatures.items()},
    }
    write_whole(path, json.dumps(content))


def load_cheque(path: Path) -> Cheque | None:
    """None if there is none. A damaged file is logged and counts as none, because posted records pay without it."""
    try:
        content = json.loads(path.read_bytes())
        amounts = {account: int(amount) for account, amount in content["amounts"].items()}
        record = record_from_json(StepRecord, content["record"])
        if pay_tree(record.job_id, amounts, keccak256).root != record.pay_root:
            raise ValueError("its amounts are not those that were signed")
        signatures = {int(seat): bytes.fromhex(signature) for seat, signature in content["signatures"].items()}
        return Cheque(record, amounts, signatures)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        log.error("the cheque %s cannot be read (%s); any worker or verifier of the job has a copy", path, error)
        return None


class Undrawn(NamedTuple):
    """Pay that a signed record promises and the account has not drawn. ``lost``: it never will."""

    amount: int
    reason: str
    lost: bool = False


class Cashier:
    """The pay of one account in one job. Any key may send: the money goes to the account.

    Each method reads the chain and does only what is still due. All block, and raise ChainUnavailable."""

    def __init__(self, client: ChainClient, job_id: int, account: str, path: Path, say: Callable[[str], None]) -> None:
        """``path``: of the account's cheque. ``say`` shows one line to the user."""
        self._client, self._job_id, self._account, self._path, self._say = client, job_id, account, path, say
        job = client.market.job(job_id)
        params = client.params.get(job.params_version)
        self._tail = params.evidence_tail
        self.pause = min(_LONGEST_PAUSE, max(1.0, min(self._tail, params.objection_window) / _LOOKS_PER_WINDOW))
        """Seconds between two looks, so that no deadline is missed."""
        self._looks = itertools.count()
        self._history = EventHistory(client, client.block_at(job.posted_at))

    def look(self) -> bool:
        """Post and claim what is due. Call it every ``pause`` seconds. Returns True when no more pay can come."""
        escrow, job_id = self._client.escrow, self._job_id
        job = self._client.market.job(job_id)
        if job.state in ("open", "active"):
            if next(self._looks) % _LOOKS_PER_CLAIM:
                return False
            if self._client.now() >= job.claim_deadline:
                settle_job(self._client, job_id)  # closes it when that is due: all its verifiers may be gone
            # Each claim costs gas. But a false record can take what is undrawn, so that must stay small.
            money = escrow.money(job_id)
            if _CLAIMS_PER_BUDGET * (money.paid - money.claimed) >= money.budget:
                cycle([self._draw_and_say])
            return False
        more_records = self._takes_records()
        cycle([self.post, self._draw_and_say])
        if more_records:
            return False
        if (left := self.undrawn()) and left.lost:
            self._say(f"{show_amount(left.amount)} of job {job_id} cannot be drawn: {left.reason}")
        return left is None or left.lost

    def post(self) -> None:
        """Post the stored cheque if it pays the account more than any posted record. Raises Rejected."""
        cheque = load_cheque(self._path)
        if cheque is None or not self._takes_records():
            return
        drawn = self._drawn()
        if self._leaf(cheque) <= max(map(self._leaf, self._records_above(drawn)), default=drawn):
            return
        try:
            self._client.escrow.post(cheque)
        except Rejected as error:
            if error.name != "RecordKnown":  # somebody else was faster
                raise

    def draw(self) -> tuple[int, Receipt] | None:
        """Claim from the active record that pays most. Returns the amount; None if there is none. Raises Rejected."""
        escrow, drawn = self._client.escrow, self._drawn()
        keep = escrow.keep_of(self._job_id, self._account).keep
        for record in self._records_above(drawn) if keep > drawn else ():
            try:
                if record.state == "active":
                    return min(self._leaf(record), keep) - drawn, escrow.claim(record, self._account)
            except Rejected as error:
                if error.name != "TotalExceeded":  # then the job may still have enough for a smaller leaf
                    raise
        return None

    def undrawn(self) -> Undrawn | None:
        """What is left, and why; None if the account has drawn all that any record gives it."""
        client, drawn, cheque = self._client, self._drawn(), load_cheque(self._path)
        records = self._records_above(drawn)
        amount = max([self._leaf(cheque) if cheque else 0, *map(self._leaf, records)]) - drawn
        if amount <= 0:
            return None
        cap = client.escrow.keep_of(self._job_id, self._account)
        if cap.keep <= drawn:
            if cap.convicted:
                return Undrawn(amount, "a quorum convicted the account, so it keeps only its earlier pay", lost=True)
            return Undrawn(amount, "a case against the account is open; see `sentinel case list`")
        best = next((record for record in records if record.state != "void"), None)
        if best is None:
            if self._takes_records():
                return Undrawn(amount, f"the cheque {self._path} is not posted yet")
            reason = "a quorum of its verifiers was slashed" if records else "the cheque was not posted in time"
            return Undrawn(amount, reason, lost=True)
        money = client.escrow.money(self._job_id)
        if money.settled and min(self._leaf(best), cap.keep) - drawn > money.paid - money.claimed:
            return Undrawn(amount, "the job's money went to others, or back to the submitter after 180 days", lost=True)
        if best.state == "held":
            return Undrawn(amount, "a case about a false record is open; see `sentinel case list`")
        return Undrawn(amount, f"the record of step {best.step} pays in {max(0, best.active_at - client.now())} s")

    def _draw_and_say(self) -> None:
        if drawn := self.draw():
            self._say(f"received {show_amount(drawn[0])} of pay for job {self._job_id}")

    def _leaf(self, record: Cheque | PostedRecord) -> int:
        return record.amounts.get(self._account, 0)

    def _drawn(self) -> int:
        return self._client.escrow.claimed(self._job_id, self._account)

    def _takes_records(self) -> bool:
        job = self._client.market.job(self._job_id)
        in_time = job.state == "active" or (job.state == "closing" and self._client.now() < job.closing_at + self._tail)
        return in_time and self._client.escrow.cover(self._job_id) > 0

    def _records_above(self, amount: int) -> list[PostedRecord]:
        """The posted records whose leaf for the account is above ``amount``, the largest first."""
        posted = self._history.named("RecordPosted")
        newest = {one.args["recordId"]: one for one in posted if one.args["jobId"] == self._job_id}
        events = (event for event in newest.values() if posted_amounts(event).get(self._account, 0) > amount)
        records = [record for record in map(self._client.escrow.record, events) if record.active_at]
        return sorted(records, key=lambda record: (self._leaf(record), record.total), reverse=True)
