"""A seat's log on disk: the decided steps, and the entries of the step that is open. SQLite makes each write atomic."""

from __future__ import annotations

import errno
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from blake3 import blake3

from sentinel_market.errors import Fatal
from sentinel_market.wire import relay_pb2 as pb

FILE_NAME = "log.sqlite"
_SETTINGS = "PRAGMA journal_mode = TRUNCATE; PRAGMA synchronous = FULL;"
"""No write-ahead file: if that is lost or damaged, SQLite shows an older log, and the seat would vote again."""
_SCHEMA = """
BEGIN;
CREATE TABLE decided (step INTEGER PRIMARY KEY, data BLOB NOT NULL);
CREATE TABLE entries (step INTEGER NOT NULL, data BLOB NOT NULL);
CREATE TABLE complete_from (step INTEGER NOT NULL);
COMMIT;
"""


class Log:
    """All methods raise OSError for trouble with the disk, and Fatal for a damaged file."""

    def __init__(self, home: Path) -> None:
        self.path = home / FILE_NAME
        home.mkdir(parents=True, exist_ok=True)
        with self._errors():
            self._db = sqlite3.connect(self.path, check_same_thread=False)
            self._db.executescript(_SETTINGS)
            if self._db.execute("PRAGMA quick_check").fetchall() != [("ok",)]:
                raise sqlite3.DatabaseError("its pages do not fit together")
            if not self._db.execute("SELECT name FROM sqlite_master").fetchall():
                self._db.executescript(_SCHEMA)

    def complete_from(self) -> int | None:
        """From this step on the log has all that the seat signed. None while that is not known."""
        with self._errors():
            step: int | None = self._db.execute("SELECT max(step) FROM complete_from").fetchone()[0]
        return step

    def set_complete_from(self, step: int) -> None:
        """0 for a seat that was just taken."""
        with self._errors(), self._db:
            self._db.execute("INSERT INTO complete_from VALUES (?)", (step,))

    def length(self) -> int:
        """How many steps are decided."""
        with self._errors():
            return int(self._db.execute("SELECT count(*) FROM decided").fetchone()[0])

    def decided(self, first: int = 0) -> Iterator[pb.Decided]:
        """In order, from step ``first`` on."""
        with self._errors():
            for (data,) in self._db.execute("SELECT data FROM decided WHERE step >= ? ORDER BY step", (first,)):
                yield pb.Decided.FromString(_checked(data))

    def decide(self, step: int, decided: pb.Decided) -> None:
        """Durable when this returns. The step's entries are dropped."""
        with self._errors(), self._db:
            self._db.execute("INSERT INTO decided VALUES (?, ?)", (step, _with_hash(decided)))
            self._db.execute("DELETE FROM entries WHERE step <= ?", (step,))

    def entries(self) -> list[pb.Entry]:
        """Of the open step, in the order in which they were added."""
        with self._errors():
            rows = self._db.execute("SELECT data FROM entries ORDER BY rowid")
            return [pb.Entry.FromString(_checked(one)) for (one,) in rows]

    def add(self, step: int, entries: list[pb.Entry]) -> None:
        """Durable when this returns."""
        with self._errors(), self._db:
            rows = [(step, _with_hash(one)) for one in entries]
            self._db.executemany("INSERT INTO entries VALUES (?, ?)", rows)

    def close(self) -> None:
        self._db.close()

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.OperationalError as error:
            number = errno.ENOSPC if error.sqlite_errorcode == sqlite3.SQLITE_FULL else errno.EIO
            raise OSError(number, str(error), str(self.path)) from error
        except sqlite3.DatabaseError as error:
            raise Fatal(
                f"{self.path} is damaged ({error}): delete {FILE_NAME}* there and start again; the other verifiers "
                "have the run. Do not restore a backup, because this seat could then sign twice"
            ) from error


def _with_hash(message: pb.Entry | pb.Decided) -> bytes:
    """SQLite does not notice damage inside a row. A seat that misreads its own vote would vote again."""
    data = message.SerializeToString()
    return data + blake3(data).digest()


def _checked(row: bytes) -> bytes:
    if blake3(row[:-32]).digest() != row[-32:]:
        raise sqlite3.DatabaseError("a row does not match its hash")
    return row[:-32]
