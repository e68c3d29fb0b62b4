"""Reads the chain's events into the store: in order, once, confirmed, with a cursor that moves with them.
After a reorganisation the cursor goes back to the last block that the chain still has.

Whatever goes wrong is remembered for ``/healthz`` and tried again: no answer of a node, and no event, stops the index.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping
from typing import Any, Final

from sentinel_market.chain.logs import UNREADABLE, ChainEvent, EventSource, Reorganised, read_next
from sentinel_market.chain.rpc import POOL_LAG
from sentinel_market.errors import ChainUnavailable, SentinelError
from sentinel_market.store import Store, UnitOfWork

_LOG: Final = logging.getLogger(__name__)
CHUNK_BLOCKS: Final = 2_000
REFRESH_SECONDS: Final = 0.1
"""Strangers' requests make the chain be asked this often at most."""
JOB_STATES: Final = ("None", "Open", "Active", "Closing", "Settled", "Cancelled")


def _plain(value: Any) -> Any:
    """Arguments as JSON holds them: bytes as 0x hex."""
    if isinstance(value, bytes):
        return "0x" + value.hex()
    if isinstance(value, Mapping):
        return {str(key): _plain(one) for key, one in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(one) for one in value]
    return value


def _row(event: ChainEvent) -> dict[str, Any]:
    return {
        "block": event.block,
        "log_index": event.log_index,
        "tx": event.tx_hash,
        "contract": event.contract,
        "name": event.name,
        "job_id": event.args.get("jobId"),
        "args": _plain(event.args),
    }


class Indexer:
    """Moves the cursor. ``tick`` may be called from any thread; two never run at once."""

    def __init__(
        self,
        store: Store,
        source: EventSource,
        *,
        first_block: int,
        confirmations: int,
    ) -> None:
        self._store, self._source = store, source
        self._first_block, self._confirmations = first_block, confirmations
        self._lock = threading.Lock()
        self.head: int | None = None
        self.problem: str | None = None
        """The trouble of the last tick; None when it went well."""
        self._looks = 0
        self._looked = -REFRESH_SECONDS

    def tick(self) -> int:
        """Index what is there; returns the number of new events. Raises nothing: ``problem`` tells what to wait for."""
        with self._lock:
            return self._tick()

    def _tick(self) -> int:
        self._looks += 1
        self._looked = time.monotonic()
        try:
            added = self._advance()
        except Exception as error:  # noqa: BLE001  # whatever it is, the next look may be better
            known = isinstance(error, SentinelError)
            problem = str(error) if known else f"{type(error).__name__}: {error}".splitlines()[0]
            if problem != self.problem:
                _LOG.warning("the chain cannot be indexed, trying again: %s", problem, exc_info=not known)
            self.problem = problem
            return 0
        self.problem = None
        return added

    def refresh(self) -> None:
        """Index what the chain holds at this moment: a seat may have been taken just now. A look that began before does
        not count; who waits together shares one."""
        looks = self._looks
        with self._lock:
            if self._looks > looks:
                return
            time.sleep(max(0.0, self._looked + REFRESH_SECONDS - time.monotonic()))
            self._tick()

    def _advance(self) -> int:
        self.head = self._source.block_number()
        with self._store.read() as unit:
            cursor, parent = unit.events.cursor(), unit.events.cursor_hash()
        if cursor is not None and self.head < cursor - POOL_LAG:
            raise ChainUnavailable(
                f"block {cursor} was indexed, but the RPC endpoint does not have it: its node is behind, or of another "
                "chain. The index goes on by itself when it is there again"
            )
        target = self.head - self._confirmations
        start = self._first_block if cursor is None else cursor + 1
        added = 0
        while start <= target:
            try:
                events, end, parent = read_next(self._source, start, parent, target, CHUNK_BLOCKS)
            except Reorganised as error:
                _LOG.warning("%s; its events are read again", error)
                self._rewind()
                return added + self._advance()
            with self._store.write() as unit:
                for row in map(_row, events):
                    try:
                        _apply(unit, row)
                        added += unit.events.add([row])
                    except (ArithmeticError, LookupError, TypeError, ValueError):  # no value that the store can hold
                        passed = {"name": UNREADABLE, "job_id": None, "args": {"event": row["name"]}}
                        added += unit.events.add([{**row, **passed}])
                unit.events.set_cursor(end, parent)
            start = end + 1
        return added

    def _rewind(self) -> None:
        with self._store.read() as unit:
            known = unit.events.block_hashes()
        kept = next((block for block, found in known.items() if self._source.block_hash(block) == found), -1)
        with self._store.write() as unit:
            unit.events.forget_after(kept)
            unit.jobs.clear()
            for row in unit.events.all():
                _apply(unit, row)


def _apply(unit: UnitOfWork, row: Mapping[str, Any]) -> None:
    """The few events that the list of jobs is made of."""
    args = row["args"]
    if row["name"] == "JobPosted":
        digest = str(args["specDigest"]).removeprefix("0x")
        unit.jobs.posted(
            row["job_id"], args["submitter"], digest, int(args["budget"]), row["block"], str(args.get("uri", ""))[:500]
        )
    elif row["name"] == "JobStateChanged":
        state = int(args["state"])
        unit.jobs.set_state(row["job_id"], JOB_STATES[state] if state < len(JOB_STATES) else str(state))
