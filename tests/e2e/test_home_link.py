"""A live swarm finishes over links that break, and transfers almost nothing twice."""

import warnings
from pathlib import Path

import pytest

from lab.bench.home_link import measure
from testbed.servers import find_seaweedfs

pytestmark = [pytest.mark.e2e, pytest.mark.soak, pytest.mark.live, pytest.mark.timeout(1800)]


@pytest.mark.parametrize("store", ["files", "s3"])
def test_a_swarm_with_cut_links_and_absences_repeats_few_bytes(tmp_path: Path, store: str) -> None:
    if store == "s3" and find_seaweedfs() is None:
        warnings.warn("SeaweedFS is not installed, so the swarm does not run with S3.", stacklevel=1)
        pytest.skip("SeaweedFS is not installed")
    result = measure(tmp_path, store=store)

    assert result.checkpoint_bytes > 100e6
    assert result.num_cuts > 10
    assert result.num_fined == 0
    for traffic in (result.downloads, result.uploads):
        assert traffic.repeated <= 0.1 * traffic.total
    assert result.pulled_bytes < 0.6 * result.checkpoint_bytes
    assert (result.coordinator_share <= 0.05) == (store == "s3")
