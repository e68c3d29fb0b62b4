"""An accused worker's appeal goes on for days, through whatever trouble there is: giving up costs the stake."""

from __future__ import annotations

import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from sentinel_market.court import appeals as appeals_module
from sentinel_market.court.appeals import Appeals
from sentinel_market.court.arbitrator import Arbitrator
from sentinel_market.errors import ChainUnavailable, ConfigError, PeerGone
from sentinel_market.ports import SlotInfo
from sentinel_market.wire.http_client import Refused

TROUBLE = [
    ChainUnavailable("no RPC endpoint answers"),
    PeerGone("it is away"),
    Refused(404, "unknown-spec", "none"),
    OSError(28, "No space left on device"),
]


def troubled(answer: Any) -> Callable[..., Any]:
    """Fails in each way before it answers."""
    left = list(TROUBLE)

    def call(*_: object) -> Any:
        if left:
            raise left.pop()
        return answer

    return call


def test_trouble_does_not_end_the_appeal_of_an_accused(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("POLL_SECONDS", "LATE_SECONDS"):
        monkeypatch.setattr(appeals_module, name, 0.0)
    appeals, said = Appeals.__new__(Appeals), list[str]()
    appeals._say = said.append
    log = SimpleNamespace(poll=lambda: None, against=troubled([b"c" * 32]))
    appeals._examiner = cast(Any, SimpleNamespace(log=log))
    appeals._follow = troubled("overturned")  # type: ignore[method-assign]
    assert appeals.is_acquitted(1, cast(SlotInfo, SimpleNamespace(slot=0, nonce=0)), threading.Event())
    assert len([line for line in said if line.endswith("trying again")]) == 2 * len(TROUBLE)


def test_an_arbitrator_comes_back_to_a_case_that_its_coordinator_did_not_know_yet() -> None:
    client = SimpleNamespace(court=SimpleNamespace(case=lambda case_id: case_id))
    arbitrator, said = Arbitrator.__new__(Arbitrator), list[str]()
    arbitrator._done, arbitrator._waits, arbitrator.client = set(), {}, cast(Any, client)
    log = SimpleNamespace(poll=lambda: None, disputes=[b"1" * 32])
    arbitrator.examiner = cast(Any, SimpleNamespace(log=log))
    arbitrator._advance = troubled(None)  # type: ignore[method-assign]
    for _ in range(len(TROUBLE) + 1):
        arbitrator.look(said.append)
    assert not arbitrator._done and len(said) == len(TROUBLE)

    def stranger(*_: object) -> None:
        raise ConfigError("not on this committee")

    arbitrator._advance = stranger  # type: ignore[method-assign]
    arbitrator.look(said.append)
    assert arbitrator._done == {b"1" * 32}
