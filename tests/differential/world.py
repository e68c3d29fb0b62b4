"""A real chain whose clock the test sets, with one running job; and calls that say what came of them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from sentinel_market.chain.abis import function
from sentinel_market.chain.committee_arbitrator import MemberVerdict
from sentinel_market.chain.eip712 import digest, keccak256
from sentinel_market.chain.reverts import decode
from sentinel_market.chain.rpc import RevertError
from sentinel_market.chain.signing import HotKey
from sentinel_market.domain.job_spec import parse_job
from sentinel_market.domain.merkle import pay_tree
from sentinel_market.domain.messages import (
    ARBITRATION_ROUND,
    ArbitrationVerdict,
    Settlement,
    ViolationReport,
    WorkReceipt,
)
from sentinel_market.domain.pay_terms import pay_terms
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.ports import SignedReport
from tests.chain.test_arbitration import BAD_COMPUTE, Job
from tests.differential.model import Model, Refusal
from tests.differential.pay import Pay, Terms
from tests.support.localnet import LocalNet, local_net
from tests.support.models import job_file

Accusation = tuple[int, int, int, ViolationKind, bytes]
"""Job, slot, nonce, kind, hash of the commitment."""
LATER = 10**6  # seconds; signatures of the tests do not expire
RECORD = b"\x07" * 32
PRICES = pay_terms(
    # Odd prices, and pots that a seat exceeds with a hundred passes.
    parse_job(
        job_file(
            parallelism__stages=2,
            parallelism__replicas=2,
            training__microbatches=4,
            market__budget="60",
            market__price_per_microbatch="1.000000000000000001",
        )
    ),
    keccak256,
)


class World:
    """Everybody acts by raw transactions at a second that the test chooses, so errors are known to the last number."""

    def __init__(self, net: LocalNet, panel: Sequence[HotKey]) -> None:
        self.net, self.panel = net, panel
        start = net.chain.rpc("eth_blockNumber")
        self.job = Job(net, 700, PRICES.root)
        self.client = self.job.reader
        self.seats = [seat.account for seat in self.job.seats]
        self.workers = [worker.account for worker in self.job.workers]
        self.first_block = int(start, 16) + 1
        for account in (*self.seats, *self.workers, self.job.submitter.account):
            net.chain.rpc("hardhat_impersonateAccount", account)
        net.chain.rpc("evm_setIntervalMining", 0)
        self.snapshot = net.chain.rpc("evm_snapshot")
        self.begin()

    def begin(self) -> None:
        """Back to the running job, before anything happened to it."""
        self.net.chain.rpc("evm_revert", self.snapshot)
        self.client.provider.highest = 0  # else the node would seem to be behind
        self.snapshot = self.net.chain.rpc("evm_snapshot")
        params = self.client.params.get()
        _, bond = self.client.court.quote_bond(self.job.job_id, BAD_COMPUTE)
        job = self.client.call("JobMarket", "getJob", self.job.job_id)
        self.model = Model(self.job.job_id, self.seats, quorum=job.quorum, bond=bond, params=params)
        terms = Terms(
            job_id=self.job.job_id,
            submitter=job.submitter,
            budget=job.budget,
            planned_seconds=job.plannedSeconds,
            slot_stake=job.slotStake,
            cover=job.quorum * job.seatStake,
            active_at=job.activeAt,
            params=params,
            stages=PRICES.stages,
            replicas=job.replicas,
            holders={held.slot: who for held, who in zip(self.job.held, self.workers, strict=True)},
        )
        self.pay = Pay(terms, self.model)
        self.block = self.client.block_number()
        self.model.apply(self.client.fetch_events(self.net.network.deployed_block, self.block))
        self.now = self.client.now()

    def do(self, who: str, contract: str, name: str, *args: Any) -> Refusal:
        """Send at second ``now``; the error that it ended with. Events go to the model."""
        data = function(contract, name, len(args)).encode(args)
        self.net.chain.rpc("evm_setNextBlockTimestamp", self.now)
        to = self.net.network.contracts[contract]
        message = {"from": who, "to": to, "data": "0x" + data.hex(), "gas": hex(3_000_000)}
        refusal = None
        try:
            self.net.chain.rpc("eth_sendTransaction", message)
        except RevertError as error:
            refusal = decode(error.data)
            assert refusal is not None, f"{contract}.{name}: {error}"
        end = self.client.block_number()
        self.model.apply(self.client.fetch_events(self.block + 1, end))
        self.block = end
        return refusal

    # --- what seats and members sign

    def accusation(self, slot: int, salt: int) -> tuple[bytes, Accusation]:
        what = (self.job.job_id, slot, 0, BAD_COMPUTE, bytes([salt + 1]) * 32)
        return self.client.court.case_id(*what), what

    def votes(self, case_id: bytes, what: Accusation, seats: Sequence[int]) -> list[SignedReport]:
        *_, kind, commitment = what
        found, deadline = list[SignedReport](), self.now + LATER
        for seat in seats:
            message = ViolationReport(case_id, self.seats[seat], kind, commitment, commitment, deadline)
            signature = self.job.seats[seat].hot_key.sign(digest(self.net.network.domain("ViolationCourt"), message))
            vote = SignedReport(seat=seat, evidence_hash=commitment, deadline=deadline, signature=signature)
            found.append(vote)
        return found

    def verdicts(self, case_id: bytes, ruling: int) -> list[MemberVerdict]:
        found, deadline = list[MemberVerdict](), self.now + LATER
        for member in (0, 2):
            message = ArbitrationVerdict(case_id, ARBITRATION_ROUND, ruling, b"\x44" * 32, deadline)
            signature = self.panel[member].sign(digest(self.net.network.domain("ViolationCourt"), message))
            verdict = MemberVerdict(member=member, transcript_hash=b"\x44" * 32, deadline=deadline, signature=signature)
            found.append(verdict)
        return found

    def settlement(self, epoch: int, leaves: Mapping[str, int], total: int, signers: Sequence[int]) -> tuple[Any, ...]:
        """Arguments of ``submitSettlement``."""
        root = pay_tree(self.job.job_id, leaves, keccak256).root
        value = digest(self.net.network.domain("JobEscrow"), Settlement(self.job.job_id, epoch, root, total, RECORD))
        signatures = [self.job.seats[seat].hot_key.sign(value) for seat in signers]
        return self.job.job_id, epoch, root, total, RECORD, list(signers), signatures

    def proof(self, leaves: Mapping[str, int], who: str) -> list[bytes]:
        leaf = pay_tree(self.job.job_id, leaves, keccak256).leaf(who)
        return list(leaf.proof) if leaf else []

    def receipt(self, slot: int, seat: int, step: int, units: int) -> tuple[Any, ...]:
        """Arguments of ``register``."""
        message = WorkReceipt(self.job.job_id, slot, 0, self.seats[seat], step, units)
        signature = self.job.seats[seat].hot_key.sign(digest(self.net.network.domain("JobMarket"), message))
        return (self.job.job_id, slot, 0, seat, step, units, signature), PRICES.stages[slot // self.pay.terms.replicas]

    def objection_id(self, epoch: int) -> bytes:
        return bytes(self.client.call("RootCourt", "objectionIdOf", self.job.job_id, epoch))

    # --- the comparison

    def differences(self) -> list[str]:
        """Where the chain says something else than the model; empty when they agree."""
        self.net.chain.rpc("evm_setNextBlockTimestamp", self.now)
        self.net.chain.rpc("evm_mine")  # views tell what holds in the newest block
        vault, ledger, found = self.client.vault, self.model.ledger, self.model.ledger.problems()
        for account in ledger.accounts.values():
            stake = vault.stake_of(account.account)
            chain = (stake.bonded, stake.locked, stake.unbonding, stake.credits, stake.banned)
            ours = (account.bonded, account.locked, account.unbonding, account.credits, account.banned)
            if chain != ours:
                found.append(f"{account.account}: bonded, locked, unbonding, credits, banned: {chain}, not {ours}")
        for lock_id, lock in ledger.locks.items():
            raw = self.client.call("StakeVault", "getLock", lock_id)
            if (raw.amount, raw.original, raw.holds) != (lock.amount, lock.original, lock.holds):
                found.append(f"lock {lock_id}: {raw}, not {lock}")
        for case in self.model.cases.values():
            raw = self.client.call("ViolationCourt", "getCase", case.case_id)
            if (raw.state, raw.outcome) != (case.state_at(self.now), case.outcome):
                found.append(f"case {case.case_id.hex()[:8]}: {raw}, not {case}")
        return found + self.pay_differences()

    def pay_differences(self) -> list[str]:
        pay, job_id, escrow, found = self.pay, self.job.job_id, self.client.escrow, []

        def same(what: str, chain: object, ours: object) -> None:
            if chain != ours:
                found.append(f"{what}: {chain}, not {ours}")

        money, due = escrow.money(job_id), pay.due(self.now)
        same("claimed in all", money.claimed, pay.claimed_total)
        same(
            "refund, refunded, settled",
            (money.refund, money.refunded, money.settled),
            (due, pay.refunded, pay.divided_at > 0),
        )
        if pay.divided_at:
            same("budget", money.paid + money.fee + money.refund, money.budget)
        else:
            same("paid", money.paid, pay.paid)
        for who in {*self.workers, *self.seats}:
            got = (escrow.claimed(job_id, who), escrow.allotted(job_id, who))
            same(f"{who}: drawn, allotted", got, (pay.drawn(who), pay.shares[who].allotted if who in pay.shares else 0))
            same(f"{who}: drawn, by its events", self.model.ledger.claimed(job_id, who), pay.drawn(who))
        left = pay.terms.budget - sum(map(pay.drawn, pay.shares)) - pay.refunded - pay.fee * pay.fee_drawn
        same("in the escrow", self.client.token.balance_of(self.net.network.contracts["JobEscrow"]), left)
        same("owed", escrow.owed(), left)
        same("promised, by the events", self.model.ledger.job(job_id).promised, pay.paid)
        same("receipts that wait", self.client.receipts.pending(job_id), len(pay.receipts))
        same("signers that wait", self.client.call("RootCourt", "unsettled", job_id), pay.unsettled)
        for one in pay.objections.values():
            same("objection", self.client.call("RootCourt", "stateOf", one.id), one.state(self.now))
        return found


@contextmanager
def world(folder: Path) -> Iterator[World]:
    """A node of its own: the clock stands still between transactions."""
    keys = [HotKey(bytes([7] * 31 + [index])) for index in range(1, 4)]
    panel = sorted(keys, key=lambda key: int(key.address, 16))
    with local_net(folder) as net:
        network = net.chain.deploy(panel=[key.address for key in panel])
        yield World(LocalNet(net.chain, network, net.node), panel)
