"""Signing protection of a seat: what it has signed stays noted, so that an honest restart never equivocates.

Two driver roots under one (step, round), or two records of one step, cost a seat its whole lock. A process that comes
back goes on above every round that it may have signed a root for, and signs no record of a step a second time.
"""

from __future__ import annotations

import json
from pathlib import Path

from sentinel_market.errors import Fatal
from sentinel_market.machine import write_whole

NONE = -1


class SignedMarks:
    """One file a seat. Whoever wants to sign raises the mark first."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._root, self._record = self._read()

    def _read(self) -> tuple[tuple[int, int], int]:
        try:
            found = json.loads(self.path.read_text())
            (step, round_), record = found["root"], found["record"]
        except FileNotFoundError:
            return (NONE, NONE), NONE
        except (ValueError, KeyError, TypeError) as error:
            raise Fatal(self._damaged(str(error))) from error
        if not all(type(one) is int for one in (step, round_, record)):
            raise Fatal(self._damaged("it holds no numbers"))
        return (step, round_), record

    def _damaged(self, why: str) -> str:
        return (
            f"{self.path} is damaged ({why}): it says what this seat has signed, and signing anything again could cost "
            "the seat's stake; restore it from a backup"
        )

    def next_round(self, step: int) -> int:
        """The first round of a step whose root was not signed yet."""
        return self._root[1] + 1 if self._root[0] == step else 0

    def require_unsigned(self, step: int) -> None:
        """Raises Fatal when a record of this step, or of a later one, was signed before."""
        if step <= self._record:
            raise Fatal(
                f"this seat has signed the record of step {self._record} already, and would sign another one of step "
                f"{step}: that is equivocation and costs its whole stake. A run that was interrupted cannot begin anew "
                "with the same seats; the last signed record is paid, and a seat or the submitter can end the job "
                "(`sentinel job close`)"
            )

    def root(self, step: int, round_: int) -> None:
        """Before a driver root is signed."""
        self._root = (step, round_)
        self._write()

    def record(self, step: int) -> None:
        """Before a step record is signed. Raises Fatal."""
        self.require_unsigned(step)
        self._record = step
        self._write()

    def _write(self) -> None:
        write_whole(self.path, json.dumps({"root": self._root, "record": self._record}))
