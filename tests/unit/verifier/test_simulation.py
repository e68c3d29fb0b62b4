"""The market holds the assertions of `testbed.simulation`, and the simulation finds planted faults."""

import os
import secrets
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from lab.bench.pay_periods import add_by_stages
from sentinel_market.protocol.settlement import Outcome
from testbed.memory_chain.job import PostedJob
from testbed.simulation.failures import Failure
from testbed.simulation.machine import KILL_POINTS
from testbed.simulation.pipeline import Move
from testbed.simulation.scenario import AuditMode, JobPlan, Scenario
from testbed.simulation.world import simulate
from verifier.audits.auditor import Auditor
from verifier.audits.background import replay_local_steps
from verifier.audits.period_store import PeriodStore
from verifier.audits.proven import ProvenPay

NUM_SEEDS = 100
UNJUSTIFIED = "is PASSED without such a replay"
LIES = {"false activation", "false input_gradient", "false update", "two cheats in one replica"}
PIPELINES = Scenario(
    jobs=(JobPlan(replicas=4, stages=2, local_steps=4, rounds=4, round_ticks=3),),
    coalition=("one in four",) * 3,
    move_rate=0.2,
    kill_rate=0.1,
)
"""Its cheats make a move in most rounds."""
FEW_REPLAYS = replace(PIPELINES, jobs=(replace(PIPELINES.jobs[0], num_audits=0, rounds=6),), kill_rate=0.2)
"""Its pay periods are long, so they seldom replay a struck replica that the verifier has forgotten."""
ONLY_CHEATS = Scenario(
    jobs=(replace(PIPELINES.jobs[0], replicas=2, rounds=2, num_cheats=4),),
    coalition=("one in four",) * 4,
    move_rate=0.1,
)
"""All four workers cheat, and the job is so short that one lost round can leave a stage untrained."""
FALSE_UPDATES = Scenario(
    jobs=(JobPlan(replicas=1, stages=2, local_steps=2, rounds=8, num_audits=8, num_cheats=1, round_ticks=3),),
    coalition=("false updates after true tensors",) * 3,
    kill_rate=0.1,
    slow_replay_rate=0.85,
)
"""Its cheats' neighbours can be proven true, and a cheat is often caught in the middle of a later round."""
PROVEN = replace(
    PIPELINES,
    jobs=(replace(PIPELINES.jobs[0], audit="all", num_audits=0, num_spare_devices=1),),
    coalition=("one glitch", "false updates after true tensors", "one in four"),
    num_judges=2,
    move_rate=0.1,
)
"""Its pay is settled late, and its judges slash at once."""


@pytest.mark.parametrize(("seed", "audit"), [(3, "sample"), (7, "all")])
def test_the_assertions_hold(seed: int, audit: AuditMode) -> None:
    result = simulate(seed, audit=audit)

    assert result.violations == []
    assert result.events["forge"] > 0
    assert result.events["passed settlement"] > 0


@pytest.mark.parametrize(
    ("scenario", "events"),
    [
        (PIPELINES, {"strike", "burn"}),
        (FALSE_UPDATES, {"false update", "round beside a caught worker"}),
        (PROVEN, {"supplied update", "excused glitch", "report"}),
    ],
    ids=["sample", "false updates", "all"],
)
def test_the_assertions_hold_for_pipelines_whose_cheats_make_many_moves(scenario: Scenario, events: set[str]) -> None:
    results = [simulate(seed, scenario) for seed in (0, 1)]

    assert [violation for result in results for violation in result.violations] == []
    assert sum((result.events for result in results), Counter()).keys() >= events


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_the_assertions_hold_over_many_seeds() -> None:
    results = [simulate(seed) for seed in range(NUM_SEEDS)]

    assert {seed: result.violations for seed, result in enumerate(results) if result.violations} == {}
    assert sum(result.gain for result in results) <= 0
    events = sum((result.events for result in results), Counter())
    assert events.keys() >= {"post a decoy", "qualify falsely", "forge", "withhold", "leave", "close", "slash"}
    assert events.keys() >= {"spoiled settlement", "decision of the owner", "supplied update", "excused glitch"}
    assert events.keys() >= {f"{verdict} job with --audit sample" for verdict in ("success", "tainted", "untrained")}
    assert events.keys() >= {"success job with --audit all", "state a false progress"}
    assert events.keys() >= {"crash of a judge", "crash of a coordinator", "lost disk", "lost feed"}
    assert events.keys() >= {f"{failure} of a verifier" for failure in Failure}
    assert events.keys() >= {f"kill {moment} a {point}" for moment in ("before", "after") for point in KILL_POINTS}
    assert events.keys() >= {*Move, *LIES, "sign after the stop", "strike", "burn", "drop of an honest worker: struck"}
    assert events.keys() >= {"crash of a stage in mid-round", "restart of the relay"}
    assert events["complete job"] >= NUM_SEEDS


