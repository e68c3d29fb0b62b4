"""The chain as the rest of the program sees it: connect, read, simulate, send, wait, decode.

``ChainClient.connect`` refuses a chain that is not ours before anything is written. Sending simulates first
(a refusal costs no gas and no nonce), journals the signed transaction, sends it, waits for the receipt and
checks it. Without a key the client is dry: it simulates and stops there; with a plan it tells what it is about to send.
Reads wait for a node that answers wrongly, and never go back to an older block: see docs/chain.md.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

from eth_abi.exceptions import DecodingError
from eth_account.typed_transactions.typed_transaction import TypedTransaction
from hexbytes import HexBytes
from web3 import Web3

from sentinel_market.chain.abis import function as function_codec
from sentinel_market.chain.committee_arbitrator import CommitteeArbitrator
from sentinel_market.chain.evidence_desk import EvidenceDesk
from sentinel_market.chain.identity import require_ours
from sentinel_market.chain.job_escrow import JobEscrow
from sentinel_market.chain.job_market import JobMarket
from sentinel_market.chain.journal import Entry, Journal
from sentinel_market.chain.logs import ChainEvent, EventHistory, LogReader
from sentinel_market.chain.market_access import MarketAccess
from sentinel_market.chain.market_params import MarketParams
from sentinel_market.chain.network import Network
from sentinel_market.chain.plan import Plan, Planned
from sentinel_market.chain.reverts import rejected
from sentinel_market.chain.rpc import POOL_LAG, Block, FallbackProvider, RevertError, RpcError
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
RESEND_SECONDS: Final = 5.0
"""A transaction that is not mined is sent again this often."""
PATIENCE_SECONDS: Final = 120.0
"""A read waits this long for a node that answers wrongly."""
_NO_FUNDS: Final = ("insufficient funds", "enough funds", "enough balance")
_INVALID: Final = (*_NO_FUNDS, "gas limit", "intrinsic gas", "oversized", "configured cap", "nonce too high")
"""How nodes say that they did not take a transaction. After any other error it may be on its way."""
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
        self.journal = journal or Journal()
        self.plan = plan
        self.provider = provider or FallbackProvider(network.rpc)
        self.w3 = Web3(self.provider, middleware=[])
        self._sleep = sleep
        self._receipt_timeout = receipt_timeout
        self._addresses = {name: Web3.to_checksum_address(where) for name, where in network.contracts.items()}
        access = network.manifest.contracts.get("MarketAccess")
        self._logs = LogReader(self.provider, self._addresses, witness=access.block if access else 0)
        self._history = EventHistory(self, network.deployed_block)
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
        provider = FallbackProvider(network.rpc, patience=PATIENCE_SECONDS)
        require_ours(provider, network)
        client = cls(network, key=key, account=account, provider=provider, plan=plan)
        if key is not None and journal_dir is not None:
            client.journal = Journal.open(journal_dir, network.chain_id, client.genesis(), key.address)
            provider.highest = max((entry.block or 0 for entry in client.journal.entries()), default=0)
            client.reconcile()
        return client

    def close(self) -> None:
        """Close the journal."""
        self.journal.close()

    def stop_waiting(self) -> None:
        """From now on a wrong answer is ChainUnavailable at once, also for reads that are waiting."""
        self.provider.patience = 0.0

    # --- reading

    def genesis(self) -> bytes:
        """Hash of block 0: tells a local chain from the one before it, which had the same chain id."""
        return bytes.fromhex(self.block_hash(0)[2:])

    @cached_property
    def label(self) -> str:
        """A name for folders that no other deployment has, nor a local chain that was started anew."""
        market = self._addresses["JobMarket"].removeprefix("0x")
        return f"{self.network.chain_id}-{self.genesis()[:4].hex()}-{market[:8].lower()}"

    def block_number(self) -> int:
        """Height of the chain. It never falls."""
        return self.provider.patiently(self.provider.head)

    def block_hash(self, number: int) -> str:
        """Hash of the block that has this number now, in hex."""
        return str(self._header(number)["hash"])

    def confirmed_block(self) -> int:
        """Height up to which blocks are deep enough to count; -1 while there is none."""
        return self.block_number() - self.confirmations

    def now(self) -> int:
        """The contracts' clock in seconds, which stands still while the market is paused."""
        return self.access.active_time()

    def head_time(self) -> int:
        """Time of the newest block in seconds."""
        return int(self._header(self.block_number())["timestamp"], 16)

    def block_at(self, seconds: int) -> int:
        """The first block of the deployment's life that is not older than a time."""
        low, high = self.network.deployed_block, self.block_number()
        while low < high:
            middle = (low + high) // 2
            if int(self._header(middle)["timestamp"], 16) < seconds:
                low = middle + 1
            else:
                high = middle
        return low

    def transaction_count(self) -> int:
        """How many transactions of this client's address are mined: the nonce of its next one."""
        return self._nonce("latest")

    def gas_balance(self, address: str | None = None) -> int:
        """Native balance in wei."""
        return self._number("eth_getBalance", address or self.address, "latest")

    def gas_price(self) -> int:
        """Wei a unit of gas that a transaction would offer now."""
        base, tip = self._fees()
        return 2 * base + tip

    def call(self, contract: str, function: str, *args: Any, block: Block = "latest") -> Any:
        """Read a view. Rejected when it reverts."""
        codec = function_codec(contract, function, len(args))
        request = self._request(self._addresses[contract], codec.encode(args))

        def read() -> Any:
            answer = self.provider.ask("eth_call", request, self._at(block))
            try:
                return codec.decode(bytes.fromhex(answer[2:]))
            except (DecodingError, ValueError):  # ``connect`` has seen our code there
                raise self.provider.wrong(f"{contract}.{function} was answered with {answer[:40]}") from None

        try:
            return self.provider.patiently(read)
        except RevertError as exc:
            raise self._rejected(exc, f"{contract}.{function}") from None

    def fetch_events(self, from_block: int, to_block: int) -> list[ChainEvent]:
        """Events of our contracts in the blocks [from_block, to_block], in chain order."""
        return self.provider.patiently(lambda: self._logs.fetch(from_block, to_block))

    def all_events(self, *names: str) -> list[ChainEvent]:
        """Everything of these names that has happened by now."""
        return self._history.named(*names)

    # --- writing

    def send(self, contract: str, function: str, *args: Any, intent: str = "", once: bool = False) -> Receipt:
        """Simulate, journal, send, wait, check. Rejected when the contract refuses.

        A call that ended in ChainUnavailable may be repeated: what is on its way is waited for, not sent twice.
        ``once``: for calls that the contract would accept twice, such as a deposit. The journal remembers the intent
        until the user has seen the result (when this returns, or at the plan's ``at_end``). So a repeated command does
        not send it again.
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
        with self.journal.exclusive():
            twins = [one for one in self._review() if (one.target, one.data) == (target, data)]
            entry = next(iter(self.journal.untold(target, intent) if once else twins), None)
            self._resend()  # a later nonce would wait for ever behind one that is lost
            if entry is None:
                gas = self._limit(self._estimate(target, data, intent))
                self._tell(contract, function, intent, gas)
                nonce = self.journal.next_nonce(max(self._nonce("latest"), self._nonce("pending")))
                base, tip = self._fees()
                raw, tx_hash = self._sign(nonce, target, data, gas, 2 * base + tip, tip)
                entry = Entry(tx_hash, nonce, intent, target, data, raw)
                self.journal.prepare(entry, untold=once)
                self._broadcast(entry)
            else:
                sent = datetime.fromtimestamp(entry.created, UTC).isoformat(" ", "seconds")
                log.warning("%s: sent before, at %s as %s, and not again now", intent, sent, entry.hash)
        receipt = self._await(entry)
        if once:
            told = partial(self.journal.told, entry.hash)
            told() if self.plan is None else self.plan.at_end.append(told)
        return receipt

    def sent_before(self, contract: str, intent: str) -> Entry | None:
        """What was sent ``once`` with this intent, unless it failed, was lost, or its end was told."""
        with self.journal.exclusive():
            self._review()
            return next(iter(self.journal.untold(self._addresses[contract], intent)), None)

    def reconcile(self) -> None:
        """Bring the journal up to date with the chain, and send again what is not mined."""
        with self.journal.exclusive():
            self._review()
            self._resend()

    def wait(self, tx_hash: str, intent: str = "") -> Receipt:
        """Wait for a transaction and check its receipt, its confirmations included."""
        return self._await(Entry(tx_hash, 0, intent or tx_hash, "", b"", b""))

    # --- inside

    def _data(self, contract: str, function: str, args: Sequence[Any]) -> bytes:
        return function_codec(contract, function, len(args)).encode(args)

    def _at(self, block: Block) -> str:
        """The newest block is asked for by number: a node that is behind refuses that, but would answer "latest"."""
        block = self.provider.head() if block == "latest" else block
        return block if isinstance(block, str) else hex(block)

    def _header(self, number: int) -> Any:
        return self.provider.patiently(lambda: self.provider.header(number))

    def _number(self, method: str, address: str, block: Block) -> int:
        return int(self.provider.patiently(lambda: self.provider.ask(method, address, self._at(block))), 16)

    def _ask(self, method: str, *params: Any) -> Any:
        return self.provider.patiently(lambda: self.provider.ask(method, *params))

    def _estimate(self, target: str, data: bytes, intent: str) -> int:
        request = self._request(target, data)

        def read() -> int:
            try:
                gas = int(self.provider.ask("eth_estimateGas", request), 16)
            except RevertError as exc:
                try:  # a node that is behind refuses what depends on our last transaction
                    self.provider.ask("eth_call", request, self._at("latest"))
                except RevertError:
                    raise self._rejected(exc, intent) from None
                raise self.provider.wrong(f"{intent} was refused, though the newest block allows it") from None
            except RpcError as exc:
                raise _refused(exc, intent, self.address) from None
            if not 21_000 <= gas < 2**63:
                raise self.provider.wrong(f"{intent} cannot cost {gas} gas")
            return gas

        return self.provider.patiently(read)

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
        request = {"from": self.address, "data": "0x" + data.hex()}
        return {**request, "to": target} if target else request  # without a target it creates a contract

    def _fees(self) -> tuple[int, int]:
        """The base fee and the usual tip, in wei a unit of gas."""
        base = self._header(self.block_number())["baseFeePerGas"]
        return int(base or "0", 16), self.provider.patiently(lambda: self.w3.eth.max_priority_fee)

    def _nonce(self, block: Block) -> int:
        return self._number("eth_getTransactionCount", self.address, block)

    def _review(self) -> list[Entry]:
        """Record what became of our transactions. Returns those that were unfinished and are not lost."""
        for entry in self.journal.mined_from(self._nonce("latest")):
            if self._find_receipt(entry) is None:
                log.warning("transaction %s (%s) was undone by a reorganisation", entry.hash, entry.intent)
                self.journal.reopen(entry.hash)
        alive = []
        for entry in self.journal.unfinished():
            if (found := self._find_receipt(entry)) is not None:
                self._finish(entry, found)
            elif entry.nonce < self._nonce(max(0, self.block_number() - POOL_LAG)) and self._is_unknown(entry):
                self.journal.finish(entry.hash, "dropped")
                log.warning("the nonce of transaction %s (%s) was used by another one", entry.hash, entry.intent)
                continue
            alive.append(entry)
        return alive

    def _is_unknown(self, entry: Entry) -> bool:
        return not any(self._ask("eth_getTransactionByHash", one) for one in self.journal.versions(entry.hash))

    def _resend(self) -> None:
        for entry in self.journal.unfinished():
            try:
                self._broadcast(self._repriced(entry))
            except (Rejected, ChainUnavailable) as exc:
                log.warning("%s could not be sent again: %s", entry.hash, exc)

    def _repriced(self, entry: Entry) -> Entry:
        """The transaction with a higher fee, if it offers less than the chain asks now."""
        old, (base, tip) = TypedTransaction.from_bytes(HexBytes(entry.raw)).as_dict(), self._fees()
        if old["maxFeePerGas"] >= base + tip and old["maxPriorityFeePerGas"] >= tip:
            return entry
        # Nodes take a replacement only if both numbers rise by a tenth or more.
        tip = max(tip, old["maxPriorityFeePerGas"] * 9 // 8 + 1)
        price = max(2 * base + tip, old["maxFeePerGas"] * 9 // 8 + 1)
        if price * old["gas"] > self.gas_balance():
            log.warning("%s: fees have risen; send %s more of the chain's coin", entry.intent, self.address)
            return entry
        raw, tx_hash = self._sign(entry.nonce, entry.target, entry.data, old["gas"], price, tip)
        self.journal.replace(entry.hash, tx_hash, raw)
        log.warning("%s: fees have risen; transaction %s offers %d wei a unit of gas", entry.intent, tx_hash, price)
        return replace(entry, raw=raw)

    def _sign(self, nonce: int, target: str, data: bytes, gas: int, price: int, tip: int) -> tuple[bytes, str]:
        assert self.key is not None
        call = {"type": 2, "chainId": self.network.chain_id, "nonce": nonce, "to": target, "value": 0, "data": data}
        return self.key.sign_transaction({**call, "gas": gas, "maxFeePerGas": price, "maxPriorityFeePerGas": tip})

    def _broadcast(self, entry: Entry) -> None:
        """Raises only for a transaction that is invalid. In all other cases the receipt tells what became of it."""
        try:
            self.w3.eth.send_raw_transaction(entry.raw)
        except (RevertError, ChainUnavailable) as exc:
            if isinstance(exc, RpcError) and _says(exc, _INVALID) and self._is_unknown(entry):
                if self.journal.next_nonce(0) == entry.nonce + 1:  # else later ones need this nonce to be used
                    self.journal.finish(entry.hash, "dropped")
                raise _refused(exc, entry.intent, self.address) from None
            if not isinstance(exc, RevertError) and not _says(exc, ("known", "nonce too low")):
                log.warning("%s: %s; the same transaction is sent again until it is mined", entry.intent, exc)

    def _find_receipt(self, entry: Entry) -> Any | None:
        """The receipt of the version that is in a block of the present chain."""
        for tx_hash in self.journal.versions(entry.hash):
            if found := self._ask("eth_getTransactionReceipt", tx_hash):
                block = int(found["blockNumber"], 16)
                if block > self.block_number():
                    continue
                # Not a header that was kept: the newest block can be replaced while the height stays.
                if found["blockHash"] == self._ask("eth_getBlockByNumber", hex(block), False)["hash"]:
                    return {**found, "blockNumber": block, "transactionHash": tx_hash}
        return None

    def _await(self, entry: Entry) -> Receipt:
        waited, resent, pause = 0.0, 0.0, 0.02  # only pauses count: the time of an outage does not
        while True:
            found = self._find_receipt(entry)
            if found is not None and self.provider.highest - found["blockNumber"] >= self.confirmations:
                return self._finish(entry, found, check=True)
            if waited >= self._receipt_timeout * (1 if found is None else 2 + self.confirmations):
                raise ChainUnavailable(
                    f"{entry.intent}: transaction {entry.hash} was not mined in {self._receipt_timeout:.0f} s; it is "
                    "in the journal. Try again: it will be looked up, and not sent twice"
                )
            if found is None and waited - resent >= RESEND_SECONDS:
                resent = waited
                self.provider.next_endpoint()  # this one may take transactions and pass none on
                self.reconcile()
            self._sleep(pause)
            waited, pause = waited + pause, min(0.25, pause * 1.5)

    def _finish(self, entry: Entry, found: Any, *, check: bool = False) -> Receipt:
        block, good = found["blockNumber"], int(found["status"], 16) == 1
        self.journal.finish(entry.hash, "mined" if good else "reverted", block)
        if not good and check:
            log.error("transaction %s (%s) was mined and failed", entry.hash, entry.intent)
            raise self._why(entry, block)
        return Receipt(
            hash=found["transactionHash"],
            block=block,
            gas_used=int(found["gasUsed"], 16),
            events=tuple(self._logs.decode(found["logs"])),
            created=found["contractAddress"] and Web3.to_checksum_address(found["contractAddress"]),
        )

    def _why(self, entry: Entry, block: int) -> Rejected:
        """Run a failed transaction again to learn its reason: on the state before its block, then after it (where
        another transaction of that block was the cause)."""
        for state in (block - 1, block):
            try:
                self.provider.ask("eth_call", self._request(entry.target, entry.data), hex(state))
            except RevertError as exc:
                return self._rejected(exc, entry.intent)
            except ChainUnavailable:
                break
        return rejected(b"", intent=entry.intent, fallback=f"transaction {entry.hash} failed in block {block}")


def _says(error: Exception, phrases: Sequence[str]) -> bool:
    return any(phrase in str(error).lower() for phrase in phrases)


def _refused(exc: RpcError, intent: str, address: str) -> Rejected | ChainUnavailable:
    if _says(exc, _NO_FUNDS):
        return Rejected(
            "InsufficientGas",
            f"{intent}: {address} cannot pay for gas; send it some of the chain's coin (local network: "
            "`sentinel faucet`)",
        )
    return ChainUnavailable(f"{intent}: the node refused: {exc}")
