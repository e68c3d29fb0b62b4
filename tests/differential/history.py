"""One random history: what two workers, four seats, the submitter and a committee do to a job."""

from __future__ import annotations

import pickle
import random
from collections.abc import Callable, Sequence
from typing import Any

from sentinel_market.chain.eip712 import digest, keccak256
from sentinel_market.chain.reverts import RULINGS
from sentinel_market.domain.cheque import pack_leaves
from sentinel_market.domain.merkle import pay_tree
from sentinel_market.domain.messages import (
    ARBITRATION_ROUND,
    ArbitrationVerdict,
    FrameCommitment,
    StepRecord,
    ViolationReport,
)
from sentinel_market.domain.violations import ViolationKind as Kind
from tests.differential.court import FIRST_SEAT_ID, JUDGES, SIGNERS_ID, Accusation, Books
from tests.differential.pay import CLAIM_PERIOD, JOB, Record
from tests.differential.stake import Refused
from tests.differential.world import STAKE, World
from tests.support.localnet import TOKEN

NEVER = 2**63
"""The deadline of every signature."""
ZERO, ONE = bytes(32), (1).to_bytes(32)


def _hash(*words: int | bytes) -> bytes:
    return keccak256(b"".join(word if isinstance(word, bytes) else word.to_bytes(32) for word in words))


