"""What a job costs, in integers of base units, every term named.

All prices are fixed, so the most that a job can cost is known before it begins. The price of a stage is proportional
to its FLOPs, and the prices of all stages add up to ``price_per_microbatch`` exactly.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from sentinel_market.domain.amounts import format_amount
from sentinel_market.domain.cross_audit import CROSS_AUDIT_DIVISOR
from sentinel_market.domain.job_settings import BPS, PPM, ModelSection
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.pay_math import appeal_bond, bond_of, ceil_div, dispute_stake, fee_on, payable
from sentinel_market.errors import JobSpecError

SPARE_AUDITS: Final = 4
SHIELD_FACTOR: Final = 4
"""A frame shielded by colluding replicas is convicted at a quarter of the audit share."""


@dataclass(frozen=True, kw_only=True, slots=True)
class QuoteParams:
    """What a quote needs of the market parameters on chain. Amounts in base units, times in seconds."""

    fee_bps: int = 0
    slash_bad_compute_bps: int = BPS
    slash_bad_aggregate_bps: int = 0
    submitter_share_bps: int = 0
    appeal_share_bps: int = 0
    kappa_bps: int = BPS
    evidence_tail: int = 0
    min_slot_stake: int = 0
    min_seat_stake: int = 0
    arbitration_fee: int = 0
    gamma_bps: int = 0
    min_bond: int = 0


@dataclass(frozen=True, slots=True)
class Term:
    """One line of a quote: what it is called, the amount in base units, how it was reached."""

    name: str
    amount: int
    formula: str


@dataclass(frozen=True, slots=True)
class StakeCheck:
    """One inequality between a stake and what it must outweigh, both in base units."""

    name: str
    needed: int
    had: int
    formula: str

    @property
    def holds(self) -> bool:
        """Whether the stake is enough."""
        return self.had >= self.needed


# ----------------------------------------------------------------------------------------------------------
# Prices


def layers_per_stage(num_layers: int, stages: int) -> tuple[int, ...]:
    """Blocks of each stage; the first ``num_layers % stages`` stages hold one more."""
    base, extra = divmod(num_layers, stages)
    return tuple(base + (1 if stage < extra else 0) for stage in range(stages))


def stage_flops(model: ModelSection, stages: int) -> tuple[int, ...]:
    """Forward FLOPs of one sequence at each stage: matrix products, causal attention, output head.

    Lookups, norms and activations are left out. A backward pass is counted as twice the forward.
    """
    attention = 2 * model.dim * model.seq_len * (model.seq_len + 1)
    layer = 2 * model.layer_weights * model.seq_len + attention
    head = 2 * model.dim * model.vocab_size * model.seq_len
    counts = layers_per_stage(model.num_layers, stages)
    return tuple(count * layer + (head if stage == stages - 1 else 0) for stage, count in enumerate(counts))


def split_exactly(total: int, weights: Sequence[int]) -> tuple[int, ...]:
    """Divide ``total`` in proportion to ``weights``; the parts add up to it.

    Each part is rounded down, then what is left (less than one unit a part) goes one each to the first parts.
    """
    whole = sum(weights)
    parts = [total * weight // whole for weight in weights]
    for index in range(total - sum(parts)):
        parts[index] += 1
    return tuple(parts)


def stage_prices(spec: JobSpec) -> tuple[int, ...]:
    """Base units for one microbatch at each stage; their sum is ``price_per_microbatch``."""
    return split_exactly(spec.market.price_per_microbatch, stage_flops(spec.model, spec.parallelism.stages))


def expected_audits_ppm(spec: JobSpec, steps: int) -> int:
    """Cross-audits of all seats in the first ``steps`` steps, in millionths."""
    if spec.seats.num < 2:
        return 0
    frames = 2 * spec.parallelism.stages * spec.training.microbatches
    return over_steps(spec, spec.audit_ppm, steps) * frames // CROSS_AUDIT_DIVISOR


def most_audits(spec: JobSpec, steps: int) -> int:
    """The most cross-audits that one seat is paid for in the first ``steps`` steps: twice what is expected, and a few.

    The draw is random, and a driver can add frames to it. Without a limit no budget would be sure to last."""
    expected = expected_audits_ppm(spec, steps)
    return expected and ceil_div(2 * expected, PPM * spec.seats.num) + SPARE_AUDITS


def most_pay(spec: JobSpec, steps: int) -> int:
    """The most that workers and seats together can earn for the first ``steps`` steps."""
    market = spec.market
    fixed = steps * spec.training.microbatches * (market.price_per_microbatch + market.relay_price)
    return fixed + spec.seats.num * most_audits(spec, steps) * market.audit_price


def expected_pay(spec: JobSpec) -> tuple[int, int]:
    """What all workers, and what all seats, earn in a whole run without faults."""
    market, steps = spec.market, spec.training.steps
    microbatches = steps * spec.training.microbatches
    audits = expected_audits_ppm(spec, steps) * market.audit_price // PPM
    return microbatches * market.price_per_microbatch, microbatches * market.relay_price + audits


def train_flops(spec: JobSpec) -> int:
    """FLOPs of all workers over the run."""
    sequences = spec.training.steps * spec.training.microbatches * spec.training.microbatch_size
    return 3 * sequences * sum(stage_flops(spec.model, spec.parallelism.stages))


def over_steps(spec: JobSpec, share: Callable[[int], int], steps: int) -> int:
    """The sum of a share over the first steps. It has one value in warm-up and one after it."""
    steps = min(steps, spec.training.steps)
    warm = min(spec.verification.warmup_steps, steps)
    return warm * share(0) + (steps - warm) * share(steps - 1)


# ----------------------------------------------------------------------------------------------------------
# The quote


@dataclass(frozen=True, kw_only=True, slots=True)
class Quote:
    """The price of a job. Build with ``quote``; amounts in base units."""

    stage_prices: tuple[int, ...]
    lines: tuple[Term, ...]
    """The terms that add up to ``minimum``."""
    minimum: int
    """The most that the job can cost."""
    expected: int
    budget: int
    checks: tuple[StakeCheck, ...]
    seat_lock: int
    """What a verifier locks: the seat's stake, and a reserve for the bonds of its votes and of an appeal."""
    train_flops: int

    @property
    def surplus(self) -> int:
        """Budget beyond the minimum, in base units; negative when it is short."""
        return self.budget - self.minimum

    def terms(self) -> tuple[Term, ...]:
        """Everything to print: the lines, the minimum, the budget and what is left or missing."""
        return (
            *self.lines,
            Term("minimum budget", self.minimum, "the sum of the lines above"),
            Term("budget", self.budget, "market.budget"),
            Term("surplus" if self.surplus >= 0 else "short by", abs(self.surplus), "budget - minimum"),
        )


