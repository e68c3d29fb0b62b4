"""What every seat keeps of every step: the signed record, the driver roots, the revealed secrets.

One line of JSON a step; bytes are hex.
"""

from __future__ import annotations

import json
from pathlib import Path

from sentinel_market.wire import relay_pb2 as pb
from verifier.agreement.step_state import StepState
from verifier.audits.findings import said_of


class Archive:
    """An append-only file."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def append(self, line: dict[str, object]) -> None:
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("a", encoding="utf-8") as out:
            print(json.dumps(line, separators=(",", ":")), file=out)


def line(signed: pb.SignedRecord, dones: dict[str, pb.Done], state: StepState) -> dict[str, object]:
    """Everything of one step that somebody signed or revealed. ``roots``: signed, each with the digest of the findings
    that came with it."""
    told = sorted(state.record_signatures.items())
    return {
        "step": state.step,
        "record": signed.SerializeToString(deterministic=True).hex(),
        "roots": [(done.root.hex(), said_of(done).digest().hex()) for done in dones.values()],
        "secrets": {account: one.secret.hex() for account, one in told},
        "aggregates": [one.SerializeToString(deterministic=True).hex() for _, one in sorted(state.aggregates.items())],
    }
