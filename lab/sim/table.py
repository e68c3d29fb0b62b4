"""Compare a clean job with attacked jobs, without verification and with `--audit sample`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import mean

from lab.attacks.lazy import SHORTCUTS
from lab.attacks.updates import ATTACKS_ON_ANY_TENSOR
from lab.sim.simulation import SimulationResult, SimulationSetup, simulate
from sentinel_market.utils.errors import ConfigError

PAPER_ATTACKS = ("zeros", "random values", "sign flip", "invisible noise", "delay")
KINDS = ("activation", "input_gradient", "gradient")

COLUMNS = (
    "attack",
    "tensor",
    "F1",
    "violations",
    "steps until caught: mean, most",
    "found by",
    "lies accepted",
    "audited",
    "loss: clean",
    "unverified",
    "verified",
    "false steps flagged",
    "honest steps flagged",
)


def choose_attacks(names: Sequence[str], kinds: Sequence[str]) -> list[tuple[str, str]]:
    """Return each attack with each kind of tensor. No names mean the paper's attacks, and "all" means all.

    Raises:
        ConfigError: A name is unknown.
    """
    known = (*ATTACKS_ON_ANY_TENSOR, *SHORTCUTS)
    if "all" in names:
        names = known
        kinds = kinds or KINDS
    for name in names:
        if name not in known:
            raise ConfigError(f"there is no attack {name!r}; choose from: all, {', '.join(known)}")
    attacks = []
    for name in names or PAPER_ATTACKS:
        if name in SHORTCUTS:
            attacks.append((name, "all"))
        else:
            attacks += [(name, kind) for kind in kinds or ["activation"]]
    return attacks


def measure_attacks(
    setup: SimulationSetup, attacks: Sequence[tuple[str, str]], num_seeds: int = 1
) -> Iterator[list[str]]:
    """Yield a row of `COLUMNS` for each attack. Counts are sums over the seeds, and other figures are means."""
    setups = [replace(setup, seed=setup.seed + index) for index in range(num_seeds)]
    clean = [simulate(seeded, None, is_verified=False) for seeded in setups]
    for attack, kind in attacks:
        unverified = [simulate(seeded, attack, kind, is_verified=False) for seeded in setups]
        verified = [simulate(seeded, attack, kind, is_verified=True) for seeded in setups]
        losses = [_mean_loss(runs) for runs in (clean, unverified, verified)]
        false_flagged = _describe_flagged([run.false_steps for run in verified])
        honest_flagged = _describe_flagged([run.honest_steps for run in verified])
        yield [attack, kind, *_describe_detection(verified), *losses, false_flagged, honest_flagged]


def _mean_loss(runs: Sequence[SimulationResult]) -> str:
    return f"{mean(run.loss for run in runs):.3f}"


def _describe_flagged(counts: Sequence[Counter[bool]]) -> str:
    steps = sum(counts, Counter[bool]())
    return f"{steps[True]} of {steps.total()} ({steps[True] / max(1, steps.total()):.1%})"


def _describe_detection(runs: Sequence[SimulationResult]) -> list[str]:
    caught = [drop for run in runs for drop in run.caught]
    num_violations = sum(drop.finding.is_violation for drop in caught)
    delays = [drop.false_steps for drop in caught]
    causes = Counter(drop.finding.cause for drop in caught)
    return [
        f"{mean(run.f1 for run in runs):.2f}",
        f"{num_violations} of {sum(run.num_cheats for run in runs)}",
        f"{mean(delays):.1f}, {max(delays)}" if delays else "never",
        ", ".join(f"{cause} {count}" for cause, count in causes.most_common()),
        str(sum(run.accepted_lies for run in runs)),
        f"{mean(run.audited_share for run in runs):.0%}",
    ]
