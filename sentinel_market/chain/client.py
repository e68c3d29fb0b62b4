"""The chain as the rest of the program sees it: connect, read, simulate, send, wait, decode.

``ChainClient.connect`` refuses a chain that is not ours before anything is written. Sending simulates first
(a refusal costs no gas and no nonce), journals the signed transaction, sends it, waits for the receipt and
checks it. Without a key the client is dry: it simulates and stops there; with a plan it tells what it is about to send.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from datetime import UTC, datetime
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

from eth_abi.exceptions import DecodingError
from web3 import Web3
from web3.exceptions import TransactionNotFound, Web3Exception
from web3.types import RPCEndpoint

from sentinel_market.chain.abis import function as function_codec
from sentinel_market.chain.committee_arbitrator import CommitteeArbitrator
from sentinel_market.chain.evidence_desk import EvidenceDesk
from sentinel_market.chain.identity import require_ours
from sentinel_market.chain.job_escrow import JobEscrow
from sentinel_market.chain.job_market import JobMarket
from sentinel_market.chain.journal import Entry, Journal
from sentinel_market.chain.logs import POOL_LAG, ChainEvent, LogReader
from sentinel_market.chain.market_access import MarketAccess
from sentinel_market.chain.market_params import MarketParams
from sentinel_market.chain.network import Network
from sentinel_market.chain.plan import Plan, Planned
from sentinel_market.chain.reverts import rejected
from sentinel_market.chain.rpc import Block, FallbackProvider, RevertError, RpcError
from sentinel_market.chain.seat_registry import SeatRegistry
from sentinel_market.chain.signing import HotKey
from sentinel_market.chain.stake_vault import StakeVault
from sentinel_market.chain.token import Token
from sentinel_market.chain.transaction import Receipt
from sentinel_market.chain.violation_court import ViolationCourt
from sentinel_market.errors import ChainUnavailable, Rejected, SentinelError

log = logging.getLogger(__name__)

GAS_MARGIN_PERCENT: Final = 130
"""Gas limit over the estimate: state may change between simulation and block."""
GAS_EXTRA: Final = 20_000
RECEIPT_TIMEOUT_SECONDS: Final = 60.0
_ZERO: Final = "0x" + "0" * 40


class ChainClient:
    """One account's (or a reader's) view of one deployment. Usable from several threads."""

    def __init__(
        self,
        network: Network,
        *,
        key: HotKey | None = None,
        account: str | None = None,
        journal: Journal | None = None,
        provider: FallbackProvider | None = None,
        sleep: Callable[[float], None] = time.sleep,
        receipt_timeout: float = RECEIPT_TIMEOUT_SECONDS,
        plan: Plan | None = None,
    ) -> None:
        self.network = network
        self.key = key
        self.address = key.address if key is not None else (account or _ZERO)
        self.confirmations = network.confirmations
        self.journal = journal
        self.plan = plan
        self.provider = provider or FallbackProvider(network.rpc)
        self.w3 = Web3(self.provider, middleware=[])
        self._sleep = sleep
        self._receipt_timeout = receipt_timeout
        self._send_lock = threading.RLock()
        self._addresses = {name: Web3.to_checksum_address(where) for name, where in network.contracts.items()}
        self._logs = LogReader(self._addresses)
        self.vault = StakeVault(self)
        self.market = JobMarket(self)
        self.seats = SeatRegistry(self)
        self.escrow = JobEscrow(self)
        self.court = ViolationCourt(self)
        self.desk = EvidenceDesk(self)
        self.arbitrator = CommitteeArbitrator(self)
        self.access = MarketAccess(self)
        self.params = MarketParams(self)
        self.token = Token(self)

    @classmethod
    def connect(
        cls,
        network: Network,
        *,
        key: HotKey | None = None,
        account: str | None = None,
        journal_dir: Path | None = None,
        plan: Plan | None = None,
    ) -> ChainClient:
        """A checked client: RPC up, chain id right, code at every address. Journals when it has a key and a folder.

        ChainMismatch names the value that is wrong and what to change; nothing is written before that.
        """
        provider = FallbackProvider(network.rpc)
        require_ours(provider, network)
        client = cls(network, key=key, account=account, provider=provider, plan=plan)
        if key is not None and journal_dir is not None:
            client.journal = Journal.open(journal_dir, network.chain_id, client.genesis(), key.address)
            client.reconcile()
        return client

    def close(self) -> None:
        """Close the journal."""
        if self.journal is not None:
            self.journal.close()

    # --- reading

    def genesis(self) -> bytes:
        """Hash of block 0: tells a local chain from the one before it, which had the same chain id."""
        return bytes(self.w3.eth.get_block(0)["hash"])

    @cached_property
    def label(self) -> str:
        """A name for folders that no other deployment has, nor a local chain that was started anew."""
        market = self._addresses["JobMarket"].removeprefix("0x")
        return f"{self.network.chain_id}-{self.genesis()[:4].hex()}-{market[:8].lower()}"

    def block_number(self) -> int:
        """Height of the chain."""
        return int(self.w3.eth.block_number)

    def confirmed_block(self) -> int:
        """Height up to which blocks are deep enough to count; -1 while there is none."""
        return self.block_number() - self.confirmations

    def now(self) -> int:
        """The contracts' clock in seconds, which stands still while the market is paused."""
        return self.access.active_time()

    def head_time(self) -> int:
        """Time of the newest block in seconds."""
        return int(self.w3.eth.get_block("latest")["timestamp"])

    def block_at(self, seconds: int) -> int:
        """The first block of the deployment's life that is not older than a time."""
        low, high = self.network.deployed_block, self.block_number()
        while low < high:
            middle = (low + high) // 2
            if int(self.w3.eth.get_block(middle)["timestamp"]) < seconds:
                low = middle + 1
            else:
                high = middle
        return low

    def transaction_count(self) -> int:
        """How many transactions of this client's address are mined: the nonce of its next one."""
        return self._nonce("latest")

    def gas_balance(self, address: str | None = None) -> int:
        """Native balance in wei."""
        return int(self.w3.eth.get_balance(Web3.to_checksum_address(address or self.address)))

    def gas_price(self) -> int:
        """Wei a unit of gas that a transaction would offer now."""
        base = int(self.w3.eth.get_block("latest").get("baseFeePerGas") or 0)
        return 2 * base + self._tip()

    def call(self, contract: str, function: str, *args: Any, block: Block = "latest") -> Any:
        """Read a view. Rejected when it reverts."""
        codec = function_codec(contract, function, len(args))
        request = {
            "from": self.address,
            "to": self._addresses[contract],
            "data": "0x" + codec.encode(args).hex(),
        }
        try:
            answer = self.provider.make_request(
                RPCEndpoint("eth_call"), [request, block if isinstance(block, str) else hex(block)]
            )
        except RevertError as exc:
            raise self._rejected(exc, f"{contract}.{function}") from None
        try:
            return codec.decode(bytes.fromhex(str(answer["result"])[2:]))
        except (DecodingError, ValueError):  # ``connect`` has seen our code there
            raise ChainUnavailable(
                f"{contract}.{function} was answered with {str(answer['result'])[:40]}: the node may be behind"
            ) from None

    def fetch_events(self, from_block: int, to_block: int) -> list[ChainEvent]:
        """Events of our contracts in the blocks [from_block, to_block], in chain order."""
        return self._logs.fetch(self.w3, from_block, to_block)

    def all_events(self, *names: str) -> list[ChainEvent]:
        """Everything of these names that has happened by now."""
        found = self.fetch_events(self.network.deployed_block, self.block_number())
        return [event for event in found if event.name in names]

    def follow_events(self, from_block: int, to_block: int) -> list[ChainEvent]:
        """The same for who reads each block only once: nothing is missing, though a node may be behind, and another
        chain than that of the first call is ChainUnavailable."""
        if self.genesis() != self._first_genesis:
            raise ChainUnavailable(
                f"{self.provider.hosts} answers for another chain than before; waiting for the right one. Where a "
                "local network was started anew, start this anew, too; else mend the endpoint, or set SENTINEL_RPC"
            )
        return self._logs.fetch(self.w3, from_block, to_block, self.block_number() - POOL_LAG)

    @cached_property
    def _first_genesis(self) -> bytes:
        return self.genesis()

    # --- writing

    def send(self, contract: str, function: str, *args: Any, intent: str = "", once: bool = False) -> Receipt:
        """Simulate, journal, send, wait, check. Rejected when the contract refuses.

        A call that ended in ChainUnavailable may be repeated: what is on its way is waited for, not sent twice.
        ``once`` is for what the contract would take a second time, or with other calldata each time. It is known by
        its intent, also by later processes and when it is mined, until its end is told: when this returns, or what
        the plan does ``at_end``.
        """
        intent = intent or f"{contract}.{function}"
        target, data = self._addresses[contract], self._data(contract, function, args)
        if self.key is None:
            return Receipt(hash="", block=0, gas_used=self._dry(contract, function, target, data, intent))
        return self.transact(contract, function, target, data, intent, once=once)

    def transact(
        self, contract: str, function: str, target: str, data: bytes, intent: str, *, once: bool = False
    ) -> Receipt:
        """Like ``send``, with an address and calldata of any kind. An empty ``target`` creates a contract."""
        if self.key is None:
            raise ValueError(f"{intent} needs a key")
        with self._send_lock, self.journal.exclusive() if self.journal else nullcontext():
            entry = self.sent_before(contract, intent) if once else self._unfinished_twin(target, data)
            if entry is None:
                self._push_unfinished()
                gas = self._limit(self._estimate(target, data, intent))
                self._tell(contract, function, intent, gas)
                entry = self._sign(self.key, target, data, intent, gas, once)
            else:
                sent = datetime.fromtimestamp(entry.created, UTC).isoformat(" ", "seconds")
                log.warning("%s: sent before, at %s as %s, and not again now", intent, sent, entry.hash)
            self._broadcast(entry)
        receipt = self._await(entry)
        if once and self.journal is not None:
            told = partial(self.journal.told, entry.hash)
            told() if self.plan is None else self.plan.at_end.append(told)
        return receipt

    def sent_before(self, contract: str, intent: str) -> Entry | None:
        """What was sent ``once`` with this intent, unless it failed, was lost, or its end was told."""
        return self._first_alive(self.journal.untold(self._addresses[contract], intent) if self.journal else [])

    def reconcile(self) -> None:
        """Settle what an earlier process left unfinished: find its receipts, or send it again. Transactions whose nonce
        the chain has spent on something else are marked dropped."""
        if self.journal is None:
            return
        with self._send_lock, self.journal.exclusive():
            spent = self._long_spent()
            for entry in self.journal.unfinished():
                found = self._find_receipt(entry.hash)
                if found is not None:
                    self._finish(entry, found)
                elif entry.nonce < spent:
                    self.journal.finish(entry.hash, "dropped")
                    log.warning("transaction %s (%s) was replaced by another", entry.hash, entry.intent)
            self._push_unfinished()

    def wait(self, tx_hash: str, intent: str = "") -> Receipt:
        """Wait for a transaction and check its receipt, its confirmations included."""
        return self._await(Entry(tx_hash, 0, intent or tx_hash, "", b"", b""))

    # --- inside

    def _data(self, contract: str, function: str, args: Sequence[Any]) -> bytes:
        return function_codec(contract, function, len(args)).encode(args)

    def _estimate(self, target: str, data: bytes, intent: str) -> int:
        try:
            return int(self.w3.eth.estimate_gas(self._request(target, data)))
        except RevertError as exc:
            raise self._rejected(exc, intent) from None
        except RpcError as exc:
            raise _refused(exc, intent, self.address) from None

    def _dry(self, contract: str, function: str, target: str, data: bytes, intent: str) -> int:
        """Gas; 0 for what fails now and may depend on what the plan holds already."""
        try:
            gas = self._estimate(target, data, intent)
        except Rejected as exc:
            if self.plan is None or not self.plan.items:
                raise
            self._tell(contract, function, intent, None, str(exc))
            return 0
        self._tell(contract, function, intent, self._limit(gas))
        return gas

    def _tell(self, contract: str, function: str, intent: str, gas: int | None, problem: str = "") -> None:
        if self.plan is not None:
            price, balance = self.gas_price(), self.gas_balance()
            item = Planned(
                contract=contract,
                function=function,
                sender=self.address,
                intent=intent,
                gas=gas,
                price=price,
                balance=balance,
                problem=problem,
            )
            self.plan.add(item)

    @staticmethod
    def _limit(estimate: int) -> int:
        return estimate * GAS_MARGIN_PERCENT // 100 + GAS_EXTRA

    def _rejected(self, error: RevertError, intent: str) -> Rejected:
        """In words, with deadlines as people will live them: later than the contracts say by all pauses so far."""
        behind = 0
        if error.data and "MarketAccess" in self._addresses:
            with suppress(SentinelError, RevertError):
                behind = self.head_time() - self.now()
        return rejected(error.data, intent=intent, fallback=str(error), behind=behind)

    def _request(self, target: str, data: bytes) -> Any:
        request = {"from": self._from(), "data": data}
        return {**request, "to": target} if target else request  # without a target it creates a contract

    def _from(self) -> Any:
        return Web3.to_checksum_address(self.address)

    def _tip(self) -> int:
        return int(self.w3.eth.max_priority_fee)

    def _nonce(self, block: Block) -> int:
        return int(self.w3.eth.get_transaction_count(self._from(), block))  # type: ignore[arg-type]

    def _long_spent(self) -> int:
        """Whatever has a lower nonce and no receipt was replaced: each node of a pool has the blocks up to here."""
        return self._nonce(max(0, self.block_number() - POOL_LAG))

    def _unfinished_twin(self, target: str, data: bytes) -> Entry | None:
        entries = self.journal.unfinished() if self.journal else []
        return self._first_alive([entry for entry in entries if (entry.target, entry.data) == (target, data)])

    def _first_alive(self, entries: list[Entry]) -> Entry | None:
        """The first that is mined or can still be."""
        for entry in entries:
            if entry.nonce >= self._long_spent() or self._find_receipt(entry.hash) is not None:
                return entry
        return None

    def _push_unfinished(self) -> None:
        """Send again what may never have reached the node: a later nonce would wait behind it for ever."""
        entries = self.journal.unfinished() if self.journal else []
        spent = self._long_spent() if entries else 0
        for entry in entries:
            if entry.nonce >= spent:
                try:
                    self._broadcast(entry)
                except Rejected as exc:
                    log.warning("%s was refused when it was sent again: %s", entry.hash, exc)

    def _sign(self, key: HotKey, target: str, data: bytes, intent: str, gas: int, once: bool) -> Entry:
        nonce = self._nonce("pending")
        if self.journal is not None:
            nonce = self.journal.next_nonce(nonce)
        tip = self._tip()
        price = self.gas_price()
        raw, tx_hash = key.sign_transaction(
            {
                "type": 2,
                "chainId": self.network.chain_id,
                "nonce": nonce,
                "to": target,
                "value": 0,
                "data": data,
                "gas": gas,
                "maxFeePerGas": price,
                "maxPriorityFeePerGas": tip,
            }
        )
        entry = Entry(tx_hash, nonce, intent, target, data, raw)
        if self.journal is not None:
            self.journal.prepare(entry, untold=once)
        return entry

    def _broadcast(self, entry: Entry) -> None:
        try:
            self.w3.eth.send_raw_transaction(entry.raw)
        except RevertError:
            return  # mined at once and reverted: the receipt tells
        except RpcError as exc:
            text = str(exc).lower()
            known = "already known" in text or "known transaction" in text
            if known or entry.nonce < self._nonce("latest") or self._find_receipt(entry.hash) is not None:
                return  # a node has it, or had it, though its receipt may be late
            # A gateway that ran out of time may have passed it on all the same.
            if self.journal is not None and not ("timeout" in text or "timed out" in text):
                self.journal.finish(entry.hash, "dropped")
            raise _refused(exc, entry.intent, self.address) from None

    def _find_receipt(self, tx_hash: str) -> Any | None:
        try:
            return self.w3.eth.get_transaction_receipt(tx_hash)  # type: ignore[arg-type]
        except TransactionNotFound:
            return None

    def _await(self, entry: Entry) -> Receipt:
        deadline = time.monotonic() + self._receipt_timeout
        pause, mined = 0.02, False
        while True:
            found = self._find_receipt(entry.hash)
            if found is not None and not mined:
                mined = True  # the blocks above it take their time as well
                deadline = time.monotonic() + self._receipt_timeout * (1 + self.confirmations)
            if found is not None and self.block_number() - int(found["blockNumber"]) >= self.confirmations:
                return self._finish(entry, found, check=True)
            if time.monotonic() > deadline:
                raise ChainUnavailable(
                    f"{entry.intent}: transaction {entry.hash} was not mined in {self._receipt_timeout:.0f} s; it is "
                    "in the journal. Try again: it will be looked up, and not sent twice"
                )
            self._sleep(pause)
            pause = min(0.25, pause * 1.5)

    def _finish(self, entry: Entry, found: Any, *, check: bool = False) -> Receipt:
        block, good = int(found["blockNumber"]), found["status"] == 1
        if self.journal is not None:
            self.journal.finish(entry.hash, "mined" if good else "reverted", block)
        if not good and check:
            log.error("transaction %s (%s) was mined and failed", entry.hash, entry.intent)
            raise self._why(entry, block)
        return Receipt(
            hash=entry.hash,
            block=block,
            gas_used=int(found["gasUsed"]),
            events=tuple(self._logs.decode(found["logs"])),
            created=found.get("contractAddress"),
        )

    def _why(self, entry: Entry, block: int) -> Rejected:
        """Run a failed transaction again to learn its reason: on the state before its block, then after it (where
        another transaction of that block was the cause)."""
        for state in (block - 1, block):
            try:
                self.w3.eth.call(self._request(entry.target, entry.data), state)
            except RevertError as exc:
                return self._rejected(exc, entry.intent)
            except (RpcError, Web3Exception, ValueError):
                break
        return rejected(b"", intent=entry.intent, fallback=f"transaction {entry.hash} failed in block {block}")


def _refused(exc: RpcError, intent: str, address: str) -> Rejected | ChainUnavailable:
    text = str(exc)
    low = text.lower()
    if "insufficient funds" in low or "enough funds" in low or "enough balance" in low:
        return Rejected(
            "InsufficientGas",
            f"{intent}: {address} cannot pay for gas; send it some of the chain's coin (local network: "
            "`sentinel faucet`)",
        )
    return ChainUnavailable(f"{intent}: the node refused: {text}")
