"""Every attack of the laboratory fails its audit, and skipping work earns less than doing it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from lab.attacks.cheat import Cheat
from lab.attacks.lazy import SHORTCUTS
from lab.attacks.updates import ATTACKS
from lab.bench.caught import PRECISIONS, AttackedJob, Scenario, audit_scenarios, list_scenarios
from lab.bench.cheats import CHEATS, CONTROLS, measure_pay
from lab.bench.skipping import STRATEGIES, measure_earnings
from sentinel_market.engine.config.spec import ModelSection, Precision
from sentinel_market.engine.values.gradient import present_tensors
from sentinel_market.protocol.job import JobSpec
from sentinel_market.verification.periods import add_update
from testbed.workloads import Workload, sampling_spec, tiny_workload
from tests.unit.support import corpus, make_config

LONG_JOB = sampling_spec(steps=100_000, round_steps=10, num_audits=20)
SHORT_JOB = sampling_spec(steps=64, round_steps=8, num_audits=20)


def small_workload(precision: Precision = "fp32") -> Workload:
    workload = tiny_workload(20, num_layers=3)
    return replace(workload, config=replace(workload.config, batch_size=2, microbatch_size=1, precision=precision))


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["fp32", pytest.param("bf16", marks=pytest.mark.soak)])
def test_every_attack_fails_the_audit_of_the_stage_that_lied_first(precision: Precision) -> None:
    scenarios = list_scenarios()
    assert {scenario.attack for scenario in scenarios} == {*ATTACKS, *SHORTCUTS}

    outcomes = audit_scenarios(small_workload(precision), scenarios, steps=[1])

    assert {str(scenario): counts for scenario, counts in outcomes.items() if counts != {"caught": 1}} == {}


@pytest.mark.slow
def test_a_base_model_in_int8_fails_its_audit(lora: ModelSection) -> None:
    scenario = Scenario("int8 weights", "all")
    outcomes = audit_scenarios(Workload(lora, corpus(), make_config()), [scenario], steps=[0, 1])
    assert outcomes[scenario] == {"caught": 2}


@pytest.mark.parametrize("precision", PRECISIONS)
def test_the_smallest_attack_changes_one_bit_that_is_sent(precision: Precision) -> None:
    job = AttackedJob(small_workload(precision), 2, [Cheat(1, "input_gradient")])
    honest, false = (job.preview_step(attack, job.cheats)[1].update.outputs[0] for attack in (None, "one bit flipped"))
    first, second = (present_tensors(output)["input_gradient"].float().numpy().tobytes() for output in (honest, false))
    assert (int.from_bytes(first) ^ int.from_bytes(second)).bit_count() == 1


@pytest.mark.parametrize("spec", [LONG_JOB, SHORT_JOB], ids=["long job", "short job"])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_skipping_work_earns_less_than_honest_work_without_any_slash(spec: JobSpec, strategy: str) -> None:
    assert measure_earnings(spec, STRATEGIES[strategy], num_trials=100).relative_profit < 0.8


def test_skipping_the_last_step_of_each_round_would_pay_if_the_earlier_steps_were_paid() -> None:
    earnings = measure_earnings(SHORT_JOB, STRATEGIES["last of each round"], num_trials=200)
    assert earnings.paid < earnings.computed < earnings.paid + earnings.before_false


@pytest.mark.parametrize(
    ("control", "num_jobs"),
    [
        pytest.param("one draw for each stage", 40, marks=pytest.mark.slow),
        pytest.param("shared tickets", 2000, marks=pytest.mark.soak),
    ],
)
def test_a_cheat_that_exploits_a_wrong_draw_gains_nothing_from_the_products(control: str, num_jobs: int) -> None:
    name, wrong_draw = CONTROLS[control]

    pay, error = measure_pay(CHEATS[name], add_update, num_jobs)
    assert pay < 1 + 3 * error
    pay, error = measure_pay(CHEATS[name], wrong_draw, num_jobs)
    assert pay > 1 + 3 * error
