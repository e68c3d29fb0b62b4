"""Event logs as typed values, and a cursor over them: what indexers and agents consume."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol

from eth_abi.abi import decode

from sentinel_market.chain.abis import artifact, canonical_type, signature
from sentinel_market.chain.eip712 import keccak256
from sentinel_market.chain.rpc import POOL_LAG, FallbackProvider, RpcError
from sentinel_market.chain.signing import checksum_address
from sentinel_market.errors import ChainUnavailable

if TYPE_CHECKING:
    from sentinel_market.chain.client import ChainClient

MAX_RANGE: Final = 2_000
"""Blocks asked for at once; public endpoints refuse long ranges."""
NEAR_BLOCKS: Final = 1_024
"""A follower that is at most this far behind checks every block against its header."""
UNREADABLE: Final = "Unreadable"
"""Name of an event that cannot be decoded; its own is in ``args``. A job whose ``uri`` is no text has one."""


@dataclass(frozen=True, slots=True)
class ChainEvent:
    """One event. ``args`` are ints, bool, bytes, checksummed addresses, strings; structs are dicts."""

    name: str
    contract: str
    block: int
    log_index: int
    tx_hash: str
    args: dict[str, Any]
    block_hash: str = ""


class LogReader:
    """Decodes the logs of a fixed set of contracts; what others emit is passed over, and what the token does: that can
    be millions of strangers' transfers."""

    def __init__(self, provider: FallbackProvider, addresses: Mapping[str, str], witness: int) -> None:
        """``witness``: a block that has events. It shows whether a node still has the oldest logs."""
        self._provider, self._witness = provider, witness
        self._names = {address.lower(): name for name, address in addresses.items() if name != "Token"}
        self._blooms = [_bloom_of(address) for address in self._names]
        self._events: dict[tuple[str, bytes], dict[str, Any]] = {}
        for name in self._names.values():
            for item in artifact(name).items("event"):
                self._events[name, keccak256(signature(item).encode())] = item

    def fetch(self, from_block: int, to_block: int) -> list[ChainEvent]:
        """Events in [from_block, to_block], in chain order. Raises ChainUnavailable.

        A node answers a range of blocks that it does not have with an empty list. So the first and the last
        POOL_LAG blocks are checked against their headers.
        """
        blocks = range(from_block, to_block + 1)
        checked = {*blocks[:POOL_LAG], *blocks[-POOL_LAG:], self._witness}
        headers = {number: self._provider.header(number) for number in checked if number in blocks}
        if len(blocks) > POOL_LAG:
            self._fetch(blockHash=headers[to_block]["hash"])  # a node that is even further behind refuses this
        found = self._in_range(from_block, to_block)
        if any(one.block in headers and one.block_hash != headers[one.block]["hash"] for one in found):
            raise self._provider.wrong("its events are of blocks that were replaced")
        empty = headers.keys() - {event.block for event in found}
        left_out = [event for number in empty for event in self._left_out(headers[number])]
        if left_out and len(headers) < len(blocks):  # the blocks that were not checked may lack events too
            raise self._provider.wrong(f"it leaves out the events of block {left_out[0].block}")
        return sorted(found + left_out, key=lambda event: (event.block, event.log_index))

    def _left_out(self, header: Mapping[str, Any]) -> list[ChainEvent]:
        """Ask for a block by its hash, unless its Bloom filter rules out events of our contracts."""
        if header["logsBloom"] in (None, "0x"):
            return self._fetch(blockHash=header["hash"])
        if not any(int(header["logsBloom"], 16) & bits == bits for bits in self._blooms):
            return []
        found = self._fetch(blockHash=header["hash"])
        if not found:  # the filter can match by chance, but then the block has logs of others
            with suppress(RpcError):  # some endpoints insist on an address
                logs = self._provider.ask("eth_getLogs", {"blockHash": header["hash"]})
                if not logs:
                    raise self._provider.wrong(f"it leaves out the events of block {int(header['number'], 16)}")
                return self.decode(logs)
        return found

    def _in_range(self, start: int, last: int) -> list[ChainEvent]:
        found, width = list[ChainEvent](), MAX_RANGE
        while start <= last:
            end = min(last, start + width - 1)
            try:
                found += self._fetch(fromBlock=hex(start), toBlock=hex(end))
            except RpcError:
                if start == end:
                    raise
                width = (end - start + 1) // 2  # it may take shorter ranges
            else:
                start = end + 1
        return found

    def _fetch(self, **blocks: str) -> list[ChainEvent]:
        return self.decode(self._provider.ask("eth_getLogs", {"address": list(self._names), **blocks}))

    def decode(self, logs: Iterable[Any]) -> list[ChainEvent]:
        """Decode raw logs, each by itself."""
        found = []
        for entry in logs:
            name = self._names.get(entry["address"])
            topics = [bytes.fromhex(topic[2:]) for topic in entry["topics"]]
            item = self._events.get((name, topics[0])) if name and topics else None
            if name is None or item is None:
                continue
            try:
                event, args = item["name"], _arguments(item["inputs"], topics[1:], bytes.fromhex(entry["data"][2:]))
            except Exception:  # noqa: BLE001  # whatever is wrong with it is wrong with it alone
                event, args = UNREADABLE, {"event": item["name"]}
            found.append(
                ChainEvent(
                    name=event,
                    contract=name,
                    block=int(entry["blockNumber"], 16),
                    log_index=int(entry["logIndex"], 16),
                    tx_hash=entry["transactionHash"],
                    args=args,
                    block_hash=entry["blockHash"],
                )
            )
        return found


