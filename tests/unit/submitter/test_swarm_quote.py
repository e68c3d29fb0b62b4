"""The quote of a swarm: its local steps, its audits, and the jobs that it refuses."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from lab.bench.swarm_price import (
    GIGABIT,
    ideal_seconds,
    make_paper_request,
    make_scaling_request,
    make_swarm_request,
    simulate,
)
from sentinel_market.coordinator.settings import CoordinatorSettings
from sentinel_market.node.estimates import machines
from sentinel_market.node.policy import JobPolicy
from sentinel_market.protocol import pay_waits
from sentinel_market.protocol.costs import fees, storage
from sentinel_market.protocol.costs.storage import find_storage_excess
from sentinel_market.protocol.job import JobSpec, LocalStepsKind, SoloKind
from sentinel_market.submitter import Options
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.pricing import plan_terms
from sentinel_market.submitter.quoting.request import JobPlan, JobRequest
from sentinel_market.train.planning.local import list_local_plans
from sentinel_market.utils.amounts import format_amount
from sentinel_market.utils.errors import ConfigError, SpecError, UserError
from sentinel_market.utils.text import format_duration
from tests.unit.submitter.support import continue_from, network, quote, summary_text
from tests.unit.worker.support import accepted_job
from worker.job_selection import require_worthwhile

POOL: dict[str, Any] = {"crowdfund": "14d", "title": "Open"}


def request_at_home(market: dict[str, Any] | None = None, **options: Any) -> JobRequest:
    request = make_swarm_request("0.6B", **{"link": {}, "verifier_gb": 64, "replicas": 4, "stages": 1} | options)
    online = (*request.market.list_online("verifier"), *request.market.list_online("worker")[:4])
    return replace(request, market=replace(request.market, **{"online": online} | (market or {})))


@pytest.fixture(scope="module")
def home() -> JobPlan:
    return plan_job(request_at_home())


@pytest.mark.slow
def test_slow_cards_do_not_shrink_the_microbatches_of_a_fast_one() -> None:
    equal = plan_job(make_scaling_request(4, [1.0] * 4))
    unequal = plan_job(make_scaling_request(4, [1.0, 0.5, 0.5, 0.5]))
    assert unequal.spec.training.microbatch_size == equal.spec.training.microbatch_size


def test_saved_checkpoints_take_time_and_too_many_are_refused(home: JobPlan) -> None:
    training = replace(home.spec.training, save_steps=home.spec.training.steps // 10)
    saving = replace(home.spec, training=training)
    assert home.workload.working_seconds(saving) > home.workload.working_seconds(home.spec)
    with pytest.raises(SpecError, match="save_steps is 1;"):
        plan_job(request_at_home(save_steps=1))


def with_replicas(spec: JobSpec, replicas: int) -> JobSpec:
    return replace(spec, parallelism=replace(spec.parallelism, replicas=replicas))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "slots", "verifier_gb"), [("0.6B", 128, 32), ("4B", 176, 128)])
def test_the_jobs_of_the_paper_are_accepted(name: str, slots: int, verifier_gb: int, tmp_path: Any) -> None:
    request = make_paper_request(name)
    plan = plan_job(request)
    terms = plan_terms(plan, request.options, request.market)

    assert terms.stages * terms.replicas == slots
    assert terms.steps == 16 * 5000
    assert plan.workload.verifier.host_bytes == verifier_gb * 10**9
    assert find_storage_excess(plan.spec, CoordinatorSettings(directory=tmp_path).caps) is None
    assert plan.seconds < terms.deadline
    assert plan.seconds == pytest.approx(simulate(plan).seconds, rel=0.15)


def test_home_links_get_local_steps_and_keep_most_of_their_speed(home: JobPlan) -> None:
    training, workload = home.spec.training, home.workload
    assert training.local_steps >= 100
    busy_seconds = workload.compute_seconds(training.batch_size) + workload.inner_seconds(workload.worker)
    assert busy_seconds > 0.5 * workload.pace_seconds(training.batch_size, training.bits)


def test_chosen_local_steps_from_scratch_use_muon_and_count_its_time(home: JobPlan) -> None:
    assert home.spec.training.optimizer == "muon"
    with_adamw = replace(home.workload, inner_optimizer="adamw")
    assert home.workload.step_seconds(8, 4) > 1.1 * with_adamw.step_seconds(8, 4)


@pytest.mark.slow
def test_local_steps_need_enough_rounds_and_a_clear_gain() -> None:
    short = plan_job(request_at_home(steps=1001, batch_size=32, optimizer="adamw")).spec.training
    assert short.local_steps == 2 * (1001 // (4 * 20))
    assert short.steps == 1001
    assert plan_job(request_at_home(link=GIGABIT, batch_size=4096, optimizer="adamw")).spec.training.local_steps == 1


@pytest.mark.slow
def test_a_short_trial_has_the_optimizer_of_the_long_run(home: JobPlan) -> None:
    training = plan_job(request_at_home(steps=8)).spec.training
    assert training.optimizer == home.spec.training.optimizer
    assert training.learning_rate == home.spec.training.learning_rate


def test_muon_gets_local_steps_even_in_a_brief_job() -> None:
    assert plan_job(request_at_home(steps=8, optimizer="muon")).spec.training.local_steps == 2


def test_1_bit_gets_local_steps_even_in_a_brief_job_of_adamw() -> None:
    training = plan_job(request_at_home(steps=8, optimizer="adamw", bits=1)).spec.training
    assert (training.bits, training.local_steps) == (1, 2)


@pytest.mark.parametrize("replicas", [1, 4])
def test_1_bit_is_refused_without_local_steps(replicas: int) -> None:
    with pytest.raises(UserError, match="bits is 1"):
        plan_job(request_at_home(optimizer="adamw", bits=1, local_steps=1, replicas=replicas))


def test_the_local_steps_are_twice_those_of_the_median_worker(home: JobPlan) -> None:
    assert home.spec.training.local_steps == pytest.approx(2 * home.spec.rounds.steps, rel=0.02)


def test_a_slow_link_gets_4_bits_and_not_2(home: JobPlan) -> None:
    assert home.spec.training.bits == 4


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [4, 16, 64])
def test_unequal_cards_keep_most_of_their_speed_as_quoted(replicas: int) -> None:
    plan = plan_job(make_scaling_request(replicas))
    simulated = simulate(plan)
    assert len(plan.workers) == replicas
    assert ideal_seconds(plan) / simulated.seconds > 0.5
    assert plan.seconds == pytest.approx(simulated.seconds, rel=0.05)
    assert pay_waits.count_replays(plan.spec, replicas, 1) == pytest.approx(simulated.num_replays, rel=0.25)
    assert pay_waits.settling_seconds(plan.spec) == pytest.approx(simulated.settling_seconds, rel=0.25)


@pytest.mark.slow
def test_a_card_at_a_quarter_of_the_fastest_pace_takes_the_job() -> None:
    request = make_scaling_request(16)
    plan = plan_job(request)
    listings = [listing for listing in request.market.online if listing.role == "worker"]
    slowest = min(listings, key=lambda listing: listing.machine.half_flops)
    job = accepted_job(terms=plan_terms(plan, request.options, request.market))
    policy = JobPolicy(machine=slowest.machine, hourly_price=slowest.hourly_price)

    pay = require_worthwhile(
        job, plan.spec, policy, account="", max_deposit=job.terms.deposit, grace_period=request.market.grace_period
    )

    assert pay >= slowest.hourly_price


@pytest.mark.slow
@pytest.mark.parametrize("slowdown", [4, 1000])
def test_a_slow_listing_sets_neither_the_pace_nor_the_price(home: JobPlan, slowdown: int) -> None:
    request = request_at_home()
    *others, last = request.market.online
    machine = last.machine.model_copy(update={"half_flops": last.machine.half_flops // slowdown})
    plan = plan_job(request_at_home({"online": (*others, last.model_copy(update={"machine": machine}))}))
    price, usual = (plan_terms(item, request.options, request.market).price for item in (plan, home))
    assert plan.workload.worker == home.workload.worker
    assert price == pytest.approx(usual, rel=0.1)


@pytest.mark.slow
def test_workers_that_miss_a_synchronous_round_do_not_shorten_it() -> None:
    paces = [1.0, 0.9, 0.6, 0.3, 0.25]
    plan = plan_job(make_scaling_request(5, paces, name="0.1B", local_steps=1, batch_size=2048))
    assert len(plan.workers) == 3


@pytest.mark.slow
def test_a_swarm_is_quoted_before_all_its_workers_are_online() -> None:
    quoted = quote(replicas=12, steps=240)
    assert quoted.terms.replicas == 12
    assert "Too few suitable workers" in summary_text(quoted)


@pytest.mark.parametrize("factor", [0.2, 10])
def test_the_stake_is_a_days_pay_of_a_slot_and_can_be_raised_to_its_whole_pay(home: JobPlan, factor: float) -> None:
    request = request_at_home()
    slot_steps = int(factor * home.spec.training.steps) // 4
    plan = replace(home, spec=replace(home.spec, training=replace(home.spec.training, steps=4 * slot_steps)))
    terms = plan_terms(plan, request.options, request.market)
    slot_pay, days = slot_steps * terms.price, plan.seconds / 86_400

    assert (days > 1) == (factor > 1)
    assert terms.stake == pytest.approx(slot_pay / max(1, days), rel=0.001)
    assert plan_terms(plan, replace(request.options, stake=format_amount(slot_pay)), request.market).stake == slot_pay


@pytest.mark.slow
def test_too_few_devices_get_a_note_and_delay_only_the_pay() -> None:
    few, enough = (quote(replicas=16, local_steps=5, steps=1600, market=network(num_devices=count)) for count in (1, 2))
    assert "1 device for 16 slots, and one card for 8 slots is advised" in summary_text(few)
    assert "is advised" not in summary_text(enough)
    assert (few.spec, few.seconds) == (enough.spec, enough.seconds)


def test_no_round_waits_for_the_replay_of_a_pay_period(home: JobPlan) -> None:
    spec = replace(home.spec, training=replace(home.spec.training, eval_sequences=0))
    slow = replace(home.workload, min_audit_seconds=1000)
    assert slow.working_seconds(spec) == home.workload.working_seconds(spec)


def test_a_verifier_is_paid_for_the_replay_of_each_pay_period(home: JobPlan) -> None:
    spec, workload = home.spec, home.workload
    assert workload.count_audits(spec) >= simulate(home).num_replays * spec.training.local_steps


@pytest.mark.slow
def test_a_swarm_has_five_periods_for_a_slot_unless_a_swarms_number_is_given() -> None:
    assert continue_from(quote(steps=40, num_audits=4), replicas=2).spec.verification.num_audits == 5
    assert continue_from(quote(steps=40, replicas=2, num_audits=0)).spec.verification.num_audits == 0


@pytest.mark.slow
def test_a_pools_rounds_are_short_by_default_and_are_quoted_with_their_whole_time() -> None:
    tiny: dict[str, Any] = {"replicas": 2, "local_steps": 1, "steps": 40, "market": network(uplink=10**10)}
    assert quote(**tiny, **POOL).spec.rounds.seconds < quote(**tiny).spec.rounds.seconds
    assert quote(**tiny, round_seconds=600).seconds < 20 * 600 <= quote(**tiny, **POOL, round_seconds=600).seconds


@pytest.mark.slow
@pytest.mark.parametrize(
    ("market", "options", "sentence"),
    [
        ({"slashing_classes": ()}, {}, "none in the class .* --audit all"),
        ({"countersignatures": 2}, {}, "1 other verifiers .* needs 2; ask .* --audit all"),
        ({"slashable_period": 2400}, {"local_steps": 100}, "0 other verifiers .* within 5 min"),
    ],
)
def test_only_a_pool_needs_slashing_and_judges(market: dict[str, Any], options: Any, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        plan_job(request_at_home(market, **options, **POOL))
    plan_job(request_at_home(market, **options, **POOL, audit="all"))
    assert not plan_job(request_at_home(market, **options)).spec.audits_every_step


@pytest.mark.slow
@pytest.mark.parametrize(
    ("market", "options", "sentence"),
    [
        ({}, {"verifier_gb": 24, "local_steps": 1}, "GB of free main memory"),
        ({}, {"replicas": 128, "bits": 8}, "to download and merge a round at 20 Mbit/s"),
        ({}, {"round_seconds": 100}, "too slow for rounds .* --round-seconds"),
        ({"grace_period": 200}, {}, "grace period .* fewer --bits"),
    ],
)
def test_a_swarm_that_no_machine_can_carry_is_refused(market: dict[str, Any], options: Any, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        plan_job(request_at_home(market, **{"local_steps": 100} | options))


def test_a_swarm_whose_updates_fit_on_no_verifiers_disk_is_refused() -> None:
    market = request_at_home().market
    verifier = market.list_online("verifier")[0]
    machine = verifier.machine.model_copy(update={"disk_bytes": 50 * 10**9})
    online = (verifier.model_copy(update={"machine": machine}), *market.list_online("worker"))
    with pytest.raises(ConfigError, match=r"GB of disk.* fewer --replicas"):
        plan_job(request_at_home({"online": online}, local_steps=100, replicas=128, bits=8))


def test_a_worker_refuses_a_swarm_in_which_it_cannot_catch_up(home: JobPlan) -> None:
    spec, machine = home.spec, home.workload.worker
    spec = replace(spec, training=replace(spec.training, steps=100 * spec.training.steps))
    rare = replace(spec, rounds=replace(spec.rounds, checkpoint_steps=spec.training.steps))
    assert machines.is_fast_enough(spec, machine)
    assert not machines.is_fast_enough(rare, machine)


def test_a_worker_asks_for_the_planned_wait_whatever_its_own_link(home: JobPlan) -> None:
    spec, machine = home.spec, home.workload.worker
    longer = replace(spec, rounds=replace(spec.rounds, record_seconds=spec.rounds.record_seconds + 100))
    extra = machines.worker_seconds(longer, machine) - machines.worker_seconds(spec, machine)
    assert extra == pytest.approx(100 / spec.rounds.steps, rel=0.05)


@pytest.mark.parametrize(("replicas", "local_steps"), [(64, 2), (16, 1)])
def test_a_verifier_is_paid_the_gas_of_an_eighth_with_local_steps_and_else_of_half(
    home: JobPlan, replicas: int, local_steps: int
) -> None:
    spec, gas_price = with_replicas(home.spec, replicas), 10**12
    spec = replace(spec, training=replace(spec.training, steps=1600, local_steps=local_steps))
    price = fees.min_verifier_price(spec, gas_price, hourly_price=0, busy_seconds=0)
    records = 1600 // (8 * local_steps) * fees.record_cost(spec, gas_price, num_staffed=8)
    num_periods = max(pay_waits.count_periods(spec, count) for count in range(8, replicas + 1))
    assert 1600 * price == pytest.approx(records + fees.settling_cost(spec, gas_price, num_transactions=num_periods))


def test_the_storage_has_room_for_rounds_of_one_slow_worker(home: JobPlan) -> None:
    num_rounds = home.spec.training.steps // (home.spec.rounds.steps // 5)
    assert storage.plan_storage(home.spec).worker.messages > num_rounds


def test_a_verifier_is_paid_for_the_qualifying_step() -> None:
    plan = plan_job(request_at_home(local_steps=1, batch_size=8, steps=1000))
    spec, workload = plan.spec, plan.workload
    unevaluated = replace(spec, training=replace(spec.training, eval_sequences=0))
    assert workload.start_seconds(unevaluated) == workload.audit_seconds(8)


def test_only_a_local_run_needs_more_memory_for_more_replicas(home: JobPlan) -> None:
    few, many = (with_replicas(home.spec, replicas) for replicas in (2, 16))
    machine = home.workload.verifier
    assert machines.memory_plans(few, machine, "verifier") == machines.memory_plans(many, machine, "verifier")
    growth = list_local_plans(many, on_gpu=True)[0].host_bytes - list_local_plans(few, on_gpu=True)[0].host_bytes
    assert growth == pytest.approx(14 * home.workload.num_trained * home.spec.training.bits / 8, rel=0.01)


def test_a_synchronous_worker_with_a_gpu_needs_six_copies_of_the_weights_on_its_host(home: JobPlan) -> None:
    spec = replace(home.spec, training=replace(home.spec.training, local_steps=1, optimizer="adamw"))
    [plan] = machines.memory_plans(spec, home.workload.worker, "worker")
    assert 6 <= plan.host_bytes / (4 * home.workload.num_trained) < 7  # The rest is the program and the data.


@pytest.mark.slow
def test_round_steps_are_for_a_single_replica() -> None:
    with pytest.raises(ConfigError, match="--local-steps"):
        Options(replicas=2, round_steps=4)
    assert continue_from(quote(steps=40, round_steps=4), replicas=2).spec.parallelism.replicas == 2


@pytest.mark.slow
def test_the_summary_shows_the_swarm() -> None:
    local = quote(replicas=4, local_steps=5, steps=400, batch_size=2)
    batch = f"global batch is {4 * local.spec.training.batch_size} sequences"
    waits = (
        f"{format_duration(pay_waits.pay_wait_seconds(local.spec))} for its pay",
        f"{format_duration(pay_waits.settling_seconds(local.spec))} after the end",
    )
    for part in ("20 rounds of up to 5 local steps", batch, "10 seconds for a round", *waits):
        assert part in summary_text(local)
    assert continue_from(local, steps=42).spec.training.steps == 42
    assert "3 replicas share them in at least 1 round" in summary_text(quote(replicas=8, local_steps=1, steps=3))


def test_the_summary_blames_the_record_and_not_a_fast_link() -> None:
    summary = summary_text(quote(replicas=2, local_steps=1, steps=40, market=network(uplink=10**10)))
    assert "wait longest for the merge and the record" in summary
    assert "link" not in summary


def test_one_replica_takes_local_steps_only_on_request() -> None:
    assert isinstance(quote(steps=100).spec.round_kind, SoloKind)
    quoted = quote(steps=100, local_steps=10)
    assert isinstance(quoted.spec.round_kind, LocalStepsKind)
    assert quoted.spec.rounds.steps == 10  # The worker has the time for all its steps.
    assert "A worker waits about" in summary_text(quoted)
    with pytest.raises(ConfigError, match="--round-steps is 5"):
        Options(local_steps=10, round_steps=5)


@pytest.mark.parametrize(
    ("optimizer", "steps", "local_steps"),
    [
        ("adamw", 100, 8),
        ("adamw", 400, 20),
        ("muon", 1, 2),
        ("muon", 100, 100),
        ("muon", 400, 128),
        ("muon", 4000, 200),
    ],
)
def test_one_replica_gets_20_rounds_unless_they_would_be_too_short(
    optimizer: str, steps: int, local_steps: int
) -> None:
    request = request_at_home(replicas=1, steps=steps, batch_size=8, optimizer=optimizer, bits=1)
    spec = plan_job(request).spec
    assert (spec.training.local_steps, spec.rounds.steps) == (local_steps, local_steps)


def test_a_long_job_of_one_replica_gets_rounds_that_just_hide_their_transfers() -> None:
    spec = plan_job(request_at_home(replicas=1, steps=10**6, batch_size=32, optimizer="muon", link=GIGABIT)).spec
    assert spec.rounds.seconds == pytest.approx(1800, rel=0.02)
    assert spec.rounds.steps == spec.training.local_steps > 128