@pytest.mark.slow
def test_honest_workers_get_all_their_pay_from_a_verifier_that_is_killed_again_and_again() -> None:
    plan = JobPlan(replicas=2, stages=2, rounds=12, num_audits=5, num_cheats=0)
    result = simulate(0, Scenario(jobs=(plan,), coalition=(), kill_rate=0.25))

    assert result.violations == []
    assert (result.events["success job with --audit sample"], result.events["decision of the owner"]) == (1, 0)
    points = ("record", "closing", "settlement")
    assert result.events.keys() >= {f"kill {moment} a {point}" for moment in ("before", "after") for point in points}


def test_a_slash_of_the_last_held_pay_makes_no_success_while_the_verifier_is_down() -> None:
    plan = JobPlan(replicas=3, rounds=2, num_audits=0, num_cheats=1)
    scenario = Scenario(jobs=(plan,), coalition=("always false",), num_judges=2, kill_rate=0.25)
    results = [simulate(seed, scenario) for seed in range(26, 34)]

    assert [violation for result in results for violation in result.violations] == []
    assert all(result.events["slash"] and not result.events["success job with --audit sample"] for result in results)


@pytest.mark.slow
def test_decoy_cases_neither_release_false_pay_nor_prevent_the_slashes(monkeypatch: pytest.MonkeyPatch) -> None:
    def falsify(factor: float) -> Callable[[Any], Any]:
        # A job's last update can be zero. If it were only scaled, it would be true, and could pass its period's audit.
        return lambda tensor: tensor * factor if tensor.any() else tensor + 1e-6

    monkeypatch.setattr("testbed.simulation.workers.scale", falsify)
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