def quote(spec: JobSpec, params: QuoteParams) -> Quote:
    """Price a job under the market parameters of its chain."""
    market, steps, microbatches = spec.market, spec.training.steps, spec.training.microbatches
    most, expected, audits = most_pay(spec, steps), sum(expected_pay(spec)), most_audits(spec, steps)

    def line(name: str, count: int, what: str, price: str) -> Term:
        each: int = getattr(market, price)
        return Term(name, count * each, f"{what} x {price} {format_amount(each)}")

    plan = f"{steps} steps x {microbatches} microbatches"
    return Quote(
        stage_prices=stage_prices(spec),
        lines=(
            line("workers", steps * microbatches, plan, "price_per_microbatch"),
            line("verifiers", steps * microbatches, plan, "relay_price"),
            line("cross-audits", spec.seats.num * audits, f"{spec.seats.num} seats x at most {audits}", "audit_price"),
            Term("fee", fee_on(most, params.fee_bps), f"{params.fee_bps} / {BPS} of all above"),
        ),
        minimum=most + fee_on(most, params.fee_bps),
        expected=expected + fee_on(expected, params.fee_bps),
        budget=market.budget,
        checks=_checks(spec, params),
        seat_lock=_seat_lock(spec, params),
        train_flops=train_flops(spec),
    )


