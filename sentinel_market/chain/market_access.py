"""MarketAccess: the clock that all windows run on, pauses, and what the governor does after its notice."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from sentinel_market.chain.abis import artifact, canonical_type, function, signature
from sentinel_market.chain.contract import Contract
from sentinel_market.chain.eip712 import keccak256
from sentinel_market.chain.transaction import Receipt
from sentinel_market.errors import ConfigError

AREAS: Final = ("stake", "pay")
"""Bits of a pause, the lowest first."""


MAX_MEMBERS: Final = 32
"""Of a committee (CommitteeArbitrator)."""


def check_committee(members: Sequence[str]) -> None:
    """ConfigError for members that the contract would refuse, after all that came before it was paid."""
    if "0x" + "0" * 40 in members or len(set(members)) != len(members) or not 1 <= len(members) <= MAX_MEMBERS:
        raise ConfigError(
            f"a committee needs 1 to {MAX_MEMBERS} different members, none of them the address 0; given are "
            f"{', '.join(members) or 'none'}"
        )


@dataclass(frozen=True, kw_only=True, slots=True)
class PauseState:
    """Closed areas (none: no pause), until when at the latest (chain time), and how far active time is behind the
    chain's, in seconds."""

    areas: tuple[str, ...]
    until: int
    behind: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Operation:
    """What a governor has scheduled. ``when``: chain time from which it may be executed, unless there is a pause."""

    id: str
    governor: str
    target: str
    data: bytes
    when: int

    def call(self, contracts: dict[str, str]) -> tuple[str, str, tuple[Any, ...]]:
        """Contract, function and arguments; what is not ours stays in hex."""
        from eth_abi.abi import decode

        names = {address.lower(): name for name, address in contracts.items()}
        contract = names.get(self.target.lower())
        for item in artifact(contract).items("function") if contract else []:
            if keccak256(signature(item).encode())[:4] == self.data[:4]:
                return str(contract), item["name"], decode([canonical_type(p) for p in item["inputs"]], self.data[4:])
        return self.target, "0x" + self.data[:4].hex(), ("0x" + self.data[4:].hex(),)


class MarketAccess(Contract):
    """Reads and calls of the contract."""

    NAME = "MarketAccess"

    def active_time(self) -> int:
        """Seconds on the clock of all deadlines."""
        return int(self._call("activeTime"))

    def pause_state(self) -> PauseState:
        """Whether and until when the market is paused."""
        areas, until, behind = self._call("pauseState")
        closed = tuple(name for bit, name in enumerate(AREAS) if areas >> bit & 1)
        return PauseState(areas=closed, until=int(until), behind=int(behind))

    def pause(self, areas: Sequence[str], seconds: int) -> Receipt:
        """Stop the clock and close areas. Guardians only."""
        bits = sum(1 << AREAS.index(name) for name in set(areas))
        return self._send("pause", bits, seconds, intent=f"pause {' and '.join(areas)} for {seconds} s")

    def unpause(self) -> Receipt:
        """End the pause. Guardians only."""
        return self._send("unpause", intent="end the pause")

    def is_wired(self) -> bool:
        """Whether the deployer has renounced."""
        return bool(self._call("isWired"))

    def notice(self) -> int:
        """Seconds between scheduling and executing."""
        return int(self._call("notice"))

    # --- the governor's operations

    def propose_params(self, changes: dict[str, Any]) -> Receipt:
        """Schedule a parameter set: the newest one with changes. Refused now if it would be refused then."""
        newest = self._client.call("MarketParams", "get", self._client.params.latest())._asdict()
        unknown = sorted(set(changes) - set(newest))
        if unknown:
            raise ConfigError(f"no such parameters: {', '.join(unknown)}; known: {', '.join(newest)}")
        chosen = tuple({**newest, **changes}.values())
        self._client.call("MarketParams", "requireBounds", chosen)
        data = function("MarketParams", "add", 1).encode([chosen])
        shown = ", ".join(f"{name} = {value}" for name, value in changes.items())
        return self._schedule("MarketParams", data, f"schedule a parameter set with {shown}")

    def propose_committee(self, members: Sequence[str]) -> Receipt:
        """Schedule another committee of arbitrators, of whom a majority decides. Posted jobs keep theirs."""
        check_committee(members)
        threshold = len(members) // 2 + 1
        data = function("CommitteeArbitrator", "addSet", 2).encode([sorted(members, key=str.lower), threshold])
        return self._schedule("CommitteeArbitrator", data, f"schedule the committee {', '.join(members)}")

    def _schedule(self, contract: str, data: bytes, intent: str) -> Receipt:
        return self._send("schedule", self._client.network.contracts[contract], data, 0, intent=intent, once=True)

    def operations(self) -> list[Operation]:
        """What is scheduled now: neither executed, cancelled nor expired."""
        oldest = self._client.head_time() - self.notice() - int(self._call("expiration"))
        found = {}
        for event in self._client.fetch_events(self._client.block_at(oldest), self._client.block_number()):
            if event.name == "OperationScheduled":
                args = event.args
                found[args["operationId"]] = Operation(
                    id="0x" + args["operationId"].hex(),
                    governor=args["caller"],
                    target=args["target"],
                    data=args["data"],
                    when=args["schedule"],
                )
        return [one for key, one in found.items() if self._call("getSchedule", key)]

    def execute(self, operation: Operation) -> Receipt:
        """Do what was scheduled. Its governor only, after the notice."""
        return self._send("execute", operation.target, operation.data, intent=f"execute operation {operation.id}")

    def cancel(self, operation: Operation) -> Receipt:
        """Take it back. Its governor, or a guardian."""
        return self._send(
            "cancel",
            operation.governor,
            operation.target,
            operation.data,
            intent=f"cancel operation {operation.id}",
        )
