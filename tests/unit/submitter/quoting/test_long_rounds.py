"""Rounds of over half an hour: when the quote chooses them, and the limits that grow with them."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from sentinel_market.coordinator.services.retention import _find_due_steps, _Pruning
from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.network.chain.deployment import Deployment
from sentinel_market.node.process.job_process import max_pass_seconds
from sentinel_market.protocol.costs.storage import checkpoint_bytes, find_storage_excess, plan_storage
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.limits import StorageCaps
from sentinel_market.protocol.rounds import max_stall_seconds
from sentinel_market.submitter.quoting.planner import plan_job
from sentinel_market.submitter.quoting.summary import computing_share
from sentinel_market.utils.errors import SpecError
from testbed.models import make_job_spec
from tests.unit.submitter.acceptance import require_accepted
from tests.unit.submitter.quoting.test_swarm_quote import request_at_home
from tests.unit.submitter.support import network, quote

HOUR = 3600
SLOW_LINK = {"uplink": 3 * 10**6}


def make_spec(model: ModelSection, local_steps: int, **rounds: Any) -> JobSpec:
    spec = make_job_spec(model, replicas=8, local_steps=local_steps, steps=80_000, bits=8)
    return replace(spec, rounds=RoundsSection(steps=max(1, local_steps // 2), **rounds))


@pytest.mark.parametrize(
    ("local_steps", "seconds", "name", "limit"),
    [
        (20, HOUR, "seconds", 4 * HOUR),
        (20, HOUR, "audit_seconds", 4 * HOUR),
        (20, 2 * HOUR, "record_seconds", 7 * HOUR),
    ],
)
def test_only_long_rounds_may_plan_long_waits(
    lora: ModelSection, local_steps: int, seconds: int, name: str, limit: int
) -> None:
    make_spec(lora, local_steps, **{"seconds": seconds, name: limit}).checked()
    with pytest.raises(SpecError, match=name):
        make_spec(lora, local_steps, **{"seconds": seconds, name: limit + 1}).checked()


def test_a_worker_stays_for_a_long_round_however_fast_its_audit_is(lora: ModelSection) -> None:
    assert max_stall_seconds(make_spec(lora, 20, seconds=4 * HOUR)) > 2 * 4 * HOUR


def test_a_hanging_step_is_ended_long_before_the_time_of_an_audit(lora: ModelSection) -> None:
    spec = make_spec(lora, 1000, seconds=4 * HOUR, step_seconds=300, audit_seconds=8 * HOUR)
    assert 2 * 300 < max_pass_seconds(spec) < HOUR


@pytest.mark.parametrize(("grace_minutes", "stop_minutes"), [(20, 22), (180, 102)])
def test_a_stopped_worker_has_time_for_the_slowest_upload_that_it_accepts(
    grace_minutes: int, stop_minutes: int
) -> None:
    periods: Any = SimpleNamespace(min_hold_period=120, grace_period=60 * grace_minutes)
    assert vars(Deployment)["stop_seconds"].fget(periods) == 60 * stop_minutes


def test_the_storage_of_local_steps_does_not_grow_with_the_steps_in_a_round(lora: ModelSection) -> None:
    def planned_bytes(step_seconds: int) -> int:
        spec = make_spec(lora, 200, seconds=1000, step_seconds=step_seconds, checkpoint_steps=3 * 8 * 100)
        large = replace(spec.model, layer_trained=10**7)  # Beside its tensors, messages weigh nothing.
        return plan_storage(replace(spec, model=large, training=replace(spec.training, steps=4800))).verifier.size

    # The second job's slowest worker does one step in a round, and so leaves a merged update for each step.
    assert planned_bytes(1000) - planned_bytes(10) < 10**9


@pytest.mark.parametrize(("local_steps", "rounds", "due_steps"), [(200, 13, 2400), (200, 14, 51)])
def test_the_coordinator_prunes_as_often_as_a_slow_swarm_uploads(
    lora: ModelSection, local_steps: int, rounds: int, due_steps: int
) -> None:
    spec = make_spec(lora, local_steps, checkpoint_steps=3 * 8 * 100)
    job: Any = SimpleNamespace(rounds=rounds)
    assert _find_due_steps(spec, job, _Pruning(steps=50, rounds=10)) == due_steps


@pytest.mark.parametrize(
    ("cap", "option"),
    [("max_blob_bytes", "--max-blob-gb"), ("max_job_bytes", "--max-job-gb"), ("max_job_messages", "--max-job-gb")],
)
def test_a_refusal_for_an_operators_cap_names_its_option(lora: ModelSection, cap: str, option: str) -> None:
    obstacle = find_storage_excess(make_spec(lora, 20), StorageCaps(**{cap: 1}))
    assert obstacle is not None
    assert option in obstacle.way_out


@pytest.mark.slow
def test_a_slow_link_gets_long_rounds_and_rare_checkpoints() -> None:
    request = request_at_home(link=SLOW_LINK)
    fast = [
        item.model_copy(update={"machine": item.machine.model_copy(update={"uplink": 10**9})})
        for item in request.market.list_online("verifier")
    ]
    plan = plan_job(
        replace(request, market=replace(request.market, online=(*fast, *request.market.list_online("worker"))))
    )
    spec = plan.spec

    assert HOUR / 2 < spec.rounds.seconds < 4 * HOUR
    assert spec.rounds.checkpoint_steps >= 3 * 4 * spec.rounds.steps
    require_accepted(request, plan)
    assert plan_storage(spec).total.size < 50 * checkpoint_bytes(spec)


@pytest.mark.slow
def test_a_given_long_round_is_filled_with_as_many_local_steps_as_a_pools_judges_can_replay() -> None:
    plan = plan_job(request_at_home(round_seconds=HOUR))
    assert computing_share(plan) > 0.5
    pool = {"round_seconds": HOUR, "crowdfund": "14d", "title": "Open"}
    assert plan_job(request_at_home({"slashable_period": 2 * HOUR}, **pool)).spec.rounds.audit_seconds < HOUR / 4


@pytest.mark.slow
def test_the_quote_warns_if_workers_would_mostly_wait() -> None:
    def is_warned(**options: Any) -> bool:
        return "under a tenth" in " ".join(quote(market=network(fp32_flops=10**8), audit="all", **options).warnings)

    assert is_warned(replicas=2, local_steps=1, batch_size=1, steps=1000)
    assert not is_warned(steps=100_000)
