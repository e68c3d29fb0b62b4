"""A real worker follows a pool's run to its successor, with the state that it has kept."""

import logging

import pytest

from tests.integration.submitter.test_client import Submitter, sam  # noqa: F401
from tests.integration.submitter.test_pools import organizer  # noqa: F401
from tests.integration.submitter.test_successors import start_run

pytestmark = [pytest.mark.chain, pytest.mark.live, pytest.mark.soak, pytest.mark.timeout(900)]


def test_a_worker_goes_on_from_its_kept_state(organizer: Submitter, caplog: pytest.LogCaptureFixture) -> None:  # noqa: F811
    market = organizer.market
    job, _ = start_run(organizer, steps=400)
    market.wait_for_steps(job.id, 8)
    organizer.client.job(1).close()
    market.wait_for_settlement(job.id)

    caplog.set_level(logging.INFO, logger="worker.state")
    pool = organizer.client.pool(1)
    successor = pool.post_successor(pool.plan_successor()).history()
    market.wait_for_steps(successor.job.id, 4)

    assert successor.spec.start.steps == market.job(job.id).recorded_steps
    assert "has kept of job 1" in caplog.text
