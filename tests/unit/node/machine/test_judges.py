"""The verifiers that count as judges of a pool's job."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.node.machine.judges import CourtState, list_able_judges
from testbed.machines import MACHINES
from testbed.models import make_job_spec


@pytest.mark.parametrize(("audit_seconds", "judges"), [(50, {"other"}), (51, set())])
def test_judges_count_only_if_the_stated_replay_of_all_stages_is_in_time(
    lora: ModelSection, audit_seconds: int, judges: set[str]
) -> None:
    spec = make_job_spec(lora, stages=2, local_steps=2)
    spec = replace(spec, rounds=replace(spec.rounds, audit_seconds=audit_seconds))
    machine = MACHINES["cpu"].model_copy(update={"classes": (spec.compute_class,)})
    listings = tuple(Mock(account=account, machine=machine) for account in ("own", "other"))
    court = CourtState(slashing=(), judges=listings, countersignatures=1, slashable_period=800)

    assert list_able_judges(spec, court, "own") == judges
