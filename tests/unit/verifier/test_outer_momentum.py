"""A swarm on a network that continues at a new learning rate."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from sentinel_market.engine.config.spec import StartSection
from testbed.honest import train_on_records
from testbed.scripted_job import StartJob


@pytest.mark.slow
def test_a_swarm_that_clears_its_momentum_trains_as_if_it_had_none(start_job: StartJob) -> None:
    settings = {"replicas": 2, "local_steps": 2, "optimizer": "muon", "num_verifiers": 3, "audit": "all"}
    (initial,) = start_job(**settings).rebuild()
    moving = replace(initial, first_moment=torch.sign(initial.weights))
    job = start_job(**settings, start_states=[moving], clears_momentum=True)
    job.train_round()
    job.train_round()

    fresh_spec = replace(job.spec, start=StartSection())
    (expected,) = train_on_records(fresh_spec, job.corpus, job.records, job.build_stages())
    assert job.paid_steps() == 4
    assert job.rebuild()[0].digest() == expected.digest()
