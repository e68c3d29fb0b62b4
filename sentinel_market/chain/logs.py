"""Event logs as typed values."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from eth_abi.exceptions import DecodingError

from sentinel_market.chain.abis import decode_values, find_entry, load_artifact, topic_of
from sentinel_market.chain.rpc import FallbackProvider


@dataclass(frozen=True, kw_only=True, slots=True)
class ChainEvent:
    """An event. `args` has the names of Solidity. Structs are dicts, and digests are bytes."""

    name: str
    contract: str
    block: int
    log_index: int
    tx_hash: str
    args: dict[str, Any]
    block_hash: str = ""


class LogReader:
    """Reads the events of the vault, the market and the court. The token may have millions, so it is left out."""

    def __init__(self, provider: FallbackProvider, addresses: Mapping[str, str]) -> None:
        self._provider = provider
        self._contracts = {address.lower(): name for name, address in addresses.items() if name != "Token"}
        self._events = {
            (address, "0x" + topic_of(entry).hex()): entry
            for address, contract in self._contracts.items()
            for entry in load_artifact(contract).entries("event")
        }

    def fetch_job_events(self, name: str, job_id: str, block: int) -> list[ChainEvent]:
        """Return the market's events of one name, job and block. The caller must check that none is missing."""
        topics = ["0x" + topic_of(find_entry("Market", name)).hex(), "0x" + job_id]
        log_filter = {
            "address": list(self._contracts),
            "fromBlock": hex(block),
            "toBlock": hex(block),
            "topics": topics,
        }
        events = self.decode(self._provider.request("eth_getLogs", log_filter))
        return [event for event in events if event.name == name]

    def decode(self, logs: Iterable[Any]) -> list[ChainEvent]:
        """Decode the logs of our contracts, and skip all others."""
        events = []
        for entry in logs:
            event = self._events.get((entry["address"], entry["topics"][0])) if entry["topics"] else None
            if event is None:
                continue
            indexed = [parameter for parameter in event["inputs"] if parameter["indexed"]]
            others = [parameter for parameter in event["inputs"] if not parameter["indexed"]]
            try:
                args = decode_values(indexed, b"".join(bytes.fromhex(topic[2:]) for topic in entry["topics"][1:]))
                args |= decode_values(others, bytes.fromhex(entry["data"][2:]))
            except (DecodingError, OverflowError):  # The contracts emit no text, so nobody else can cause this.
                raise self._provider.reject_answer(f"its event {event['name']} cannot be decoded") from None
            events.append(
                ChainEvent(
                    name=event["name"],
                    contract=self._contracts[entry["address"]],
                    block=int(entry["blockNumber"], 16),
                    log_index=int(entry["logIndex"], 16),
                    tx_hash=entry["transactionHash"],
                    args=args,
                    block_hash=entry["blockHash"],
                )
            )
        return events
