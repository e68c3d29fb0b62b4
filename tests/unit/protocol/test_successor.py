"""A successor is the same run: its schedule and its data go on, and only its length and its rate change."""

from dataclasses import replace
from typing import Any

import pytest

from sentinel_market.engine.config.spec import StartSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.protocol.job import JobSpec, TokenizerSection
from sentinel_market.protocol.market import RoundRecord
from sentinel_market.protocol.successor import derive_successor, require_same_run
from sentinel_market.utils.errors import ConfigError
from testbed.small_job import DIGEST, make_spec


def make_first(**changes: Any) -> JobSpec:
    training = {"steps": 1000, "warmup_steps": 100, "learning_rate": 0.003, "min_learning_rate": 0.0001}
    return make_spec(replicas=2, local_steps=4, **training | changes)


def make_record(*cursors: int, checkpoint: str = DIGEST) -> RoundRecord:
    return RoundRecord(
        job=DIGEST, parent=DIGEST, work=(), checkpoint=checkpoint, roster=(), cursors=cursors, dropped=(), last=False
    )


def list_rates(spec: JobSpec) -> list[float]:
    return list(map(training_config(spec).learning_rate_at, range(spec.training.steps)))


@pytest.mark.parametrize("schedule", ["cosine", "linear", "wsd", "constant"])
@pytest.mark.parametrize("cursor", [20, 250, 450])
def test_a_shorter_schedule_goes_on_without_a_jump(schedule: str, cursor: int) -> None:
    first = make_first(schedule=schedule)
    steps = (1000 - 2 * cursor) // 2

    second = derive_successor(first, first, make_record(cursor, cursor), steps=steps)

    assert list_rates(second)[0] == pytest.approx(list_rates(first)[2 * cursor], rel=0.05)
    assert list_rates(second)[-1] == pytest.approx(list_rates(first)[-1], abs=5e-5)
    assert not second.start.clears_momentum


def test_the_data_and_a_lowered_rate_go_on_through_several_jobs() -> None:
    first = make_first(schedule="wsd")
    second = derive_successor(first, first, make_record(100, 90), steps=700, learning_rate=0.0015)
    third = derive_successor(first, second, make_record(5, 5), steps=600)

    assert (third.start.steps, third.start.sequences) == (200, 210 * first.step_size)
    assert (list_rates(third)[0], list_rates(third)[-1]) == (0.0015, 0.00005)
    assert (second.start.clears_momentum, third.start.clears_momentum) == (True, False)


@pytest.mark.parametrize("record", [None, make_record(0, 0)])
def test_a_job_without_a_step_passes_on_its_own_start(record: RoundRecord | None) -> None:
    first = make_first()
    second = derive_successor(first, first, make_record(100, 101), steps=700, learning_rate=0.001)

    assert derive_successor(first, first, record, steps=50).start == StartSection()
    assert derive_successor(first, second, record, steps=700) == second


@pytest.mark.parametrize("schedule", ["cosine", "linear", "wsd"])
def test_a_job_that_has_recorded_all_steps_goes_on_at_the_rate_and_the_data_of_the_chosen_checkpoint(
    schedule: str,
) -> None:
    first = make_first(schedule=schedule, min_learning_rate=0.0)

    trusted = derive_successor(first, first, make_record(100, 100), steps=700)
    newest = derive_successor(first, first, make_record(500, 500), steps=100)

    assert list_rates(trusted)[0] == pytest.approx(list_rates(first)[200], rel=0.05)
    assert (trusted.start.sequences, newest.start.sequences) == (200 * first.step_size, 1000 * first.step_size)
    assert list_rates(newest)[0] == pytest.approx(list_rates(first)[900] / 10, rel=0.1)


def test_the_rate_only_falls_and_not_below_a_tenth_of_the_first() -> None:
    first = make_first()
    second = derive_successor(first, first, None, steps=900, learning_rate=0.001)

    assert derive_successor(first, second, None, steps=800, learning_rate=0.0003).training.learning_rate == 0.0003
    for rate in (0.00029, 0.0011, float("nan")):
        with pytest.raises(ConfigError, match=str(rate)):
            derive_successor(first, second, None, steps=800, learning_rate=rate)


def test_a_rate_that_has_decayed_below_a_tenth_goes_on() -> None:
    first, record = make_first(), make_record(490, 490)
    second = derive_successor(first, first, record, steps=10)

    assert second.training.learning_rate < 0.0003
    require_same_run(second, first, [(first, record)])


def test_any_other_change_is_refused() -> None:
    first, record = make_first(), make_record(100, 100)
    honest = derive_successor(first, first, record, steps=700, learning_rate=0.001)
    starts = [(first, None), (first, record)]
    require_same_run(honest, first, starts)

    forgeries = [replace(honest, seed=1), replace(honest, tokenizer=TokenizerSection(digest=DIGEST, size=1))]
    for section, change in [
        ("model", {"digest": DIGEST}),
        ("data", {"digest": DIGEST}),
        ("training", {"batch_size": 1}),
        ("training", {"learning_rate": 0.003}),
        ("training", {"min_learning_rate": 0.0}),
        ("training", {"warmup_steps": 10**6}),
        ("verification", {"num_audits": 0}),
        ("rounds", {"step_seconds": 1}),
        ("start", {"checkpoint": "e" * 64}),
        ("start", {"sequences": 0}),
        ("start", {"tokens": 10**12}),
    ]:
        forgeries.append(replace(honest, **{section: replace(getattr(honest, section), **change)}))
    for forged in forgeries:
        with pytest.raises(ConfigError):
            require_same_run(forged, first, starts)


@pytest.mark.parametrize("min_rate", [0.0, 0.0003])
def test_the_decay_of_a_short_successor_does_not_lower_the_rate_of_a_long_one(min_rate: float) -> None:
    first = make_first(schedule="wsd", min_learning_rate=min_rate)
    short = derive_successor(first, first, None, steps=500, learning_rate=0.0003)
    nearly_done = make_record(249, 249)

    assert derive_successor(first, short, nearly_done, steps=500).training.learning_rate == 0.0003
    with pytest.raises(ConfigError, match="can go on only"):
        derive_successor(first, short, nearly_done, steps=500, learning_rate=list_rates(short)[497])
