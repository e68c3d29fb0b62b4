"""The market holds the assertions of `testbed.simulation`, and the simulation finds planted faults."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from typing import Any

import pytest

from sentinel_market.protocol.settlement import Outcome
from testbed.memory_chain.job import PostedJob
from testbed.simulation.assertions import find_excess_pay
from testbed.simulation.failures import Failure
from testbed.simulation.scenario import JobPlan, Scenario, make_trial
from testbed.simulation.world import simulate
from verifier.audits.replays import find_false_claim
from verifier.audits.settlements import Settler

NUM_SEEDS = 100
CLOSING_TRIAL = make_trial("true only before a closing")


def find_violations(num_seeds: int = NUM_SEEDS, scenario: Scenario | None = None) -> str:
    """Play seeds until an assertion breaks, and return the violations, or "" if none breaks."""
    results = []
    for seed in range(num_seeds):
        results.append(simulate(seed, scenario))
        violations = [*results[-1].violations, *find_excess_pay(results)]
        if violations:
            return f"seed {seed}: {violations}"
    return ""


@pytest.mark.parametrize("seed", [3, 4, 5])
def test_the_assertions_hold(seed: int) -> None:
    result = simulate(seed)

    assert result.violations == []
    assert find_excess_pay([result]) == []
    assert result.events["forge"] > 0
    assert result.events["passed sample"] > 0


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_the_assertions_hold_over_many_seeds() -> None:
    results = [simulate(seed) for seed in range(NUM_SEEDS)]

    assert {seed: result.violations for seed, result in enumerate(results) if result.violations} == {}
    assert find_excess_pay(results) == []
    assert sum(result.gain for result in results) <= 0
    events = sum((result.events for result in results), Counter())
    assert events.keys() >= {"post a decoy", "qualify falsely", "forge", "withhold", "leave", "close", "slash"}
    assert events.keys() >= {"spoiled sample", "granted sample", "crash of a judge", "crash of a coordinator"}
    assert events.keys() >= {f"{failure} of a verifier" for failure in Failure}
    assert events["complete job"] >= NUM_SEEDS


@pytest.mark.slow
def test_decoy_cases_neither_release_false_pay_nor_prevent_the_slashes() -> None:
    victim = JobPlan(rounds=8, posted_at=6)
    decoy = JobPlan(replicas=3, rounds=2, stake=victim.stake + 1000, is_decoy=True)
    result = simulate(0, Scenario(jobs=(decoy, victim), coalition=("always false",) * 3, num_judges=2))

    assert result.violations == []
    assert result.gain_before_fines == 0
    assert result.events["slash"] == 3


@pytest.mark.slow
def test_a_seed_replays_exactly() -> None:
    assert simulate(3) == simulate(3)


@pytest.mark.soak
def test_seeds_replay_exactly_in_another_process(pytestconfig: pytest.Config) -> None:
    command = [sys.executable, "-m", "testbed.simulation", "0", "--count", "2"]
    environment = os.environ | {"PYTHONHASHSEED": "random"}
    output = subprocess.check_output(command, cwd=pytestconfig.rootpath, env=environment, text=True)

    assert simulate(1).digest in output
    assert simulate(0).digest in output


@pytest.mark.soak
def test_it_finds_a_sample_that_always_takes_the_newest_update(monkeypatch: pytest.MonkeyPatch) -> None:
    """An unfair draw shows only in the sums, and soonest if all slots exploit it."""
    assert find_violations(4, CLOSING_TRIAL) == ""
    monkeypatch.setattr("verifier.audits.reservoir.Reservoir._replaces", lambda *_: True)
    assert "1: the coalition has got the pay" in find_violations(4, CLOSING_TRIAL)


@pytest.mark.soak
def test_it_finds_that_two_passes_of_three_release_pay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Settler, "_awaits_peer", lambda *_: False)
    assert "after 2 of 3 passed audits" in find_violations()


@pytest.mark.soak
def test_it_finds_a_replay_of_only_the_workers_own_stage(monkeypatch: pytest.MonkeyPatch) -> None:
    def replay_own_stage(context: Any, claims: Any, tensors: Any, **options: Any) -> Any:
        own = [claim for claim in claims if claim.signed.message.worker == options["worker"]]
        return find_false_claim(context, own or claims, tensors, **options)

    monkeypatch.setattr("verifier.audits.auditor.find_false_claim", replay_own_stage)
    assert "is released after 0 of" in find_violations()


@pytest.mark.soak
def test_it_finds_the_release_of_a_sample_that_cannot_be_replayed(monkeypatch: pytest.MonkeyPatch) -> None:
    add_verdict = Settler.add_verdict

    def fail_open(settler: Settler, sample: Any, outcome: Outcome, reason: str = "") -> None:
        add_verdict(settler, sample, Outcome.PASSED if outcome is Outcome.PENDING else outcome, reason)

    monkeypatch.setattr(Settler, "add_verdict", fail_open)
    assert "is released after" in find_violations()


@pytest.mark.soak
def test_it_finds_a_stake_that_is_freed_with_its_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    find_end = PostedJob._find_reservation_end

    def end_with_lease(job: PostedJob, worker: str, reservation: Any) -> int:
        return find_end(job, worker, reservation) if reservation.open_leases else 0

    monkeypatch.setattr(PostedJob, "_find_reservation_end", end_with_lease)
    assert "without the stake for a slash" in find_violations()
