"""Follow the chain, and keep the event index at its head. `app.py` runs `Indexer.run` in the background."""

import asyncio
import logging
import time
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import lru_cache
from typing import Final

from sentinel_market.coordinator.database.engine import DatabaseEngine
from sentinel_market.coordinator.history.archive import LogArchive
from sentinel_market.coordinator.history.events import JOB_LOGS, PAYOUT_LOGS, interpret_logs
from sentinel_market.coordinator.history.store import IndexStore
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.logs import ChainEvent, LogRange
from sentinel_market.network.chain.rpc import PrunedError, RpcError
from sentinel_market.network.retry import WarningLog
from sentinel_market.network.stalls import BlockClock
from sentinel_market.protocol.history import IndexHead
from sentinel_market.utils.errors import ChainUnavailableError

log = logging.getLogger(__name__)

MAX_BLOCKS: Final = 10_000
"""One request for logs covers at most this many blocks."""
_MAX_READS: Final = 50
"""One step reads at most this many block headers, and as many jobs."""
_MAX_POOLS: Final = 50
"""Only the refunds of this many newest pools are indexed. Anybody can open a pool, and a filter must name each one."""
_MIN_STEP_SECONDS: Final = 0.25
"""The shortest time between the starts of two steps, which limits the load on the node during a catch-up."""
_EVENT_LOGS: Final = frozenset(
    {*JOB_LOGS, *PAYOUT_LOGS, "RoundClosed", "PayMoved", "PaySettled", "PayResolved", "StakeSlashed"}
)
"""The logs that always yield at least one event."""


