"""Event logs as typed values, read with checks against a node that leaves some out."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from eth_abi.exceptions import DecodingError

from sentinel_market.chain.abis import decode_values, find_entry, load_artifact, topic_of
from sentinel_market.chain.rpc import POOL_LAG, FallbackProvider, RpcError
from sentinel_market.protocol.signing import keccak256

MAX_RANGE: Final = 2_000
"""So many blocks are requested at once. Public endpoints refuse long ranges."""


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
        self._blooms = [_bloom_of(address) for address in self._contracts]
        self._events = {
            (address, "0x" + topic_of(entry).hex()): entry
            for address, contract in self._contracts.items()
            for entry in load_artifact(contract).entries("event")
        }

    def fetch_range(self, from_block: int, to_block: int) -> list[ChainEvent]:
        """Return the events from one block to another, both included, in the order of the chain.

        A node answers with an empty list for blocks that it does not have. So the first and the last POOL_LAG blocks
        are checked against their headers.
        """
        blocks = range(from_block, to_block + 1)
        headers = {number: self._provider.header(number) for number in {*blocks[:POOL_LAG], *blocks[-POOL_LAG:]}}
        if len(blocks) > POOL_LAG:
            self._get_logs(blockHash=headers[to_block]["hash"])  # A node that is even further behind refuses this.
        events = self._fetch_in_pieces(from_block, to_block)
        if any(event.block in headers and event.block_hash != headers[event.block]["hash"] for event in events):
            raise self._provider.reject_answer("its events are of blocks that were replaced")
        empty_blocks = headers.keys() - {event.block for event in events}
        omitted = [event for number in empty_blocks for event in self._fetch_by_header(headers[number])]
        if omitted and len(headers) < len(blocks):  # The blocks that were not checked may lack events too.
            raise self._provider.reject_answer(f"it leaves out the events of block {omitted[0].block}")
        return sorted(events + omitted, key=lambda event: (event.block, event.log_index))

    def fetch_job_events(self, name: str, job_id: str, block: int) -> list[ChainEvent]:
        """Return the market's events of one name, job and block. The caller must check that none is missing."""
        topics = ["0x" + topic_of(find_entry("Market", name)).hex(), "0x" + job_id]
        events = self._get_logs(fromBlock=hex(block), toBlock=hex(block), topics=topics)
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

    def _fetch_by_header(self, header: Mapping[str, Any]) -> list[ChainEvent]:
        """Request a block by its hash, unless its Bloom filter rules out events of our contracts."""
        if header["logsBloom"] in (None, "0x"):
            return self._get_logs(blockHash=header["hash"])
        if not any(int(header["logsBloom"], 16) & bits == bits for bits in self._blooms):
            return []
        events = self._get_logs(blockHash=header["hash"])
        if not events:  # The filter can match by chance, but then the block has logs of other contracts.
            with suppress(RpcError):  # Some endpoints insist on an address.
                logs = self._provider.request("eth_getLogs", {"blockHash": header["hash"]})
                if not logs:
                    raise self._provider.reject_answer(f"it leaves out the events of block {int(header['number'], 16)}")
                return self.decode(logs)
        return events

    def _fetch_in_pieces(self, start: int, last: int) -> list[ChainEvent]:
        events: list[ChainEvent] = []
        width = MAX_RANGE
        while start <= last:
            end = min(last, start + width - 1)
            try:
                events += self._get_logs(fromBlock=hex(start), toBlock=hex(end))
            except RpcError:
                if start == end:
                    raise
                width = (end - start + 1) // 2  # The endpoint may take shorter ranges.
            else:
                start = end + 1
        return events

    def _get_logs(self, **log_filter: Any) -> list[ChainEvent]:
        return self.decode(self._provider.request("eth_getLogs", {"address": list(self._contracts), **log_filter}))


def _bloom_of(address: str) -> int:
    """Return the bits that a log of this address sets in a block's Bloom filter."""
    digest = keccak256(bytes.fromhex(address[2:]))
    return sum({1 << int.from_bytes(digest[start : start + 2], "big") % 2048 for start in (0, 2, 4)})
