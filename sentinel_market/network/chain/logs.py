"""Fetch the contracts' events with eth_getLogs, and decode them. Use it as `ChainReader.logs`."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from eth_abi.exceptions import DecodingError
from web3.contract.contract import ContractEvent
from web3.types import FilterParams, LogReceipt

from sentinel_market.network.chain.abis import decode_values, load_contract
from sentinel_market.network.chain.rpc import FallbackProvider, PrunedError
from sentinel_market.utils.errors import ChainUnavailableError

_REQUESTS_PER_BATCH: Final = 4
_BATCHES_BEFORE_GROWTH: Final = 32


@dataclass(frozen=True, slots=True)
class ChainEvent:
    """A decoded event. `args` has the names of Solidity. Structs are mappings, and digests are bytes."""

    name: str
    args: Mapping[str, Any]
    block: int
    block_hash: str
    transaction: str
    log: LogReceipt = field(repr=False, compare=False)


class LogRange:
    """Adapts the number of blocks in a request for logs. Each node limits the blocks and the logs in its own way."""

    def __init__(self, max_blocks: int) -> None:
        self.blocks_per_request = max_blocks
        self._max_blocks = max_blocks
        self._refused_blocks = max_blocks + 1
        self._successes = 0

    def plan(self, done: int, newest: int, *, overlap: int, earliest: int = 0) -> tuple[int, int]:
        """Return the first and the last block of the batch that follows the block `done`.

        Up to `overlap` blocks are read again, because a lagging node answers with no logs for the blocks that it lacks.
        """
        batch_blocks = _REQUESTS_PER_BATCH * self.blocks_per_request
        first = max(earliest, done + 1 - min(overlap, batch_blocks // 2))
        return first, min(newest, first + batch_blocks - 1)

    def fetch[T](self, request: Callable[[int, int], list[T]], first: int, last: int) -> list[T] | None:
        """Return the logs of a batch, or None if the node refuses it and a smaller batch must be planned.

        Raises:
            ChainUnavailableError: The node has pruned the logs, or refuses even a single block.
        """
        logs = []
        size = min(self.blocks_per_request, last - first + 1)
        try:
            for start in range(first, last + 1, size):
                logs += request(start, min(last, start + size - 1))
        except ChainUnavailableError as error:
            if size == 1 or isinstance(error, PrunedError):
                raise
            self._refused_blocks = size
            self._successes = 0
            self.blocks_per_request = max(1, size // 4)
            return None
        # Grow by an eighth, to approach the node's limit slowly. The refusal may have had another cause, so the
        # refused size is tried again later.
        self._successes += 1
        limit = self._max_blocks if self._successes > _BATCHES_BEFORE_GROWTH else self._refused_blocks - 1
        self.blocks_per_request = min(limit, self.blocks_per_request * 9 // 8 + 1)
        return logs


class LogReader:
    """Reads the events of the market's own contracts. The token may have millions, so it is left out."""

    def __init__(self, provider: FallbackProvider, addresses: Mapping[str, str]) -> None:
        self._provider = provider
        self._names = {address.lower(): name for name, address in addresses.items() if name != "Token"}

    def add_contract(self, name: str, address: str) -> None:
        """Also decode the events of a contract that is not in the network file, such as a pool."""
        self._names[address.lower()] = name

    def fetch(
        self, events: Sequence[ContractEvent], *, first_block: int, last_block: int, indexed: Sequence[str] = ()
    ) -> list[ChainEvent]:
        """Return the events of these kinds in a range of blocks, oldest first. A dishonest node can leave some out.

        Args:
            indexed: The values that the events' first indexed arguments must have, such as a job's id, in hex.
        """
        # A log's first topic names its event, and a list there matches any of its items.
        event_topics = sorted({event.topic for event in events})
        topics: list[Any] = [event_topics, *(f"0x{value}" for value in indexed)]
        log_filter: FilterParams = {
            "address": sorted({event.address for event in events}),
            "fromBlock": first_block,
            "toBlock": last_block,
            "topics": topics,
        }
        names = {event.event_name for event in events}
        logs = self._provider.w3.eth.get_logs(log_filter)
        return [event for event in self.decode(logs) if event.name in names]

    def decode(self, logs: Iterable[LogReceipt]) -> list[ChainEvent]:
        """Decode the logs of our contracts, and skip all others."""
        decoded = []
        for log in logs:
            name = self._names.get(log["address"].lower())
            if name is not None and log["topics"]:
                topic = log["topics"][0].to_0x_hex()
                events: Any = load_contract(name, log["address"]).events
                decoded += [self._decode_log(event, log) for event in events if event.topic == topic]
        return decoded

    def _decode_log(self, event: ContractEvent, log: LogReceipt) -> ChainEvent:
        """Decode without `ContractEvent.process_log`, which takes several times the CPU for a large record."""
        inputs: Any = event.abi["inputs"]
        topic_fields = [item for item in inputs if item["indexed"]]
        data_fields = [item for item in inputs if not item["indexed"]]
        try:
            args = decode_values(topic_fields, b"".join(log["topics"][1:]))
            args |= decode_values(data_fields, log["data"])
        except DecodingError, ValueError, OverflowError:
            # The events have no strings, so no user can make one undecodable. The node is at fault.
            raise self._provider.reject_answer(f"its event {event.event_name} cannot be decoded") from None
        return ChainEvent(
            event.event_name,
            args,
            block=log["blockNumber"],
            block_hash=log["blockHash"].to_0x_hex(),
            transaction=log["transactionHash"].to_0x_hex(),
            log=log,
        )