def keep_the_newest_update(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("sentinel_market.verification.periods.replaces_kept", lambda *_, **__: True)


def draw_for_each_stage(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("verifier.audits.period_store.add_update", add_by_stages)


def change_at_restart(patch: pytest.MonkeyPatch, change: Callable[[Any], dict[str, Any]]) -> None:
    """Change some fields of the periods' file whenever the verifier has read it."""
    load = PeriodStore.__init__

    def load_and_change(store: PeriodStore, *args: Any) -> None:
        load(store, *args)
        store._saved = store._saved.model_copy(update=change(store._saved))

    patch.setattr(PeriodStore, "__init__", load_and_change)


def change_the_secret_at_a_restart(patch: pytest.MonkeyPatch) -> None:
    change_at_restart(patch, lambda _: {"secret": secrets.token_bytes(32).hex()})


def give_new_numbers_at_a_restart(patch: pytest.MonkeyPatch) -> None:
    def renumber(saved: Any) -> dict[str, Any]:
        closed = dict(enumerate(saved.closed.values(), start=saved.last_number + 1))
        return {"closed": closed, "last_number": saved.last_number + len(closed)}

    change_at_restart(patch, renumber)


def close_a_period_after_its_replay(patch: pytest.MonkeyPatch) -> None:
    close, decide = PeriodStore.close, PeriodStore.decide

    def close_and_decide(store: PeriodStore, update: Any, outcome: Outcome) -> None:
        close(store, update)
        decide(store, update, outcome)

    patch.setattr(PeriodStore, "close", lambda *_: None)
    patch.setattr(PeriodStore, "decide", close_and_decide)


def release_steps_that_missed_the_draw(patch: pytest.MonkeyPatch) -> None:
    add_rounds = PeriodStore.add_rounds

    def add_missed_steps(store: PeriodStore, rounds: Any, job: Any) -> None:
        add_rounds(store, rounds, job)
        periods = {}
        for account, period in store.open.items():
            closed = sum(other.steps for other in store._saved.closed.values() if other.account == account)
            held = store._market.get_position(job.id, account).steps.held
            periods[account] = period.model_copy(update={"steps": max(period.steps, held - closed)})
        store._save(open=periods)

    patch.setattr(PeriodStore, "add_rounds", add_missed_steps)


def release_what_cannot_be_replayed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Auditor, "_give_up", lambda auditor, update, _: auditor._periods.decide(update, Outcome.PASSED))


def hide_that_a_false_update_was_merged(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("sentinel_market.verification.periods.RecordedUpdate.merged_round", 0)
    patch.setattr("sentinel_market.verification.periods.UnprovenUpdates.find_first", lambda *_: 0)


def taint_only_from_the_false_update(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("sentinel_market.verification.periods.UnprovenUpdates.find_first", lambda *_: 0)


def free_the_stake_with_its_slot(patch: pytest.MonkeyPatch) -> None:
    find_end = PostedJob._find_reservation_end

    def end_with_lease(job: PostedJob, worker: str, reservation: Any) -> int:
        return find_end(job, worker, reservation) if reservation.open_leases else 0

    patch.setattr(PostedJob, "_find_reservation_end", end_with_lease)


FAULTS = {
    keep_the_newest_update: UNJUSTIFIED,
    draw_for_each_stage: UNJUSTIFIED,
    change_the_secret_at_a_restart: UNJUSTIFIED,
    give_new_numbers_at_a_restart: "twice",
    close_a_period_after_its_replay: UNJUSTIFIED,
    release_steps_that_missed_the_draw: UNJUSTIFIED,
    release_what_cannot_be_replayed: UNJUSTIFIED,
    hide_that_a_false_update_was_merged: "hides the unreplayed update",
    taint_only_from_the_false_update: "hides the unreplayed update",
    free_the_stake_with_its_slot: "without the stake for a slash",
}


def blame_the_last_differing_digests(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("sentinel_market.verification.replay._compare_boundary", lambda *_: None)


def replay_the_last_stage_alone(patch: pytest.MonkeyPatch) -> None:
    def replay(checker: Any, replica: Any, *args: Any, **options: Any) -> Any:
        failures = replay_local_steps(checker, replica, *args, **options)
        return [failed for failed in failures if failed.claim.stage == len(replica.weights) - 1]

    patch.setattr("verifier.audits.auditor.replay_local_steps", replay)


def decide_forfeited_steps_at_once(patch: pytest.MonkeyPatch, outcome: Outcome) -> None:
    def decide(store: PeriodStore, _: Any) -> None:
        store._outcomes |= {number: outcome for number, period in store._saved.closed.items() if period.is_forfeited}

    patch.setattr(PeriodStore, "burn_forfeited", decide)


def release_forfeited_steps(patch: pytest.MonkeyPatch) -> None:
    decide_forfeited_steps_at_once(patch, Outcome.PASSED)


def burn_forfeited_steps_too_early(patch: pytest.MonkeyPatch) -> None:
    decide_forfeited_steps_at_once(patch, Outcome.SPOILED)


def hold_forfeited_steps_for_ever(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PeriodStore, "burn_forfeited", lambda *_: None)


def merge_a_struck_replica(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("verifier.rounds.tracker.ReplicaTracker.suspicion", None)


def let_a_strike_lapse_at_a_restart(patch: pytest.MonkeyPatch) -> None:
    change_at_restart(patch, lambda _: {"strike_outs": ()})


def release_a_struck_account(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("verifier.audits.period_store.StrikeOut.account", "nobody")


def call_every_model_trained(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("verifier.audits.merges.MergeLog.is_untrained", lambda *_: False)


PIPELINE_FAULTS = {
    call_every_model_trained: "has an untrained stage",
    blame_the_last_differing_digests: "has frozen or returned pay",
    replay_the_last_stage_alone: UNJUSTIFIED,
    release_forfeited_steps: "is no burn",
    burn_forfeited_steps_too_early: "before their replica's replay",
    hold_forfeited_steps_for_ever: "held steps",
    merge_a_struck_replica: "is merged",
    let_a_strike_lapse_at_a_restart: "is never replayed",
    release_a_struck_account: "has a release before its replay",
}


def burn_the_neighbours_of_a_false_update(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("verifier.court.faults.FailedAudit.is_update", False)


def trust_a_caught_pipeline(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("verifier.rounds.tracker.ReplicaTracker.stop_for_replay", lambda _: None)


def publish_no_proof(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("verifier.audits.proofs.ProofStore.publish", lambda *_: None)


NEIGHBOUR_FAULTS = {
    burn_the_neighbours_of_a_false_update: "is SPOILED without such a replay",
    trust_a_caught_pipeline: "trusts a caught pipeline",
    publish_no_proof: "a release without a proof",
}


def supply_no_update(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("verifier.rounds.updates.ReplicaUpdates.substitute", lambda *_: None)


def report_before_the_settlement(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ProvenPay, "_is_paid_off", lambda *_: True)
    patch.setattr(ProvenPay, "_is_due", lambda _, __, job: job.has_ended)


def report_a_first_glitch(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ProvenPay, "_excuse_glitch", lambda *_: False)


def excuse_every_lie(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ProvenPay, "_excuse_glitch", lambda *_: True)


def let_a_barred_account_return(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ProvenPay, "turned_away", set())


PROVEN_FAULTS = {
    supply_no_update: "lacks a stage",
    report_before_the_settlement: "proven steps",
    report_a_first_glitch: "for its first glitch",
    excuse_every_lie: "is never reported",
    let_a_barred_account_return: "pays the barred account",
}
ALL_FAULTS = FAULTS | PIPELINE_FAULTS | NEIGHBOUR_FAULTS | PROVEN_FAULTS
SCENARIOS = {
    **dict.fromkeys(PIPELINE_FAULTS, PIPELINES),
    **dict.fromkeys(NEIGHBOUR_FAULTS, FALSE_UPDATES),
    **dict.fromkeys(PROVEN_FAULTS, PROVEN),
    let_a_strike_lapse_at_a_restart: FEW_REPLAYS,
    call_every_model_trained: ONLY_CHEATS,
}
"""The scenario in which each fault is planted. For the other faults, each seed draws one."""


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("plant", ALL_FAULTS, ids=lambda plant: plant.__name__)
def test_it_finds_a_planted_fault(plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch) -> None:
    plant(monkeypatch)
    results = (simulate(seed, SCENARIOS.get(plant), audit="sample") for seed in range(NUM_SEEDS))
    violations = (violation for result in results for violation in result.violations)
    assert any(ALL_FAULTS[plant] in violation for violation in violations)
