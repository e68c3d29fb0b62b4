"""Who audits whom after a step, and what seats are found to have done: pure functions of what all seats said.

In step t each seat signs the hash of a secret, and in step t + 1 it reveals the secret. Together they give a seed that
nobody could know while step t ran. It draws frames, and for each a seat to look at it (docs/protocol.md).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Final

from sentinel_market.domain.step_record import NONE, digest_rows

PPM: Final = 1_000_000
CROSS_AUDIT_DIVISOR: Final = 4
"""Cross-audits draw frames at the job's audit share, divided by this."""
CHARGED_AUDITS: Final = 10
"""What a rubber stamp or a lazy audit costs, in prices of a recompute: both were done to save a few of them."""
LAG: Final = 3
"""Steps after which nothing more is found out about a step: the record of t + 1 holds the secrets of t, that of t + 2
what was found, that of t + 3 what took longer."""
MOST_MISSES: Final = 3
"""A seat with faults in so many of the last ``MISS_WINDOW`` steps gets no work."""
MISS_WINDOW: Final = 100


class FaultKind(IntEnum):
    """What a seat can be found to have done. The number is part of what is signed."""

    UNSERVED_FRAME = 1
    """A drawn frame was not served in time, or what was served does not hold together."""
    UNREVEALED = 3
    """The revealed secret is not the one that was promised."""
    WRONG_UPDATE = 4
    """The new weights are not those that the sums, the rule and the optimizer give."""
    RUBBER_STAMP = 5
    """It co-signed an accusation, and its proof is not what the recompute gives."""
    FALSE_ALARM = 6
    """It asked for signatures under an accusation that a quorum's recompute refutes."""
    LAZY_AUDIT = 7
    """Its proof of a cross-audit is not what the recompute gives."""
    EQUIVOCATION = 8
    """It signed two entries under one number: two votes in one round, for example."""


MISSES: Final = frozenset(FaultKind) - {FaultKind.FALSE_ALARM}
"""Kinds that count towards ``MOST_MISSES``: a false alarm can be an honest mistake at a numeric edge."""
SLASHED: Final = frozenset({FaultKind.WRONG_UPDATE, FaultKind.EQUIVOCATION})
"""Kinds of which one is enough; the court takes stake for them, too."""


class Outcome(IntEnum):
    """What an auditor says of a draw."""

    AGREES = 0
    UNCLEAR = 1
    """At a numeric edge, or the auditor cannot get the weights."""
    UNSERVED = 2
    WRONG = 3


@dataclass(frozen=True, slots=True)
class Draw:
    """Something to be looked at again. ``subject``: 32 bytes that name it; ``accused``: the account of the seat that
    answers for it."""

    step: int
    subject: bytes
    accused: str
    auditor: str


@dataclass(frozen=True, slots=True)
class Fault:
    """One entry of a seat's public record. ``step``: in which it was done."""

    kind: FaultKind
    seat: str
    step: int
    subject: bytes


@dataclass(frozen=True, slots=True)
class Said:
    """What one seat said with its last ``Done`` of a step. ``last_secret``: its secret of the step before.
    ``audited``: (step, subject, outcome). ``faults``: certified by a quorum."""

    leaves: tuple[bytes, ...]
    secret_hash: bytes
    last_secret: bytes
    audited: tuple[tuple[int, bytes, int], ...] = ()
    faults: tuple[Fault, ...] = ()


def seed_of(job_id: int, step: int, rows: Iterable[tuple[str, bytes]]) -> bytes:
    """From (account, revealed secret) in seat order."""
    return digest_rows("cross-audit", [(job_id, step), *rows])


def secret_hash(secret: bytes) -> bytes:
    """What a seat promises of a secret, a step ahead."""
    return hashlib.sha256(b"cross-audit secret" + secret).digest()


def _number(purpose: bytes, seed: bytes, subject: bytes) -> int:
    return int.from_bytes(hashlib.sha256(purpose + seed + subject).digest()[:8], "big")


def is_drawn(seed: bytes, subject: bytes, share_ppm: int) -> bool:
    """Whether the seed draws this subject, at a share in parts per million."""
    return _number(b"cross-audit draw", seed, subject) * PPM < share_ppm << 64


def auditor_of(seed: bytes, subject: bytes, others: Sequence[str]) -> str:
    """Which of the other seats looks at it."""
    return others[_number(b"cross-audit seat", seed, subject) % len(others)]


@dataclass(frozen=True, slots=True)
class Effect:
    """What the record of a seat takes from its pay: microbatches whose relaying is not paid, recomputes charged."""

    voided: int = 0
    charged: int = 0


def effect_of(faults: Iterable[Fault], microbatches: int) -> Effect:
    """``faults`` of one seat, which drives ``microbatches`` a step. An unserved frame is its own microbatch; whoever
    reveals a wrong secret, or accuses falsely (others had to repeat the work) is not paid for that step."""
    steps, frames, charged = set(), set(), 0
    for fault in faults:
        if fault.kind in (FaultKind.RUBBER_STAMP, FaultKind.LAZY_AUDIT):
            charged += CHARGED_AUDITS
        elif fault.kind is FaultKind.UNSERVED_FRAME:
            frames.add((fault.step, fault.subject))
        else:
            steps.add(fault.step)
    single: dict[int, int] = {}
    for step, _ in frames:
        single[step] = min(single.get(step, 0) + 1, microbatches)
    return Effect(sum(n for step, n in single.items() if step not in steps) + microbatches * len(steps), charged)


