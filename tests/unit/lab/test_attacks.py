"""Every attack of the laboratory fails its audit, and no cheat gains from the draw."""

from dataclasses import replace

import pytest
import torch

from lab.attacks.lazy import SHORTCUTS
from lab.attacks.updates import ATTACKS, AttackContext
from lab.bench.caught import PRECISIONS, AttackedJob, Scenario, audit_scenarios, list_scenarios
from lab.bench.cheats import CHEATS, CONTROLS, measure_pay
from sentinel_market.engine.config.spec import ModelSection, Precision
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.codecs.boundaries import get_codec
from sentinel_market.verification.periods import add_update
from testbed.workloads import Workload, tiny_workload
from tests.unit.support import corpus, make_config


def small_workload(precision: Precision = "fp32") -> Workload:
    workload = tiny_workload(20, num_layers=3)
    return replace(workload, config=replace(workload.config, batch_size=2, microbatch_size=1, precision=precision))


@pytest.mark.slow
@pytest.mark.parametrize("precision", ["fp32", pytest.param("bf16", marks=pytest.mark.soak)])
def test_every_attack_fails_the_audit_of_the_stage_that_lied_first(precision: Precision) -> None:
    scenarios = list_scenarios()
    assert {scenario.attack for scenario in scenarios} == {*ATTACKS, *SHORTCUTS}

    outcomes = audit_scenarios(small_workload(precision), scenarios, rounds=[1])

    assert {str(scenario): counts for scenario, counts in outcomes.items() if counts != {"caught": 1}} == {}


@pytest.mark.slow
def test_a_base_model_in_int8_fails_its_audit(lora: ModelSection) -> None:
    scenario = Scenario("int8 weights", "all")
    outcomes = audit_scenarios(Workload(lora, corpus(), make_config()), [scenario], rounds=[0, 1])
    assert outcomes[scenario] == {"caught": 2}


@pytest.mark.parametrize("precision", PRECISIONS)
def test_the_smallest_attack_changes_one_bit_that_is_sent(precision: Precision) -> None:
    job = AttackedJob(small_workload(precision), 2, [])
    codec, shape = get_codec(job.config, "backward"), (2, 4, 32)
    honest = codec.decode(codec.encode(torch.randn(shape)), shape)
    stage = {
        "model": job.stages[1],
        "weights": job.weights[1],
        "batch": LocalSteps(torch.zeros(0), torch.zeros(0), 0, 0),
        "config": job.config,
    }
    false = ATTACKS["one bit flipped"](honest, AttackContext(**stage, kind="input_gradient", history=[], false_steps=1))  # type: ignore[arg-type]
    first, second = (codec.encode(tensor).float().numpy().tobytes() for tensor in (honest, false))
    assert (int.from_bytes(first) ^ int.from_bytes(second)).bit_count() == 1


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
