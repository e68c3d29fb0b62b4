"""Fetch the contracts' events with eth_getLogs, and decode them. Use it as `ChainReader.logs`."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from eth_abi.exceptions import DecodingError
from web3.contract.contract import ContractEvent
from web3.types import FilterParams, LogReceipt

from sentinel_market.network.chain.abis import decode_values, load_contract
from sentinel_market.network.chain.rpc import FallbackProvider


@dataclass(frozen=True, slots=True)
class ChainEvent:
    """A decoded event. `args` has the names of Solidity. Structs are mappings, and digests are bytes."""

    name: str
    args: Mapping[str, Any]
    block: int
    block_hash: str
    transaction: str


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
        event_topics = [event.topic for event in events]
        argument_topics = ["0x" + value for value in indexed]
        topics: list[Any] = [event_topics, *argument_topics]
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
        topic_fields = [field for field in inputs if field["indexed"]]
        data_fields = [field for field in inputs if not field["indexed"]]
        try:
            args = decode_values(topic_fields, b"".join(log["topics"][1:]))
            args |= decode_values(data_fields, log["data"])
        except DecodingError, ValueError, OverflowError:
            # The events have no strings, so no user can make one undecodable. The node is at fault.
            raise self._provider.reject_answer(f"its event {event.event_name} cannot be decoded") from None
        return ChainEvent(
            event.event_name, args, log["blockNumber"], log["blockHash"].to_0x_hex(), log["transactionHash"].to_0x_hex()
        )
