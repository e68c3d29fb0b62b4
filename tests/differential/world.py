"""A real chain whose clock the test sets, with one running job, and the comparison of that chain with the books."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from sentinel_market.chain.abis import bits, function
from sentinel_market.chain.job_market import JobTerms
from sentinel_market.chain.local import HOST, LocalChain, free_port, start_node
from sentinel_market.chain.reverts import CASE_STATES, JOB_STATES, RECORD_STATES, decode
from sentinel_market.chain.rpc import RevertError
from sentinel_market.chain.signing import HotKey
from sentinel_market.domain.ledger import Ledger
from tests.differential.court import Books
from tests.differential.pay import JOB, NO_CAP, Pay
from tests.differential.stake import Account, Vault
from tests.support.localnet import TOKEN, LocalNet

STAKE = 150 * TOKEN
PARAMS: dict[str, int | str] = {
    "evidenceTail": 9, "standstill": 15, "appeal": 6, "arbitration": 8, "objectionWindow": 5, "unbonding": 25,
    "drawWindow": 600, "slashBadAggregateBps": 4_321, "arbitrationFee": str(2 * TOKEN + 1),
}  # fmt: skip
"""Windows overlap often, and odd amounts show every rounding."""


class World:
    """Everybody acts by raw transactions at a second that the test chooses, so errors are known to the last number."""

    def __init__(self, net: LocalNet, panel: Sequence[HotKey]) -> None:
        self.net, self.panel, self._rpc = net, panel, net.chain.rpc
        submitter = net.actor(0, tokens=200 * TOKEN, stake=STAKE)
        self.workers = [net.actor(seed, stake=STAKE) for seed in (1, 2)]
        self.seats = [net.actor(seed, stake=STAKE) for seed in (3, 4, 5, 6)]
        self.people = [actor.account for actor in (*self.workers, *self.seats, submitter)]
        self._client, self._params = submitter.cold, submitter.cold.params.get()
        self._terms = JobTerms(
            spec_digest=b"\x01" * 32,
            stages=2,
            replicas=1,
            num_seats=4,
            quorum=3,
            slot_stake=40 * TOKEN + 7,
            seat_stake=34 * TOKEN + 1,
            budget=100 * TOKEN + 3,
            planned_seconds=60,
            claim_deadline=self._client.now() + 10_000,
            params_version=self._params.version,
        )
        submitter.cold.market.post_job(self._terms, "http://specs.test/1")
        net.seat(JOB, *self.seats)
        for account in self.people:
            self._rpc("hardhat_impersonateAccount", account)
        self._rpc("evm_setIntervalMining", 0)
        self._started_at = self._terms.claim_deadline - 12
        for slot, worker in enumerate(self.workers):
            assert self.send(worker.account, "JobMarket.claimSlot", (JOB, slot), self._started_at) == ()
        self._snapshot = self._rpc("evm_snapshot")

    def begin(self) -> Books:
        """Back to the job as it started, with its books."""
        self._rpc("evm_revert", self._snapshot)
        self._snapshot = self._rpc("evm_snapshot")
        self._client.close()
        self._client = self.net.client()  # the old one has seen blocks that are gone
        params, court = self._params, self.net.network.contracts["ViolationCourt"]
        accounts = {who: Account(bonded=STAKE, job_limit=STAKE, total_limit=STAKE) for who in self.people}
        accounts |= {who: Account() for who in (court, params.arbitrator, params.treasury)}
        vault, pay = Vault(accounts, params.unbonding), Pay(self._terms, params, self._started_at)
        return Books(vault, pay, workers=self.people[:2], seats=self.people[2:6], submitter=self.people[6], court=court)

    def send(self, who: str, target: str, args: Sequence[Any], now: int) -> tuple[Any, ...]:
        """Call "Contract.function" at second ``now``. Returns the name and the values of its error, or nothing."""
        contract, name = target.split(".")
        data = "0x" + function(contract, name, len(args)).encode(args).hex()
        message = {"from": who, "to": self.net.network.contracts[contract], "data": data, "gas": hex(3_000_000)}
        self._rpc("evm_setNextBlockTimestamp", now)
        try:
            self._rpc("eth_sendTransaction", message)
        except RevertError as error:
            refusal = decode(error.data)
            assert refusal is not None, f"{target}: {error}"
            return refusal[0], *refusal[1].values()
        return ()

    def differences(self, books: Books, now: int) -> list[str]:
        """Where the contracts, or the ledger that is replayed from their events, say something else than the books."""
        self._rpc("evm_setNextBlockTimestamp", now)
        self._rpc("evm_mine")  # views tell what holds in the newest block
        events = self._client.fetch_events(self.net.network.deployed_block, self._client.block_number())
        ledger = Ledger().replay({"name": event.name, "args": event.args} for event in events)
        pairs = (*self._stakes(books, ledger, now), *self._pay(books.pay, ledger, now))
        return ledger.problems() + [f"{what}: {theirs}, not {ours}" for what, theirs, ours in pairs if theirs != ours]

    def _stakes(self, books: Books, ledger: Ledger, now: int) -> Iterator[tuple[str, object, object]]:
        call = self._client.call
        for who, own in books.vault.accounts.items():
            ours = (own.bonded, own.locked, sum(amount for amount, _ in own.unbonds.values()), own.credits, own.banned)
            for source, one in (("vault", self._client.vault.stake_of(who)), ("ledger", ledger.account(who))):
                yield f"{source}: {who}", (one.bonded, one.locked, one.unbonding, one.credits, one.banned), ours
            yield f"limits of {who}", tuple(call("StakeVault", "limitsOf", who)), (own.job_limit, own.total_limit)
        for lock in books.vault.locks:
            raw = call("StakeVault", "getLock", lock.id)
            yield f"lock {lock.id}", (raw.amount, raw.pledged, raw.holds), (lock.amount, lock.pledged, lock.holds)
        for case in books.cases.values():
            raw = call("ViolationCourt", "getCase", case.id)
            theirs = (CASE_STATES[raw.state], CASE_STATES[raw.outcome], set(bits(raw.unsettled)))
            yield f"case {case.id.hex()[:8]}", theirs, (case.state_at(now), case.outcome, case.voted - case.settled)

    def _pay(self, pay: Pay, ledger: Ledger, now: int) -> Iterator[tuple[str, object, object]]:
        call = self._client.call
        yield "job", JOB_STATES[call("JobMarket", "getJob", JOB).state], pay.state
        yield "close request", call("JobMarket", "closesAt", JOB), pay.closes_at
        _, paid, drawn, _, refund, _, _ = call("JobEscrow", "jobMoney", JOB)
        yield "paid, drawn, refund", (paid, drawn, refund), (pay.paid(now), pay.drawn.total(), pay.refund(now))
        left = pay.terms.budget - pay.drawn.total() - pay.refunded - pay.fee_drawn
        yield "in the escrow", self._client.token.balance_of(self.net.network.contracts["JobEscrow"]), left
        yield "owed", call("JobEscrow", "owed"), left
        if not pay.voided_at:
            yield "ledger: promised", ledger.job(JOB).promised, pay.promised - pay.returned.total()
        for who in self.people[:3]:
            yield (
                f"drawn by {who}",
                {call("JobEscrow", "claimed", JOB, who), ledger.claimed(JOB, who)},
                {pay.drawn[who]},
            )
            cap = (pay.caps.get(who, NO_CAP), who in pay.convicts, pay.returned[who])
            yield f"cap of {who}", tuple(call("JobEscrow", "keepOf", JOB, who)), cap
        for record in pay.records.values():
            raw, state = call("JobEscrow", "getRecord", record.id)
            ours = (record.signers, record.active_at, pay.record_state(record, now))
            yield f"record {record.step}", (set(bits(raw.signers)), raw.activeAt, RECORD_STATES[state]), ours


@contextmanager
def world(folder: Path) -> Iterator[World]:
    """A node of its own: the clock stands still between transactions."""
    keys = [HotKey(bytes([7] * 31 + [index])) for index in range(1, 4)]
    panel, port = sorted(keys, key=lambda key: int(key.address, 16)), free_port()
    with start_node(port, folder / "node.log") as node:
        chain = LocalChain([f"http://{HOST}:{port}"])
        yield World(LocalNet(chain, chain.deploy(params=PARAMS, panel=[key.address for key in panel]), node), panel)