@dataclass(frozen=True, slots=True)
class Standing:
    """One seat's public record: ``drawn`` of its frames were drawn, it was auditor of ``audits_due`` draws
    and told of ``audits_done``. ``faults``: each with the step whose record says so, in that order."""

    account: str
    drawn: int
    audits_due: int
    audits_done: int
    faults: tuple[tuple[Fault, int], ...]
    effect: Effect


@dataclass
class AuditRecord:
    """Everything that records have said of the seats, fed a step at a time and in order. The same for every seat."""

    job_id: int
    draws: dict[int, tuple[Draw, ...]] = field(default_factory=dict)
    faults: dict[Fault, int] = field(default_factory=dict)
    """Fault -> the step whose record says so."""
    audited: dict[str, int] = field(default_factory=dict)
    """Account -> cross-audits that it was drawn for, did and told."""
    drawn: dict[str, int] = field(default_factory=dict)
    """Account -> its frames that were drawn."""
    due: dict[str, int] = field(default_factory=dict)
    """Account -> draws that it was to audit."""
    step: int = -1
    _before: dict[str, Said] = field(default_factory=dict)
    _answered: set[tuple[str, bytes]] = field(default_factory=set)

    def copy(self) -> AuditRecord:
        """One that ``take`` can change without changing this one."""
        tables = ("draws", "faults", "audited", "drawn", "due", "_answered")
        return replace(self, **{name: getattr(self, name).copy() for name in tables})

    def take(self, step: int, said: Mapping[str, Said], share_ppm: int) -> tuple[Draw, ...]:
        """One more record. ``said``: by the accounts of the seats that were present, in seat order. Returns the draws
        of the step before, which are ``share_ppm`` of its frames."""
        if step != self.step + 1:
            raise ValueError(f"the record of step {step} comes after that of step {self.step}")
        self._reveal(step, said, share_ppm)
        due = {(draw.auditor, draw.step, draw.subject) for draws in self.draws.values() for draw in draws}
        for account, one in said.items():
            for at, subject, outcome in one.audited:
                if (account, at, subject) not in due or (account, subject) in self._answered:
                    continue
                self._answered.add((account, subject))
                if outcome != Outcome.UNSERVED:
                    self.audited[account] = self.audited.get(account, 0) + 1
            for fault in one.faults:
                self.faults.setdefault(fault, step)
        self._before, self.step = dict(said), step
        for old in [old for old in self.draws if old < step - LAG]:
            self._answered -= {(draw.auditor, draw.subject) for draw in self.draws.pop(old)}
        return self.draws.get(step - 1, ())

    def _reveal(self, step: int, said: Mapping[str, Said], share_ppm: int) -> None:
        rows = []
        for account in (account for account in said if account in self._before):
            if secret_hash(said[account].last_secret) == self._before[account].secret_hash:
                rows.append((account, said[account].last_secret))
            else:
                self.faults.setdefault(Fault(FaultKind.UNREVEALED, account, step - 1, NONE), step)
        seed = seed_of(self.job_id, step - 1, rows)
        auditors = [account for account in said if not self.is_barred(account)]
        self.draws[step - 1] = tuple(self._drawn(step - 1, seed, share_ppm, auditors))
        for draw in self.draws[step - 1]:
            self.drawn[draw.accused] = self.drawn.get(draw.accused, 0) + 1
            self.due[draw.auditor] = self.due.get(draw.auditor, 0) + 1

    def _drawn(self, step: int, seed: bytes, share_ppm: int, auditors: Sequence[str]) -> Iterable[Draw]:
        for account, before in self._before.items():
            others = [other for other in auditors if other != account]
            for leaf in before.leaves if others else ():
                if is_drawn(seed, leaf, share_ppm):
                    yield Draw(step, leaf, account, auditor_of(seed, leaf, others))

    def misses(self, account: str) -> list[Fault]:
        """What counts towards ``MOST_MISSES``, by step: in the window that ends now."""
        found = [f for f, at in self.faults.items() if f.seat == account and f.kind in MISSES]
        return sorted((f for f in found if f.step > self.step - MISS_WINDOW), key=lambda f: (f.step, f.kind))

    def standing(self, account: str, microbatches: int) -> Standing:
        """The public record of a seat that drives ``microbatches`` a step. Equal ledgers give equal standings."""
        found = [(fault, at) for fault, at in self.faults.items() if fault.seat == account]
        return Standing(
            account,
            self.drawn.get(account, 0),
            self.due.get(account, 0),
            self.audited.get(account, 0),
            tuple(sorted(found, key=lambda one: (one[1], one[0].step, one[0].kind, one[0].subject))),
            effect_of((fault for fault, _ in found), microbatches),
        )

    def proven_lie(self, account: str) -> Fault | None:
        """A fault for which the court slashes the seat."""
        return next((one for one in self.faults if one.seat == account and one.kind in SLASHED), None)

    def is_barred(self, account: str) -> bool:
        """Whether a seat gets no work: for a proven lie, or for faults in too many steps."""
        return self.proven_lie(account) is not None or len({one.step for one in self.misses(account)}) >= MOST_MISSES
