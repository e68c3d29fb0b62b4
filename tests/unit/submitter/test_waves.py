"""The quote fits a usual GRPO step to its cards. Prices assume that audits pass, and time limits do not."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from lab.bench.rl_price import agent_request
from sentinel_market.engine.config.spec import TrainSpec
from sentinel_market.estimates.memory import stage_device_bytes
from sentinel_market.node.estimates import machines
from sentinel_market.protocol.listing import Machine
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.train.planning.fitting import choose_wave_size, with_sampling
from sentinel_market.utils.errors import ConfigError
from testbed.estimates import estimate_job
from testbed.machines import MACHINES, market_of
from testbed.shapes import grpo_request, grpo_spec

CARD = MACHINES["24gb"]
WITHOUT_GRAPHS = CARD.model_copy(update={"graphs_failed": True})


def card_with(gib: int) -> Machine:
    return CARD.model_copy(update={"gpu_bytes": gib << 30})


def wave_size(spec: TrainSpec) -> int:
    assert spec.training.sampling is not None
    return spec.training.sampling.wave_size


@pytest.mark.slow
def test_a_step_is_split_into_the_fewest_even_waves() -> None:
    spec = grpo_spec("1.7B")
    assert wave_size(spec) == 86
    assert stage_device_bytes(spec) < CARD.gpu_bytes < stage_device_bytes(with_sampling(spec, wave_size=128))
    assert choose_wave_size(spec, [card_with(80)]) == 256


def test_a_wave_leaves_some_memory_free() -> None:
    spec = grpo_spec("1.7B")
    assert choose_wave_size(spec, [CARD.model_copy(update={"gpu_bytes": stage_device_bytes(spec) + 1})]) == 64


def test_a_wave_on_a_mac_leaves_room_for_the_host() -> None:
    spec = grpo_spec("1.7B")
    on_mac = replace(spec, compute_class=replace(spec.compute_class, kind="mps"))
    assert choose_wave_size(on_mac, [card_with(12)]) < choose_wave_size(spec, [card_with(12)])


@pytest.mark.slow
@pytest.mark.parametrize(("worker_gib", "verifier_gib"), [(80, 24), (24, 80)])
def test_a_wave_fits_the_worker_and_the_verifier(worker_gib: int, verifier_gib: int) -> None:
    request = grpo_request("1.7B", compute_class="portable")
    mixed = replace(request, market=market_of(card_with(worker_gib), card_with(verifier_gib)))
    assert wave_size(plan_job(mixed).spec) == wave_size(plan_job(request).spec)


@pytest.mark.parametrize(("size", "reason"), [(1, "too slow"), (4096, "GPU memory.*--wave-size")])
def test_waves_that_no_machine_can_sample_are_refused(size: int, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        grpo_spec("1.7B", wave_size=size, compute_class="portable")


def test_a_wave_is_never_larger_than_the_step() -> None:
    assert stage_device_bytes(grpo_spec("1.7B", batch_size=32, wave_size=4096)) < CARD.gpu_bytes


def test_a_job_cannot_hide_slow_steps_in_tiny_waves() -> None:
    honest = grpo_spec("1.7B")
    hostile = replace(honest, training=with_sampling(honest, wave_size=1).training)
    assert not machines.is_fast_enough(hostile, CARD)
    assert not machines.can_audit_in_time(hostile, CARD)
    assert machines.worker_seconds(hostile, CARD) > 10 * machines.worker_seconds(honest, CARD)


@pytest.mark.slow
def test_a_card_whose_graphs_fail_skips_a_job_that_counts_on_them() -> None:
    request = grpo_request("1.7B", compute_class="portable")
    spec = plan_job(request).spec
    assert not machines.is_fast_enough(spec, WITHOUT_GRAPHS)
    assert machines.is_fast_enough(plan_job(replace(request, market=market_of(WITHOUT_GRAPHS))).spec, WITHOUT_GRAPHS)
    online = (request.market.online[0], market_of(WITHOUT_GRAPHS).online[1], request.market.online[2])
    assert plan_job(replace(request, market=replace(request.market, online=online))).workers == online[2:]


@pytest.mark.slow
def test_a_verifier_is_paid_for_the_time_that_passes() -> None:
    plan = plan_job(grpo_request("1.7B", compute_class="portable"))
    expected = plan.workload.checking_seconds(plan.spec) + machines.VERIFIER_PRESENCE * plan.seconds
    assert 100 * machines.verifier_seconds(plan.spec, CARD) == pytest.approx(expected, rel=0.02)


@pytest.mark.parametrize("replicas", [1, 2])
def test_waits_for_answers_are_paid_but_are_no_part_of_a_time_limit(replicas: int) -> None:
    request = grpo_request("1.7B", replicas=replicas, compute_class="portable", audit="all", steps=20)
    quick, slow = (plan_job(replace(request, reply_seconds=seconds)) for seconds in (0, 60))
    rounds = slow.spec.rounds
    assert rounds == replace(quick.spec.rounds, reply_seconds=60, seconds=rounds.seconds)
    # The timer of a swarm's round stops while a question is open.
    assert rounds.seconds - quick.spec.rounds.seconds == (60 * rounds.steps if replicas == 1 else 0)
    assert slow.seconds - quick.seconds == pytest.approx(1200 / replicas, rel=0.1)
    waiting = replace(slow.spec, verification=quick.spec.verification)  # Longer rounds also fit more samples.
    for paid, extra in ((machines.worker_seconds, 60), (machines.verifier_seconds, 15)):
        assert paid(waiting, CARD) - paid(quick.spec, CARD) == pytest.approx(extra, rel=0.1)


@pytest.mark.slow
def test_codes_are_stored_only_where_they_fit() -> None:
    request = grpo_request("1.7B", compute_class="portable", batch_size=32)
    small = card_with(9)
    roomy, tight = (plan_job(replace(request, market=market_of(card))).spec for card in (CARD, small))
    assert roomy.training.sampling.stores_codes
    assert not tight.training.sampling.stores_codes
    assert stage_device_bytes(tight) < small.gpu_bytes < stage_device_bytes(with_sampling(tight, stores_codes=True))


@pytest.mark.slow
def test_the_portable_class_takes_the_usual_job_and_the_usual_agent_at_their_documented_prices() -> None:
    job, agent = grpo_request("1.7B", compute_class="portable"), agent_request(compute_class="portable")
    assert estimate_job(job, plan_job(job)).price < 12 < estimate_job(agent, plan_job(agent)).price < 48


@pytest.mark.parametrize(("kind", "max_tokens"), [("mps", 1024), ("cuda", 4)])
def test_graphs_save_nothing_on_a_mac_or_for_a_few_tokens(kind: Any, max_tokens: int) -> None:
    spec = grpo_spec("1.7B")
    assert spec.training.sampling is not None
    training = replace(spec.training, sampling=replace(spec.training.sampling, max_tokens=max_tokens))
    spec = replace(spec, training=training, compute_class=replace(spec.compute_class, kind=kind))
    workload = machines.workload_on(spec, CARD)
    assert workload.compute_seconds(256, WITHOUT_GRAPHS) == workload.compute_seconds(256)


@pytest.mark.slow
def test_a_portable_audit_is_priced_as_a_forced_pass_and_has_the_time_to_sample() -> None:
    plan = plan_job(grpo_request("1.7B", compute_class="portable"))
    step_seconds = plan.workload.compute_seconds(256)
    every_step = replace(plan.spec, verification=replace(plan.spec.verification, audit="all"))
    extra_seconds = machines.verifier_seconds(every_step, CARD) - machines.verifier_seconds(plan.spec, CARD)
    assert extra_seconds <= plan.workload.audit_seconds(256) < 0.6 * step_seconds
    assert plan.spec.rounds.audit_seconds >= int(step_seconds)


@pytest.mark.slow
def test_a_worker_is_not_paid_to_wait_for_sampling_that_an_audit_skips() -> None:
    plan = plan_job(grpo_request("1.7B", compute_class="portable", audit="all"))
    assert machines.worker_seconds(plan.spec, CARD) < 1.1 * plan.workload.compute_seconds(256)
