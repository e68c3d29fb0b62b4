"""Units, receipts and settlement roots: what a seat owes the workers, and what all seats put before the escrow."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Container, Iterable, Mapping
from dataclasses import dataclass, field

from sentinel_market.chain.eip712 import keccak256
from sentinel_market.domain import assignment
from sentinel_market.domain.cross_audit import LAG, AuditRecord
from sentinel_market.domain.due_work import beyond, due_work
from sentinel_market.domain.messages import JobFinish, Settlement, Signed, WorkReceipt
from sentinel_market.domain.pay_terms import StagePay, pay_terms
from sentinel_market.domain.quote import QuoteParams
from sentinel_market.domain.settlement import Amounts, SeatWork, settle
from sentinel_market.errors import PeerGone, ProtocolError
from sentinel_market.ports import Escrow, Money, SlotInfo
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.signed import message_of, to_wire
from verifier.agreement.step_state import record_of
from verifier.context import SeatContext
from verifier.links.peer_client import PeerClient
from verifier.pay.root_terms import Owed, RootTerms, work_of

log = logging.getLogger("verifier")

MOST_PASSES = 5
"""Passes that a stage can cost a microbatch in a step in which no sum is dropped and no worker fails: its forward and
one replay of it; its backward and one replay of that, which makes its own forward first. (LOSS is 2, its replay 2.)
Each other replica may besides do that forward anew and then fail the backward. What the plan pays is 2."""
KEPT_STEPS = 2 * LAG
"""Receipts of so many steps are kept beside the newest: an offence that is found out later voids what came after it."""
KEPT_EPOCHS = 8


@dataclass(frozen=True)
class Refused:
    """A receipt that is not counted. ``false``: its seat did not sign it, so it lies; else it may count later."""

    slot: int
    nonce: int
    units: int
    reason: str
    false: bool = False


@dataclass(frozen=True)
class Settled:
    """A root that the escrow took."""

    epoch: int
    step: int
    root: bytes
    record_hash: bytes
    amounts: Amounts
    transaction: str


@dataclass
class Payroll:
    """Cumulative, like the receipts: own units here, and the newest receipts of every other seat."""

    context: SeatContext
    params: QuoteParams
    escrow: Escrow
    units: dict[tuple[int, int], int] = field(default_factory=dict)
    """(slot, nonce) -> passes that this seat accepted"""
    receipts: dict[tuple[str, int, int], list[Signed[WorkReceipt]]] = field(default_factory=dict)
    """(verifier, slot, nonce) -> receipts of the last steps, the newest last"""
    accepted: dict[str, int] = field(default_factory=dict)
    """verifier -> passes that it has put under its driver roots so far"""
    dropped: dict[str, int] = field(default_factory=dict)
    """verifier -> sums dropped in the steps that it signed: each is made again elsewhere"""
    works: dict[str, SeatWork] = field(default_factory=dict)
    offences: dict[tuple[int, int], int] = field(default_factory=dict)
    driven: int = 0
    recomputes: int = 0
    reports: int = 0
    executions: int = 0
    settlements: int = 0
    _acquitted: int = 0
    """Cases that were brought, and lost."""
    _frozen: dict[int, list[Signed[WorkReceipt]]] = field(default_factory=dict)
    _owed: dict[int, Owed] = field(default_factory=dict)
    _latest: int = 0
    _signed: list[Amounts] = field(default_factory=list)
    reckoned: dict[int, RootTerms] = field(default_factory=dict)
    """Epoch -> how this seat counted its root, whoever signed what then."""
    holders: dict[tuple[int, int], str] = field(default_factory=dict)
    """(slot, nonce) -> account, past holders included"""
    stages: tuple[StagePay, ...] = ()

    def __post_init__(self) -> None:
        self.stages = pay_terms(self.context.spec, keccak256).stages
        self.meet(self.context.slots.values())

    def meet(self, slots: Iterable[SlotInfo]) -> None:
        """Remember who holds what; a holder that left keeps its pay."""
        for slot in slots:
            if int(slot.hot_key, 16):
                self.holders[slot.slot, slot.nonce] = slot.account

    def acquit(self, slot: int, nonce: int) -> None:
        """The court overturned a verdict: all that this holder did is owed, of epochs that ended meanwhile too."""
        self._acquitted += self.offences.pop((slot, nonce), None) is not None
        for owed in self._owed.values():
            owed.offences.pop((slot, nonce), None)

    def knows(self, message: pb.RecordSignature) -> bool:
        """Whether all of its receipts are for holders of slots that this seat has heard of."""
        receipts = (message_of(data, WorkReceipt) for data in message.receipts[: self._slots])
        return all((one.slot, one.nonce) in self.holders for one in receipts)

    # ---- receipts

    def close_step(self, step: int, units: Mapping[int, int], barred: set[int]) -> list[bytes]:
        """Add the step's units and sign receipts for everybody who got work; a convict's step is not counted."""
        signed = []
        for slot, passes in sorted(units.items()):
            if slot in barred:
                continue
            nonce = self.context.slots[slot].nonce
            key = (slot, nonce)
            self.units[key] = self.units.get(key, 0) + min(passes, self._room(slot))
            message = WorkReceipt(self.context.job_id, slot, nonce, self.context.account, step, self.units[key])
            signed.append(to_wire(self.context.sign(message)))
        return signed

    def _room(self, slot: int) -> int:
        """Passes of a slot's stage that this seat may still acknowledge: its stake answers for more than its share."""
        c = self.context
        stage = c.stage_of(slot)
        said = sum(units for (other, _), units in self.units.items() if c.stage_of(other) == stage)
        return self.stages[stage].room(c.me, len(c.seats), said)

    def counts(self) -> pb.SeatCounts:
        """What this seat did so far."""
        return pb.SeatCounts(
            account=self.context.account,
            driven=self.driven,
            recomputes=self.recomputes,
            reports=self.reports,
            executions=self.executions,
            settlements=self.settlements,
        )

    def check(self, account: str, message: pb.RecordSignature) -> None:
        """Raises ProtocolError("signature") when a receipt is not signed by this seat, for this step: then it lies."""
        for data in message.receipts[: self._slots]:
            self._opened(account, record_of(message).step, data)

    def _opened(self, account: str, step: int, data: bytes) -> Signed[WorkReceipt]:
        c, signed = self.context, self.context.from_seat(account, data, WorkReceipt)
        m = signed.message
        if (m.job_id, m.verifier, m.step) != (c.job_id, account, step):
            raise ProtocolError("signature", f"seat {account} signed a receipt of step {m.step} with step {step}")
        return signed

    @property
    def _slots(self) -> int:
        return self.context.num_stages * self.context.num_replicas

    def hear(self, account: str, message: pb.RecordSignature, *, accepted: int, dropped: int) -> list[Refused]:
        """Another seat's (or my own) receipts and counts of a step, once a step. ``accepted``: leaves of the seat's
        last driver root of the step; ``dropped``: sums that the step dropped whole.

        Each receipt is a worker's pay, so a wrong one takes no other with it. Returns those that are not counted."""
        self.accepted[account] = self.accepted.get(account, 0) + accepted
        self.dropped[account] = self.dropped.get(account, 0) + dropped
        heard: dict[tuple[str, int, int], Signed[WorkReceipt]] = {}
        refused: list[Refused] = []
        step, given = record_of(message).step, [message_of(data, WorkReceipt) for data in message.receipts]
        for one, data in zip(given[: self._slots], message.receipts, strict=False):
            try:
                signed = self._opened(account, step, data)
                if (one.slot, one.nonce) not in self.holders:
                    raise ProtocolError("receipt", f"nobody is known to hold slot {one.slot} under nonce {one.nonce}")
                heard[account, one.slot, one.nonce] = signed
            except ProtocolError as error:
                refused.append(_refused(one, str(error), false=error.code == "signature"))
        if len(given) > self._slots:
            refused.append(_refused(given[self._slots], f"{len(given)} receipts for {self._slots} slots"))
        before = {key: kept[-1] for key, kept in self.receipts.items() if key[0] == account}
        units = sum(receipt.message.units for receipt in {**before, **heard}.values())
        most = min(self.accepted[account], self._most_passes(account, step))
        if units <= most:
            for key, newest in heard.items():
                self._keep(key, newest)
        else:
            reason = f"seat {account} acknowledges {units} passes by step {step}; it can have accepted {most}"
            refused += [_refused(one, reason) for one in given[:1]]
        self._latest = max(self._latest, step)
        self.hear_counts(account, message.counts)
        return refused

    def _most_passes(self, account: str, step: int) -> int:
        """What this seat's microbatches can have cost by the end of ``step``, whatever it put under its roots: only a
        share of those is looked at."""
        c = self.context
        index = next(seat.index for seat in c.seats if seat.account == account)
        mine = len(assignment.microbatches_of(index, c.spec.training.microbatches, c.live))
        rounds = step + 1 + self.dropped[account]
        return (MOST_PASSES + c.num_replicas - 1) * c.num_stages * mine * rounds

    def _keep(self, key: tuple[str, int, int], receipt: Signed[WorkReceipt]) -> None:
        kept = self.receipts.setdefault(key, [])
        kept.append(receipt)
        # One that is older than every offence that can still be found out is enough.
        while len(kept) > 1 and kept[1].message.step < receipt.message.step - KEPT_STEPS:
            del kept[0]

    def hear_counts(self, account: str, counts: pb.SeatCounts) -> None:
        """What a seat says that it did. It only grows."""
        known = self.works.get(account)
        if known is None or counts.driven >= known.driven:
            self.works[account] = work_of(account, counts, self.context.quorum)

    def _check_works(self, step: int, works: list[SeatWork]) -> None:
        """Nobody can check another's count of recomputes, so counts are bounded by what could be due. Raises
        ProtocolError("root")."""
        c, training = self.context, self.context.spec.training
        if sorted(work.account for work in works) != sorted(c.hot_keys):
            raise ProtocolError("root", "the proposal must count the work of every seat, once")
        # The lead counts when it proposes, which may be a step ahead of this seat, and steps after the epoch's end.
        steps = min(max(step, self._latest) + 2, training.steps)
        cases = len(self.offences) + self._acquitted
        for work in works:
            seat = next(seat for seat in c.seats if seat.account == work.account)
            if excess := beyond(work, due_work(c.spec, work.account, seat.index, steps=steps, cases=cases)):
                raise ProtocolError("root", f"seat {work.account} counts more than was due: {excess}")
            if work.account == c.account and work.driven > self.driven:
                raise ProtocolError("root", f"this seat drove {self.driven} microbatches, not {work.driven}")

    def most_earned(self) -> dict[str, int]:
        """The most that each account can have earned by now, in base units: a worker what all receipts say, a seat what
        could be due. Roots that this seat did not sign are held against it."""
        c, training = self.context, self.context.spec.training
        steps = min(self._latest + 3, training.steps)  # the others may be ahead
        cases = len(self.offences) + c.num_stages * c.num_replicas
        seats = [due_work(c.spec, seat.account, seat.index, steps=steps, cases=cases) for seat in c.seats]
        receipts = [one.message for kept in self.receipts.values() for one in kept]
        return (
            dict.fromkeys(self.holders.values(), 0) | settle(c.spec, self.params, receipts, self.holders, seats).earned
        )

    # ---- roots

    def freeze(self, step: int) -> None:
        """Keep the receipts at the end of an epoch, so that its root can be signed while training goes on."""
        self._frozen[step] = [receipt for kept in self.receipts.values() for receipt in kept]

    def audited(self, step: int, ledger: AuditRecord) -> None:
        """The cross-audits of everything up to an epoch's end are done: what is owed for it stands."""
        self._owed[step] = Owed.now(self.context, self._frozen.pop(step), self.offences, ledger)
        for old in sorted(self._owed)[:-KEPT_EPOCHS]:
            del self._owed[old]

    @property
    def newest_owed(self) -> int | None:
        """The last step of the newest epoch whose audits are done."""
        return max(self._owed, default=None)

    def owed_at(self, step: int) -> list[Signed[WorkReceipt]]:
        """The receipts that count at the end of an epoch."""
        return self._owed[step].receipts

    def _reckon(
        self, step: int, works: list[SeatWork], last_total: int, allowance: int, claimed: Mapping[str, int]
    ) -> RootTerms:
        owed = self._owed.get(step)
        if owed is None:
            raise ProtocolError("root", f"step {step} ends no epoch whose audits are done here")
        # The escrow's total says which of the roots that were signed here it took: one may never have been sent.
        previous = next((a for a in reversed(self._signed) if a.total == last_total), None)
        if previous is None and last_total:
            raise ProtocolError("root", f"the last root promises {last_total}; this seat signed none with that total")
        return RootTerms.make(
            self.context.spec,
            self.params,
            step,
            owed,
            self.holders,
            works,
            previous=previous,
            previous_total=last_total,
            claimed=claimed,
            allowance=allowance,
        )

    def _keep_reckoning(self, epoch: int, reckoning: RootTerms) -> Amounts:
        self.reckoned[epoch] = reckoning
        for old in sorted(self.reckoned)[:-KEPT_EPOCHS]:
            del self.reckoned[old]
        return reckoning.amounts

    async def propose(self, peers: PeerClient, step: int, record_hash: bytes) -> Settled | None:
        """Lead: read the cap, compute, collect q signatures, send. None when there is nothing new to promise.

        Raises PeerGone when fewer than q seats sign, Rejected when the escrow refuses: that pay then comes with the
        next root.
        """
        c, escrow = self.context, self.escrow
        money = await asyncio.to_thread(escrow.money, c.job_id)
        convicts = sorted({self.holders[key] for key in self._owed[step].offences})
        claimed = {a: await asyncio.to_thread(escrow.claimed, c.job_id, a) for a in convicts}
        counts = self._counts_of_all()
        if self._reckon(step, self._works(counts), money.total, money.allowance, claimed).amounts.total == money.total:
            return None
        # A root repays its own transaction too: else every last root would owe another one.
        for entry in counts:
            entry.settlements += entry.account == c.account
        epoch = money.last_epoch + 1
        reckoning = self._reckon(step, self._works(counts), money.total, money.allowance, claimed)
        amounts = self._keep_reckoning(epoch, reckoning)
        root = amounts.tree(c.job_id, keccak256).root
        proposal = pb.SettlementProposal(
            epoch=epoch,
            step=step,
            root=root,
            total=str(amounts.total),
            step_record_hash=record_hash,
            allowance=str(money.allowance),
            claimed=[pb.Claimed(account=a, amount=str(v)) for a, v in claimed.items()],
            counts=counts,
        )
        signatures = await self._collect(peers, proposal, self._message(proposal))
        self._signed.append(amounts)
        transaction = await asyncio.to_thread(
            escrow.submit_root, c.job_id, epoch, root, amounts.total, record_hash, signatures
        )
        self.settlements += 1
        return Settled(epoch, step, root, record_hash, amounts, transaction)

    async def finish(self, peers: PeerClient, step: int, record_hash: bytes) -> str:
        """Lead: close the job with q signatures; the last root of the escrow is its last. Returns the transaction."""
        c = self.context
        money = await asyncio.to_thread(self.escrow.money, c.job_id)
        proposal = pb.SettlementProposal(
            epoch=money.last_epoch,
            step=step,
            step_record_hash=record_hash,
            total="0",
            finish=True,
            counts=self._counts_of_all(),
        )
        message = JobFinish(c.job_id, money.last_epoch, record_hash)
        signatures = await self._collect(peers, proposal, message)
        return await asyncio.to_thread(self.escrow.finish, c.job_id, money.last_epoch, record_hash, signatures)

    def _counts_of_all(self) -> list[pb.SeatCounts]:
        found = []
        for account in sorted(self.works):
            work = self.works[account]
            found.append(
                pb.SeatCounts(
                    account=account,
                    driven=work.driven,
                    recomputes=work.recomputes,
                    reports=work.reports,
                    executions=work.executions,
                    settlements=work.settlements,
                )
            )
        return found

    def _works(self, counts: Iterable[pb.SeatCounts]) -> list[SeatWork]:
        return [work_of(entry.account, entry, self.context.quorum) for entry in counts]

    async def _collect(
        self, peers: PeerClient, proposal: pb.SettlementProposal, message: Settlement | JobFinish
    ) -> list[tuple[int, bytes]]:
        c = self.context
        signatures = {c.me: c.sign(message).signature}
        ask = pb.SeatMessage(settlement=proposal)
        answers = await asyncio.gather(*(self._ask(peers, seat.account, ask) for seat in c.others))
        for seat, answer in zip(c.others, answers, strict=True):
            if answer is None:
                continue
            try:
                c.check_seat(seat.account, message, answer.signature)
            except ProtocolError as error:
                log.warning("seat %s signed something else: %s", seat.account, error)
            else:
                signatures[seat.index] = answer.signature
        if len(signatures) < c.quorum:
            raise PeerGone(f"{len(signatures)} of {c.quorum} seats signed the root of epoch {proposal.epoch}")
        return sorted(signatures.items())

    async def _ask(self, peers: PeerClient, account: str, ask: pb.SeatMessage) -> pb.SettlementSignature | None:
        try:
            limit = 30.0 + self.context.num_stages * self.context.pace.transfer  # it reads the checkpoint first
            return (await peers.ask(account, ask, time_limit=limit)).settlement_signature
        except (PeerGone, ProtocolError) as error:
            log.warning("seat %s did not sign: %s", account, error)
            return None

    def _message(self, proposal: pb.SettlementProposal) -> Settlement:
        return Settlement(
            self.context.job_id, proposal.epoch, proposal.root, int(proposal.total), proposal.step_record_hash
        )

    async def cosign(self, proposal: pb.SettlementProposal) -> pb.SettlementSignature:
        """Compute the same root from my own receipts and sign it. Raises ProtocolError("root") when it differs."""
        c = self.context
        money = await asyncio.to_thread(self.escrow.money, c.job_id)
        works = self._works(proposal.counts)
        self._check_works(proposal.step, works)
        if proposal.finish:
            return self._cosign_finish(proposal, money, works)
        try:
            allowance, total = int(proposal.allowance), int(proposal.total)
            claimed = {entry.account: int(entry.amount) for entry in proposal.claimed}
        except ValueError as error:
            raise ProtocolError("root", "amounts are decimal strings") from error
        if proposal.epoch != money.last_epoch + 1:
            raise ProtocolError("root", f"the next root is that of epoch {money.last_epoch + 1}, not {proposal.epoch}")
        if allowance > money.allowance:
            raise ProtocolError("root", f"the escrow admits {money.allowance} now, not {allowance}")
        for account, amount in claimed.items():
            drawn = await asyncio.to_thread(self.escrow.claimed, c.job_id, account)
            if amount > drawn:
                raise ProtocolError("root", f"{account} has drawn {drawn}, not {amount}")
        reckoning = self._reckon(proposal.step, works, money.total, allowance, claimed)
        amounts = self._keep_reckoning(proposal.epoch, reckoning)
        root = amounts.tree(c.job_id, keccak256).root
        if root != proposal.root or amounts.total != total:
            raise ProtocolError(
                "root", f"epoch {proposal.epoch}: this seat counts {amounts.total}, the proposal says {total}"
            )
        self._signed.append(amounts)
        return pb.SettlementSignature(signature=c.sign(self._message(proposal)).signature)

    def _cosign_finish(
        self, proposal: pb.SettlementProposal, money: Money, works: list[SeatWork]
    ) -> pb.SettlementSignature:
        """Only when everything that is owed is promised: a job that closes early would owe its workers the rest."""
        c = self.context
        if proposal.epoch != money.last_epoch or proposal.step != c.spec.training.steps - 1:
            raise ProtocolError("finish", f"the last root is that of epoch {money.last_epoch}, not {proposal.epoch}")
        amounts = self._reckon(proposal.step, works, money.total, 2**128, {}).amounts
        if amounts.total > money.total:
            raise ProtocolError("finish", f"{amounts.total} is owed, {money.total} is promised: a root is missing")
        message = JobFinish(c.job_id, proposal.epoch, proposal.step_record_hash)
        return pb.SettlementSignature(signature=c.sign(message).signature)


def paid_units(
    units: Mapping[int, int], accepted: Iterable[tuple[int, int]], lies: Container[tuple[int, int]]
) -> dict[int, int]:
    """Passes a slot that a step pays for: without the backwards of sums that were dropped for a lie; what was lost by
    accident counts. ``accepted``: (slot, session) of each accepted backward."""
    paid = dict(units)
    for slot, session in accepted:
        if (slot, session) in lies:
            paid[slot] -= 1
    return paid


def _refused(entry: WorkReceipt, reason: str, *, false: bool = False) -> Refused:
    return Refused(entry.slot, entry.nonce, entry.units, reason, false)