def _bloom_of(address: str) -> int:
    """The bits that a log of this address sets in a block's Bloom filter."""
    digest = keccak256(bytes.fromhex(address[2:]))
    return sum({1 << int.from_bytes(digest[at : at + 2], "big") % 2048 for at in (0, 2, 4)})


def _arguments(inputs: list[dict[str, Any]], topics: list[bytes], data: bytes) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for indexed, encoded in ((True, b"".join(topics)), (False, data)):
        parts = [part for part in inputs if part["indexed"] == indexed]
        found |= _named(parts, decode([canonical_type(part) for part in parts], encoded))
    return found


def _named(parts: list[dict[str, Any]], values: Iterable[Any]) -> dict[str, Any]:
    return {part["name"]: _plain(part, value) for part, value in zip(parts, values, strict=True)}


def _plain(part: dict[str, Any], value: Any) -> Any:
    kind = part["type"]
    if kind.endswith("]"):
        return [_plain({**part, "type": kind.rpartition("[")[0]}, one) for one in value]
    if kind == "tuple":
        return _named(part["components"], value)
    return checksum_address(bytes.fromhex(value[2:])) if kind == "address" else value


class Reorganised(ChainUnavailable):
    """A block that was read before is no longer part of the chain."""


class EventSource(Protocol):
    """Where events come from: a ``ChainClient``."""

    def block_number(self) -> int: ...
    def block_hash(self, number: int) -> str: ...
    def fetch_events(self, from_block: int, to_block: int) -> list[ChainEvent]: ...


def read_next(
    source: EventSource, start: int, parent: str | None, target: int, max_blocks: int
) -> tuple[list[ChainEvent], int, str]:
    """Read some blocks from ``start`` towards ``target``: their events, and number and hash of the last block.

    ``parent``: the hash that the call before returned. Reorganised if the chain no longer has it.
    """
    if parent is not None and target - start < NEAR_BLOCKS:
        max_blocks = min(max_blocks, POOL_LAG)
    end = min(target, start + max_blocks - 1)
    end_hash = source.block_hash(end)  # first, so that the next call notices a reorganisation during this one
    if parent is not None and source.block_hash(start - 1) != parent:
        raise Reorganised(f"the chain was reorganised: block {start - 1} was replaced")
    return source.fetch_events(start, end), end, end_hash


class EventHistory:
    """All events from one block to the newest. Each block is read once, unless the chain is reorganised."""

    def __init__(self, source: EventSource, first_block: int) -> None:
        self._source, self._first_block = source, first_block
        self._read: tuple[list[ChainEvent], int, str] = ([], 0, "")
        """The events, with number and hash of the last block. One value, so that threads can share it."""

    def named(self, *names: str) -> list[ChainEvent]:
        """In chain order. Raises ChainUnavailable."""
        source, (found, last, last_hash) = self._source, self._read
        head = source.block_number()
        head_hash = source.block_hash(head)  # first, so that the next call notices a reorganisation during this one
        if head_hash != last_hash:
            if not last_hash or last > head or source.block_hash(last) != last_hash:
                found, last = [], self._first_block - 1
            found = found + source.fetch_events(last + 1, head)
            self._read = found, head, head_hash
        return [event for event in found if event.name in names]


class EventCursor:
    """Walks the chain once: each event is returned exactly once, when its block is deep enough."""

    def __init__(self, client: ChainClient, next_block: int | None = None, max_blocks: int = MAX_RANGE) -> None:
        self._client = client
        self.next_block = client.network.deployed_block if next_block is None else next_block
        self._max_blocks = max_blocks
        self._parent: str | None = None

    def poll(self, confirmed: int | None = None) -> list[ChainEvent]:
        """The next events; empty when there is no deep enough block yet. Advances ``next_block``.

        ``confirmed``: the newest such block, if the caller has just asked for it.
        After Reorganised, forget all events and begin with a new cursor.
        """
        confirmed = self._client.confirmed_block() if confirmed is None else confirmed
        target = min(confirmed, self.next_block + self._max_blocks - 1)
        found, start, parent = list[ChainEvent](), self.next_block, self._parent
        while start <= target:
            events, end, parent = read_next(self._client, start, parent, target, self._max_blocks)
            found += events
            start = end + 1
        self.next_block, self._parent = start, parent
        return found
