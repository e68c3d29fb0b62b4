"""The paper's five attacks on a small simulated job, and the decisions of the simulated verifier."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lab.attacks.cheat import Cheat
from lab.bench.caught import AttackedJob
from lab.harness.workloads import tiny_workload
from lab.sim.simulation import DroppedWorker, SimulationResult, SimulationSetup, simulate
from lab.sim.table import COLUMNS, PAPER_ATTACKS, choose_attacks, measure_attacks
from lab.sim.verifier import FailedAudit, ReplicaRound, SimulatedVerifier
from sentinel_market.utils.errors import ConfigError

SMALL = SimulationSetup(stages=2, replicas=2, cheat_share=0.5, steps=12, round_steps=2)
QUICK = ("sign flip", "invisible noise")


@pytest.fixture(scope="module")
def clean_loss() -> float:
    return simulate(SMALL, None, is_verified=False).loss


@pytest.mark.parametrize(
    "attack", [name if name in QUICK else pytest.param(name, marks=pytest.mark.soak) for name in PAPER_ATTACKS]
)
def test_exactly_the_cheats_are_dropped_and_no_lie_enters_the_model(attack: str, clean_loss: float) -> None:
    result = simulate(SMALL, attack, is_verified=True)
    assert (result.f1, result.accepted_lies) == (1, 0)
    assert [drop.finding.is_violation for drop in result.drops] == [True, True]
    assert result.loss < 1.01 * clean_loss


def test_without_verification_all_lies_enter_the_model(clean_loss: float) -> None:
    result = simulate(SMALL, "sign flip", is_verified=False)
    assert (result.f1, result.accepted_lies) == (0, 2 * 8)
    assert result.loss > 1.01 * clean_loss


def test_the_audit_of_each_round_finds_what_the_screen_cannot_see() -> None:
    (cells,) = measure_attacks(replace(SMALL, steps=6, num_audits=0), [("1 % noise", "gradient")])
    row = dict(zip(COLUMNS, cells, strict=True))
    assert (row["F1"], row["found by"]) == ("1.00", "random audit 2")
    assert row["false steps flagged"].startswith("0 of ")


def test_the_screen_flags_zeros_and_spares_the_honest_stage() -> None:
    result = simulate(replace(SMALL, steps=15), "zeros", is_verified=True)
    assert result.false_steps[True] == len(result.caught) == 2
    assert result.honest_steps[False] > 20 * result.honest_steps[True]


def test_a_false_first_step_is_no_violation() -> None:
    job = AttackedJob(tiny_workload(8), 2, [Cheat(0, "activation")])
    verifier = SimulatedVerifier(stages=job.stages, config=job.workload.config, secret=bytes(16), rate=0.0)
    finding = verifier.check_step(ReplicaRound("0", ["a", "b"]), job.preview_step("sign flip", job.cheats))
    assert finding == FailedAudit(stage=0, cause="first step", is_violation=False)


def test_f1_counts_missed_cheats_and_dropped_honest_workers() -> None:
    finding = FailedAudit(stage=0, cause="screen", is_violation=True)
    assert SimulationResult(
        num_cheats=3, drops=[DroppedWorker(finding, 2), DroppedWorker(finding, 0)]
    ).f1 == pytest.approx(0.4)


def test_mistakes_are_named() -> None:
    with pytest.raises(ConfigError, match="no attack 'zero'"):
        choose_attacks(["zero"], [])
    with pytest.raises(ConfigError, match="0 cheats"):
        SimulationSetup(replicas=1)
