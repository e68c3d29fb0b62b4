"""A job that the relay cannot hold would stall, and burn its workers' deposits."""

from sentinel_market.engine.config.spec import ModelSection
from sentinel_market.protocol.costs.storage import find_storage_excess
from sentinel_market.protocol.limits import StorageCaps
from sentinel_market.protocol.relay import max_tensor_bytes
from testbed.models import make_job_spec


def test_a_job_is_refused_unless_two_steps_fit_its_half_of_the_relay(lora: ModelSection) -> None:
    spec = make_job_spec(lora, stages=2, replicas=3, local_steps=4, batch_size=4, microbatch_size=2, steps=100)
    step_bytes = 3 * 2 * 2 * max_tensor_bytes(spec)  # Each replica sends two microbatches in both directions.

    assert find_storage_excess(spec, StorageCaps(max_relay_bytes=4 * step_bytes)) is None
    obstacle = find_storage_excess(spec, StorageCaps(max_relay_bytes=4 * step_bytes - 1))
    assert "--max-relay-gb" in str(obstacle)