def _seat_lock(spec: JobSpec, params: QuoteParams) -> int:
    """As ``SeatRegistry.seatLock``."""
    of_slot = spec.market.slot_stake * params.slash_bad_compute_bps // BPS
    of_seat = spec.market.seat_stake * params.slash_bad_aggregate_bps // BPS
    asks = [of_slot] * spec.parallelism.num_slots + [of_seat]
    votes = sum(bond_of(ask, params.gamma_bps, spec.seats.quorum, params.min_bond) for ask in asks)
    return spec.market.seat_stake + votes + appeal_bond(of_seat, params.appeal_share_bps, params.arbitration_fee)


def _checks(spec: JobSpec, params: QuoteParams) -> tuple[StakeCheck, ...]:
    """The bounds of ``TermsLib``, and that cheating is a loss."""
    market = spec.market
    prices = stage_prices(spec)
    checks = [
        StakeCheck("slot stake, market minimum", params.min_slot_stake, market.slot_stake, "minSlotStake"),
        StakeCheck("seat stake, market minimum", params.min_seat_stake, market.seat_stake, "minSeatStake"),
    ]
    for name, severity_bps, had in (
        ("slot stake, an appeal", params.slash_bad_compute_bps, market.slot_stake),
        ("seat stake, an appeal", params.slash_bad_aggregate_bps, market.seat_stake),
    ):
        if params.arbitration_fee:
            needed = dispute_stake(
                severity_bps, params.appeal_share_bps, params.submitter_share_bps, params.arbitration_fee
            )
            checks.append(StakeCheck(name, needed, had, "carries slash and appeal bond; the slash pays the arbitrator"))
    reach = min(market.budget, 2 * market.budget * params.evidence_tail // market.planned_seconds)
    checks += [
        StakeCheck(
            "slot stake, pay within the evidence tail",
            ceil_div(reach * params.kappa_bps, BPS * spec.parallelism.num_slots),
            market.slot_stake,
            f"kappa {params.kappa_bps} / {BPS} x a slot's share of the pace cap in {params.evidence_tail} s",
        ),
        StakeCheck(
            "seat stake, a quorum covers the budget",
            ceil_div(market.budget, spec.seats.quorum),
            market.seat_stake,
            "budget / seats.quorum",
        ),
    ]
    slash = market.slot_stake * params.slash_bad_compute_bps // BPS
    if spec.verification.audits:
        share = spec.audit_ppm(spec.training.steps - 1)
        # What a worker can skip at once: a pass, or both where one answer is both and no spot check adds to its odds.
        parts = min(2, spec.parallelism.stages)
        worst = max((ceil_div(SHIELD_FACTOR * price * PPM, parts * share), stage) for stage, price in enumerate(prices))
        checks.append(
            StakeCheck(
                "slash for BAD_COMPUTE",
                worst[0],
                slash,
                f"{SHIELD_FACTOR} x unit price / audit share, worst at stage {worst[1]}; slash = "
                f"{params.slash_bad_compute_bps} / {BPS} of slot_stake",
            )
        )
    return tuple(checks)


def require_budget(spec: JobSpec, fee_bps: int) -> None:
    """JobSpecError for a posted job that cannot pay all its steps: the chain does not know its prices."""
    most, had = most_pay(spec, spec.training.steps), payable(spec.market.budget, fee_bps)
    if most > had:
        raise JobSpecError(
            [f"the job can cost {format_amount(most)}, and its budget pays {format_amount(had)}; choose another job"]
        )


def check_budget(spec: JobSpec, params: QuoteParams) -> Quote:
    """The quote, or ``JobSpecError`` that prints each term when budget or a stake does not suffice."""
    result = quote(spec, params)
    problems = []
    if result.surplus < 0:
        terms = ", ".join(f"{term.name} {format_amount(term.amount)} ({term.formula})" for term in result.lines)
        problems.append(
            f"market.budget = {format_amount(result.budget)} is below the plan's {format_amount(result.minimum)}: "
            f"{terms}; raise market.budget by {format_amount(-result.surplus)} or plan less"
        )
    for check in result.checks:
        if not check.holds:
            key = "seat_stake" if check.name.startswith("seat") else "slot_stake"
            problems.append(
                f"{check.name}: {format_amount(check.had)} is below {format_amount(check.needed)} "
                f"({check.formula}); raise market.{key}"
            )
    if problems:
        raise JobSpecError(problems)
    return result