class Indexer:
    """Copies the contracts' events into the index, in steps of bounded size. Indexers may share a database."""

    def __init__(self, chain: ChainClient, engine: DatabaseEngine) -> None:
        self.blocks = BlockClock(chain.network)
        self._chain = chain
        self._store = IndexStore(engine, chain.network.shared_name, chain.network.deployed_block)
        self.archive = LogArchive(engine, chain.network.shared_name)
        self._range = LogRange(MAX_BLOCKS)
        self._earliest_block = chain.network.deployed_block  # It rises if the node has pruned blocks that we lack.
        self._caught_up_hash = ""  # The chain's head when the index last caught up.
        # A pool's address follows from the factory's nonce, so no reorganization changes the address of a number.
        self._get_refund_event = lru_cache(_MAX_POOLS)(chain.pools.load_refund_event)
        self._warnings = WarningLog(log)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="index")

    async def run(self, poll_seconds: float) -> None:
        """Index new blocks until the task is cancelled. While there are none, a poll is one request to the node."""
        has_failed = False
        while True:
            began_at = time.monotonic()
            try:
                is_caught_up = await asyncio.get_running_loop().run_in_executor(self._thread, self.step)
                has_failed = False
            except Exception as error:  # noqa: BLE001
                # No failure of the chain or the database may end this task.
                if not has_failed:
                    log.warning("The event index cannot be updated now: %s", getattr(error, "orig", error))
                is_caught_up = False
                has_failed = True
            if is_caught_up or has_failed:
                await asyncio.sleep(poll_seconds)
            await asyncio.sleep(began_at + _MIN_STEP_SECONDS - time.monotonic())

    def close(self) -> None:
        """Cancel the queued steps."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    def step(self) -> bool:
        """Index one batch, and return whether the index has caught up. Raises ChainUnavailableError."""
        newest = self._chain.block_number()
        newest_hash = self._chain.block_hash(newest)
        if newest_hash == self._caught_up_hash:
            return True
        if not self._caught_up_hash and not self._chain.network.deployed_hash:
            self._keep_index_of_pruned_blocks()
        head = self._store.open_head()
        if head.block > newest:  # Another coordinator's node is ahead of ours.
            return True
        if head.block_hash != newest_hash:
            self._index_blocks(head, newest)
            head = self._store.open_head()
            if head.block_hash != newest_hash:
                return False
        self.blocks.note_block(head.time)  # `StallService` measures a halt from the arrival of the newest block.
        # Only the state at the newest block is read, because most nodes forget older ones.
        stale = self._store.list_stale_jobs(head, _MAX_READS)
        if stale:
            jobs = {job_id: self._chain.market.find_job(job_id, block=newest) for job_id in stale}
            self._store.put_jobs(head, jobs)
        # A full batch means that more stale jobs may remain.
        if len(stale) == _MAX_READS:
            return False
        self._caught_up_hash = newest_hash
        return True

    def _keep_index_of_pruned_blocks(self) -> None:
        """Go on with the index of release 0.30 if the node lacks its logs. Otherwise a rebuild fills the archive."""
        old_index = self._store.find_index_of_0_30()
        if old_index is None:
            return
        name, first_block = old_index
        with suppress(RpcError):  # Nodes report pruned logs with various errors, or as an empty list.
            if self._fetch_logs(first_block, first_block):
                return
        log.warning(
            "The node lacks the logs of block %d. The index is kept, and only new logs are copied.", first_block
        )
        self._store.adopt(name)

    def _index_blocks(self, head: IndexHead, newest: int) -> None:
        """Index and archive the next blocks, or roll back the last ones after a reorganization."""
        chain = self._chain
        overlap = chain.network.confirmations
        first, last = self._range.plan(head.block, newest, overlap=overlap, earliest=self._earliest_block)
        last_hash = self._find_hash(last, newest)
        head_hash = self._find_hash(head.block, newest) if head.block_hash else ""
        if head_hash and head_hash != head.block_hash:  # A reorganization has replaced the last indexed block.
            self._store.roll_back(head)
            return
        if last < max(first, head.block + 1):  # The chain has changed since the step began.
            return
        try:
            logs = self._range.fetch(self._fetch_with_refunds, first, last)
        except PrunedError:
            self._skip_pruned_blocks(first, last)
            return
        if logs is None:
            return

        overlap_logs = [entry for entry in logs if entry.block <= head.block and entry.name in _EVENT_LOGS]
        missed_transactions = {entry.transaction for entry in overlap_logs}
        if missed_transactions:
            missed_transactions -= self._store.list_transactions(first)
        if missed_transactions:  # An earlier read of the overlap was incomplete, so index those blocks again.
            self._store.roll_back(head)
            return
        blocks = sorted({entry.block for entry in logs if entry.block > head.block})
        if len(blocks) > _MAX_READS:
            last = blocks[_MAX_READS - 1]
            last_hash = chain.block_hash(last)
            self._range.blocks_per_request = min(self._range.blocks_per_request, last - first + 1)
        # The index has no event for a pool's opening, so a missed one cannot be noticed. Archive its block again.
        pool_blocks = {entry.block for entry in logs if entry.name == "PoolOpened" and entry.block <= head.block}
        logs = [entry for entry in logs if head.block < entry.block <= last or entry.block in pool_blocks]
        last_time = chain.reader.block_time(last) if last_hash else head.time
        new_head = IndexHead(block=last, block_hash=last_hash, time=last_time)

        hashes = {(head.block, head_hash), (last, last_hash)}
        hashes.update((entry.block, entry.block_hash) for entry in logs)
        block_times = {entry.block: chain.reader.block_time(entry.block) for entry in logs}
        # If a hash has changed, the chain was reorganized during this step, so the batch is discarded.
        if all(chain.block_hash(block) == block_hash for block, block_hash in hashes if block_hash):
            self.archive.add(logs, block_times)
            self._append(head, new_head, [entry for entry in logs if entry.block > head.block], block_times=block_times)

    def _skip_pruned_blocks(self, first: int, last: int) -> None:
        """Go on with the oldest block whose logs the node has. Otherwise no later record would be archived either."""

        def has_logs(block: int) -> bool:
            try:
                self._fetch_logs(block, block)
            except PrunedError:
                return False
            return True

        earliest = first + bisect_left(range(first, self._chain.block_number() + 1), True, key=has_logs)
        # A node that keeps old headers refuses only the blocks that had our logs, and the search may miss those. So
        # shrink the batch, until each of its blocks can be tried.
        if earliest == first and self._range.blocks_per_request > 1:
            self._range.blocks_per_request = max(1, (last - first) // 16)
        elif earliest == first:
            earliest = max((block + 1 for block in range(first, last + 1) if not has_logs(block)), default=first)
        if earliest > first:
            log.warning("The node has pruned the blocks before %d, so the index may lack their events.", earliest)
            self._earliest_block = earliest

    def _find_hash(self, block: int, newest: int) -> str:
        """Return a block's hash, or "" for an old block that the node lacks. The test chain deletes empty blocks."""
        try:
            return self._chain.block_hash(block)
        except ChainUnavailableError:
            if block >= newest - self._chain.reader.provider.get_lag_blocks():
                raise
            return ""

    def _append(
        self, head: IndexHead, new_head: IndexHead, logs: Sequence[ChainEvent], *, block_times: Mapping[int, int]
    ) -> None:
        job_ids = {entry.args["job"].hex() for entry in logs if "job" in entry.args}
        newest_rounds, next_event_id = self._store.read_newest_rounds(job_ids)
        entries = interpret_logs(
            [entry for entry in logs if "job" in entry.args or entry.name in PAYOUT_LOGS],
            newest_rounds,
            block_times=block_times,
            coordinator=self._chain.deployment.coordinator,
            first_id=next_event_id,
        )
        self._store.append(
            head,
            new_head,
            entries,
            new_jobs={entry.args["job"].hex(): entry.args["number"] for entry in logs if entry.name == "JobPosted"},
            # A ban ends the worker's slots in all jobs, and a removal may end the verifier's jobs.
            affects_all_jobs=any(entry.name in ("StakeSlashed", "VerifierRemoved") for entry in logs),
        )

    def _fetch_logs(self, first: int, last: int) -> list[ChainEvent]:
        reader = self._chain.reader
        market = reader.get_contract("Market").events
        vault = reader.get_contract("StakeVault").events
        events = [
            *(market[name] for name in JOB_LOGS),
            market.RoundClosed,
            market.PayMoved,
            market.PaySettled,
            market.PayResolved,
            reader.get_contract("Court").events.StakeSlashed,
            vault.Credited,
            vault.Withdrawn,
            reader.get_contract("VerifierRegistry").events.VerifierRemoved,
            reader.get_contract("PoolFactory").events.PoolOpened,
        ]
        return reader.logs.fetch(events, first_block=first, last_block=last)

    def _fetch_with_refunds(self, first: int, last: int) -> list[ChainEvent]:
        """Return `_fetch_logs` and the pools' refunds, in the order of the chain.

        A node may limit the addresses in a filter. So the pools get a request of their own, which may fail.
        """
        logs = self._fetch_logs(first, last)
        numbers = range(1, self._chain.pools.pool_count() + 1)[-_MAX_POOLS:]
        if events := [self._get_refund_event(number) for number in numbers]:
            try:
                logs += self._chain.reader.logs.fetch(events, first_block=first, last_block=last)
            except RpcError as error:
                self._warnings.warn(f"The page may lack some refunds of pools: {error}")
        return sorted(logs, key=lambda entry: (entry.block, entry.log["logIndex"]))
