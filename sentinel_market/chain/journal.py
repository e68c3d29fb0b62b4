"""The nonce journal: every transaction is on disk before it is on the wire.

A process that dies between signing and the receipt must neither send the same intent twice nor leave a gap in
its nonces. So (nonce, intent, hash, raw transaction) is committed with an fsync first; at the next start what is
unfinished is looked up on the chain, and sent again where the chain has forgotten it. A transaction keeps its nonce and
its entry when its fee is raised, so at most one of its versions can be mined.

What a contract would take a second time, such as a deposit, is also marked as untold, until whoever asked for it knows
its end: asked for again before that, it is the same wish.

One journal a (chain, sender). ``exclusive`` spans nonce choice to sending, across the threads and processes of a
machine: a person may run ``sentinel slot exit`` beside the worker whose hot key it uses.
"""

from __future__ import annotations

import fcntl
import os
import sqlite3
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from sentinel_market.errors import ConfigError
from sentinel_market.machine import database_trouble

State = Literal["prepared", "mined", "reverted", "dropped"]

_MEMORY: Final = Path(":memory:")
_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS tx (
  hash TEXT PRIMARY KEY,
  nonce INTEGER NOT NULL,
  intent TEXT NOT NULL,
  target TEXT NOT NULL,
  data BLOB NOT NULL,
  raw BLOB NOT NULL,
  state TEXT NOT NULL CHECK (state IN ('prepared', 'mined', 'reverted', 'dropped')),
  block INTEGER,
  created REAL NOT NULL
);
CREATE TABLE IF NOT EXISTS untold (hash TEXT PRIMARY KEY);
CREATE TABLE IF NOT EXISTS replacement (hash TEXT PRIMARY KEY, original TEXT NOT NULL);
"""


@dataclass(frozen=True, slots=True)
class Entry:
    """One transaction: ``hash`` is of its first version, ``raw`` is its newest. ``intent`` says what it is for."""

    hash: str
    nonce: int
    intent: str
    target: str
    data: bytes
    raw: bytes
    state: State = "prepared"
    block: int | None = None
    created: float = 0.0
    """Unix seconds; 0: now."""


class Journal:
    """Transactions of one sender on one chain, in one SQLite file. ConfigError for a file that is damaged, OSError for
    one that the disk does not take or give. Without a path it is kept in memory."""

    def __init__(self, path: Path = _MEMORY) -> None:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        self.path = path
        self._thread_lock = threading.RLock()
        try:
            self._db = sqlite3.connect(path, check_same_thread=False, timeout=30)
            self._db.execute("PRAGMA journal_mode=WAL")
            self._db.execute("PRAGMA synchronous=FULL")  # the point of a journal: on disk when commit returns
            self._db.executescript(_SCHEMA)
            self.unfinished()  # reads every page that matters now
        except sqlite3.Error as error:
            if (trouble := database_trouble(error, path)) is not None:
                raise trouble from None
            raise ConfigError(
                f"the journal of transactions {path} is damaged ({error}). Move it away and try again: a new one is "
                "made. What it held is on chain, or is lost before it was sent: look at the account first (`sentinel "
                "stake show`, `sentinel slot list`) and repeat only what is missing"
            ) from None

    @classmethod
    def open(cls, directory: Path, chain_id: int, genesis: bytes, sender: str) -> Journal:
        """The journal of ``sender``. The genesis hash is in the name: a local chain that was started anew has the same
        chain id and knows nothing of the old one's nonces."""
        return cls(directory / f"{chain_id}-{genesis[:4].hex()}-{sender.lower()}.sqlite3")

    def close(self) -> None:
        """Close the file."""
        self._db.close()

    @contextmanager
    def exclusive(self) -> Iterator[None]:
        """One sender of transactions at a time, over all threads and processes of this machine."""
        with self._thread_lock:
            if self.path == _MEMORY:
                yield
                return
            fd = os.open(self.path.with_suffix(".lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                fcntl.flock(fd, fcntl.LOCK_EX)
                yield
            finally:
                os.close(fd)

    def prepare(self, entry: Entry, *, untold: bool = False) -> None:
        """Record a signed transaction; durable when this returns. One that was refused may be signed again."""
        with self._writing():
            if untold:
                self._db.execute("REPLACE INTO untold VALUES (?)", (entry.hash,))
            self._db.execute(
                "REPLACE INTO tx (hash, nonce, intent, target, data, raw, state, created) VALUES (?,?,?,?,?,?,?,?)",
                (
                    entry.hash,
                    entry.nonce,
                    entry.intent,
                    entry.target,
                    entry.data,
                    entry.raw,
                    "prepared",
                    entry.created or time.time(),
                ),
            )

    def replace(self, original: str, tx_hash: str, raw: bytes) -> None:
        """Record a version with a higher fee; durable when this returns."""
        with self._writing():
            self._db.execute("REPLACE INTO replacement VALUES (?, ?)", (tx_hash, original))
            self._db.execute("UPDATE tx SET raw = ? WHERE hash = ?", (raw, original))

    def versions(self, original: str) -> list[str]:
        """The hashes under which a transaction may be mined."""
        with self._thread_lock:
            rows = self._db.execute("SELECT hash FROM replacement WHERE original = ?", (original,)).fetchall()
        return [original, *(row[0] for row in rows)]

    def reopen(self, tx_hash: str) -> None:
        """Record that a reorganisation undid a transaction. Whoever asks for the same again means this one."""
        with self._writing():
            self._db.execute("REPLACE INTO untold VALUES (?)", (tx_hash,))
            self._db.execute("UPDATE tx SET state = 'prepared', block = NULL WHERE hash = ?", (tx_hash,))

    def finish(self, tx_hash: str, state: State, block: int | None = None) -> None:
        """Record how a transaction ended."""
        with self._writing():
            self._db.execute("UPDATE tx SET state = ?, block = ? WHERE hash = ?", (state, block, tx_hash))

    def told(self, tx_hash: str) -> None:
        """Record that whoever asked for a transaction knows its end."""
        with self._writing():
            self._db.execute("DELETE FROM untold WHERE hash = ?", (tx_hash,))

    def untold(self, target: str, intent: str) -> list[Entry]:
        """What was sent to ``target`` with this intent, did not fail, and has an end that nobody was told."""
        where = "hash IN untold AND state IN ('prepared', 'mined') AND target = ? AND intent = ?"
        return self._select(f"WHERE {where} ORDER BY nonce", target, intent)

    def unfinished(self) -> list[Entry]:
        """Transactions whose end is not known, by nonce."""
        return self._select("WHERE state = 'prepared' ORDER BY nonce")

    def mined_from(self, nonce: int) -> list[Entry]:
        """Transactions that were seen in a block, from this nonce on."""
        return self._select("WHERE block IS NOT NULL AND nonce >= ? ORDER BY nonce", nonce)

    def entries(self) -> list[Entry]:
        """Everything, by nonce."""
        return self._select("ORDER BY nonce, created")

    def next_nonce(self, chain_nonce: int) -> int:
        """The nonce to use: past the chain's, which a node may have late, and past everything that was not dropped."""
        last = self._select("WHERE state != 'dropped' ORDER BY nonce DESC LIMIT 1")
        return max([chain_nonce, *(entry.nonce + 1 for entry in last)])

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            with self._thread_lock, self._db:
                yield
        except sqlite3.Error as error:
            raise database_trouble(error, self.path) or error from None

    def _select(self, clause: str, *values: str | int) -> list[Entry]:
        with self._thread_lock:
            rows = self._db.execute(
                f"SELECT hash, nonce, intent, target, data, raw, state, block, created FROM tx {clause}", values
            ).fetchall()
        return [Entry(*row) for row in rows]