class History:
    """``seen`` collects what has happened: names of functions that succeeded, of errors, and of endings."""

    def __init__(self, world: World, seed: int) -> None:
        self.world, self.books, self.rng = world, world.begin(), random.Random(seed)
        self.now = self.books.pay.started_at + 8
        self.log: list[str] = []
        self.seen: set[str] = set()
        self._market, self._court = map(world.net.network.domain, ("JobMarket", "ViolationCourt"))

    def play(self, moves: int) -> None:
        """Each history has its own mix of moves. The second half works towards the end of the job."""
        opening = [self.reports, self.complains, self.complains_of_record, self.equivocates, self.moves_stake]
        mix = [move for move in opening for _ in range(self.rng.choice([0, 1, 3]))]
        mix += [self.waits, self.posts, self.claims] * 2 + [self.goes_on_with_a_case] * 9 + [self.requests_close]
        for phase in (mix, mix + [self.ends_job] * 9 + [self.waits] * 2):
            for _ in range(moves // 2):
                self.rng.choice(phase)()
        differences = self.world.differences(self.books, self.now)
        assert not differences, "\n".join(differences)
        self.seen |= {f"{case.way} {case.outcome}" for case in self.books.cases.values()}
        self.seen |= {"pay returned" if who else "pay expired" for who in +self.books.pay.returned}

    def _try(self, change: Callable[[Books], None], target: str, *args: Any, by: str = "") -> None:
        """Make a call in the books and on the chain. An argument that is a function is computed only if it is sent."""
        before, wanted = pickle.dumps(self.books), tuple[Any, ...]()
        try:
            change(self.books)
        except Refused as refusal:
            self.books, wanted = pickle.loads(before), refusal.args
            # Most random calls are refused, and the chain is slow.
            if wanted[0] in self.seen and self.rng.random() > 0.1:
                return
        self.log.append(f"{self.now - self.books.pay.started_at} s: {target} {by[:8]} {wanted}")
        values = [arg() if callable(arg) else arg for arg in args]
        got = self.world.send(by or self.books.submitter, target, values, self.now)
        assert got == wanted, f"{target}{values}: the contract says {got}, the books {wanted}"
        self.seen.add(wanted[0] if wanted else target.split(".")[1])
        self.seen |= {self.books.pay.record_state(record, self.now) for record in self.books.pay.records.values()}

    def _seats(self) -> list[int]:
        return sorted(self.rng.sample(range(4), self.rng.choice([2, 3, 3, 3, 3, 4, 4])))

    def waits(self) -> None:
        """A moment, or until the second in which the next window ends, or the one before."""
        pay = self.books.pay
        edges = [pay.closes_at, pay.duty_end, pay.settles_from, *(record.active_at for record in pay.records.values())]
        edges += [case.until for case in self.books.open_cases]
        edges += [at for account in self.books.vault.accounts.values() for _, at in account.unbonds.values()]
        edge = min([self.now + 6, *(edge for edge in edges if edge > self.now)])
        self.now = self.rng.choice([self.now + 1, edge - 1, edge, edge])
        if pay.settled_at and self.rng.random() < 0.3:
            self.now = max(self.now, pay.settled_at + CLAIM_PERIOD - self.rng.randrange(2))

    # --- pay

    def _new_record(self) -> Record:
        """Mostly the next one. Some have an old step, move pay to another account, or stand at the pace cap."""
        rng, pay, paid = self.rng, self.books.pay, self.world.people[:3]
        had = [*pay.records.values()][-1].leaves if pay.records else {}
        amounts = [had.get(who, 0) + rng.choice([0, 1, TOKEN, 7 * TOKEN]) for who in paid]
        if rng.random() < 0.2:
            rng.shuffle(amounts)
        if rng.random() < 0.2:
            amounts[0] += max(0, pay.allowance(self.now) - sum(amounts)) + rng.randrange(2)
        step, leaves = max(0, len(pay.records) - rng.choice([0, 0, 1, 3])), dict(zip(paid, amounts, strict=True))
        return Record(_hash(JOB, step, pay_tree(JOB, leaves, keccak256).root), step, leaves, rng.random() < 0.05)

    def _some_record(self) -> Record:
        return self.rng.choice([*self.books.pay.records.values()] * 2 + [self._new_record()])

    def posts(self) -> Record:
        record, seats = self._some_record() if self.rng.random() < 0.3 else self._new_record(), self._seats()
        root = pay_tree(JOB, record.leaves, keccak256).root
        signed = digest(self._market, StepRecord(JOB, record.step, 0, root, record.total, record.last, ZERO))
        self._try(
            lambda books: books.pay.post_record(record, seats, self.now),
            "JobEscrow.postRecord",
            (JOB, record.step, 0, record.last, ZERO, pack_leaves(record.leaves)),
            seats,
            lambda: [self.world.seats[seat].hot_key.sign(signed) for seat in seats],
        )
        return record

    def claims(self) -> None:
        record = self._some_record()
        leaf = self.rng.choice(pay_tree(JOB, record.leaves, keccak256).leaves)
        args = (JOB, record.step, leaf.account, leaf.cumulative, leaf.proof)
        self._try(lambda books: books.pay.claim(record.id, leaf.account, self.now), "JobEscrow.claim", *args)

    # --- cases

    def _case_id(self, what: Accusation) -> bytes:
        return _hash(self.world.net.network.manifest.chain_id, int(self.books.court, 16), *what)

    def _offence(self) -> Accusation:
        """Few, so that cases meet."""
        accused = self.rng.choice([0, 0, 0, 1, FIRST_SEAT_ID, FIRST_SEAT_ID + 1])
        kind = Kind.BAD_COMPUTE if accused < FIRST_SEAT_ID else Kind.BAD_AGGREGATE
        return Accusation(JOB, accused, 0, kind, self.rng.choice([ZERO, ZERO, ONE]))

    def _votes(self, case_id: bytes, keep: int, seats: Sequence[int]) -> list[tuple[int, bytes, int, bytes]]:
        votes = []
        for seat in seats:
            actor = self.world.seats[seat]
            signed = digest(self._court, ViolationReport(case_id, actor.account, keep, ONE, NEVER))
            votes.append((seat, ONE, NEVER, actor.hot_key.sign(signed)))
        return votes

    def _verdicts(self, case_id: bytes, ruling: int) -> list[tuple[int, bytes, int, bytes]]:
        signed = digest(self._court, ArbitrationVerdict(case_id, ARBITRATION_ROUND, ruling, ONE, NEVER))
        return [(member, ONE, NEVER, self.world.panel[member].sign(signed)) for member in range(JUDGES)]

    def reports(self) -> None:
        what, keep, seats = self._offence(), self.rng.choice([0, TOKEN, 9 * TOKEN]), self._seats()
        case_id = self._case_id(what)
        args = (what, keep, lambda: self._votes(case_id, keep, seats))
        self._try(lambda books: books.report(case_id, what, keep, seats, self.now), "ViolationCourt.report", *args)

    def complains(self) -> None:
        what, who = self._offence(), self.rng.choice(self.world.people)
        self._complain(_hash(self._case_id(what), int(who, 16)), what, who)

    def complains_of_record(self) -> None:
        what = Accusation(JOB, SIGNERS_ID, 0, Kind.FALSE_RECORD, self.rng.choice([self.posts, self._some_record])().id)
        self._complain(self._case_id(what), what, self.rng.choice(self.world.people))

    def _complain(self, case_id: bytes, what: Accusation, who: str) -> None:
        self._try(
            lambda books: books.complain(case_id, what, who, self.now), "ViolationCourt.complain", what, ONE, by=who
        )

    def equivocates(self) -> None:
        accused, seat, verifier = self.rng.randrange(4), self.rng.randrange(4), self.books.submitter
        number: tuple[Any, ...]
        said: list[tuple[Any, ...]]
        if self.rng.random() < 0.3:
            accused, kind, name = accused % 2, Kind.EQUIVOCATION, "reportEquivocation"
            key, number = self.world.workers[accused].hot_key, (JOB, accused, 0, verifier, 0, 0)
            both = [digest(self._market, FrameCommitment(*number, step, 0, 0, ZERO, ZERO, ZERO)) for step in (0, 1)]
            said = [(False, step, [ZERO] * 5, key.sign(both[step])) for step in (0, 1)]
        else:
            key, number = self.world.seats[accused].hot_key, (JOB, accused, 0, 0, 0, 0)
            accused, kind, name = FIRST_SEAT_ID + accused, Kind.VERIFIER_EQUIVOCATION, "reportSeatEquivocation"
            both = [digest(self._market, StepRecord(JOB, 0, 0, root, 0, False, ZERO)) for root in (ZERO, ONE)]
            said = [([root, ZERO, ZERO, ZERO], key.sign(one)) for root, one in zip((ZERO, ONE), both, strict=True)]
        what = Accusation(JOB, accused, 0, kind, _hash(*sorted(both)))
        case_id = self._case_id(what)
        args = (number, *said, lambda: self._votes(case_id, 0, [seat])[0])
        self._try(lambda books: books.report_equivocation(case_id, what, seat, self.now), f"EvidenceDesk.{name}", *args)

    def goes_on_with_a_case(self) -> None:
        rng, now = self.rng, self.now
        if not self.books.cases:
            return
        case = rng.choice([*self.books.cases.values(), *self.books.open_cases, *self.books.open_cases[:1] * 3])
        next_step = {"appealable": "appeal", "arbitrating": "rule", "executed": "settle"}.get(case.state_at(now))
        match next_step if rng.random() < 0.5 else rng.choice(["appeal", "rule", "settle", "execute"]):
            case "appeal":
                who = rng.choice([case.locks[0].owner, rng.choice(self.world.people)])
                self._try(lambda books: books.appeal(case.id, who, now), "ViolationCourt.appeal", case.id, by=who)
            case "rule":
                ruling = rng.randint(1, 3)
                args = ("CommitteeArbitrator.submitRuling", case.id, ruling, lambda: self._verdicts(case.id, ruling))
                self._try(lambda books: books.rule(case.id, RULINGS[ruling], now), *args)
            case "settle":
                seat = rng.randrange(4)
                self._try(
                    lambda books: books.settle_bond(case.id, seat, now), "ViolationCourt.settleBond", case.id, seat
                )
            case _:
                self._try(lambda books: books.execute(case.id, now), "ViolationCourt.execute", case.id)

    # --- stake, and the end of the job

    def moves_stake(self) -> None:
        rng, now, who = self.rng, self.now, self.rng.choice([*self.world.people[:2], self.books.submitter])
        account, number = self.books.vault.accounts[who], rng.choice([0, 0, 1])
        amount = rng.choice([0, account.bonded - account.locked]) + rng.randrange(2)
        limits = rng.choice([(account.locked, STAKE), (STAKE, account.locked)])
        moves: list[tuple[Any, ...]] = [
            (lambda books: books.vault.request_unbond(who, amount, now), "StakeVault.requestUnbond", amount),
            (lambda books: books.vault.cancel_unbond(who, number), "StakeVault.cancelUnbond", number),
            (lambda books: books.vault.withdraw(who, number, now), "StakeVault.withdraw", number),
            (lambda books: books.vault.withdraw_credits(who), "StakeVault.withdrawCredits"),
            (lambda books: books.vault.set_limits(who, *limits), "StakeVault.setLimits", *limits),
        ]
        for move in rng.sample(moves, 2):
            self._try(*move, by=who)

    def requests_close(self) -> None:
        seat = self.rng.randrange(4)
        who = self.world.seats[seat].account
        self._try(lambda books: books.pay.request_close(seat, self.now), "JobMarket.requestClose", JOB, seat, by=who)

    def ends_job(self) -> None:
        now, seat, slot = self.now, self.rng.randrange(4), self.rng.randrange(2)
        moves: list[tuple[Any, ...]] = [
            (lambda books: books.pay.push_timeout(len(books.open_cases), now), "JobMarket.pushTimeout", JOB),
            (lambda books: books.pay.close_job(now), "JobMarket.closeJob", JOB),
            (lambda books: books.release_slot(slot, now), "JobMarket.releaseSlot", JOB, slot, 0),
            (lambda books: books.release_seat(seat), "SeatRegistry.releaseSeat", JOB, seat),
            (lambda books: books.pay.withdraw_refund(now), "JobEscrow.withdrawRefund", JOB),
            (lambda books: books.pay.withdraw_fees(), "JobEscrow.withdrawFees", self.books.params.treasury),
        ]
        self._try(*self.rng.choice([moves[0], *moves]))
