"""A result has only the weights, and gets its optimizer state when it is continued. Records are scripted."""

import shutil
from pathlib import Path
from unittest.mock import Mock, patch
from urllib.parse import urlsplit

import pytest

import sentinel_market
from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.submitter.results.pull import pull_result
from sentinel_market.submitter.results.verify import verify_result
from sentinel_market.train.output.record import RunSources, read_record
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import cache_folder
from testbed.cutting_proxy import CuttingProxy
from tests.integration.submitter.test_client import Submitter, sentinel
from tests.integration.submitter.test_client import sam as sam  # noqa: PLC0414
from tests.integration.submitter.test_continuation import FirstJob
from tests.unit.train.output.test_folder import forge_record

pytestmark = pytest.mark.chain

FOLDER = Path("model")


def test_a_pull_over_a_breaking_link_moves_each_byte_once(sam: Submitter) -> None:
    first = FirstJob(sam)
    state, _ = first.record(4)
    source = RunSources(model=str(tiny_model()))
    proxy = CuttingProxy(urlsplit(sam.coordinator.url).port, cut_after=len(state) // 8)
    with proxy, sam.market.connect(sam.worker, proxy.url) as coordinator:
        history = JobHistory(sam.market.chain, coordinator, first.id)
        history.refresh()
        with (
            patch("sentinel_market.submitter.results.pull.write_result", Mock(side_effect=KeyboardInterrupt)),
            pytest.raises(KeyboardInterrupt),
        ):
            pull_result(history, FOLDER, source=source)
        pull_result(history, FOLDER, source=source)
        assert proxy.num_cuts >= 2
        assert proxy.received < 0.6 * len(state)
        assert verify_result(FOLDER, sam.market.chain).confirmed_by_chain

        pull_result(history, FOLDER, source=source, optimizer=True)
        assert proxy.received < 1.1 * len(state)
        with pytest.raises(ConfigError, match="already exists"):
            pull_result(history, FOLDER, source=source, optimizer=True)

    assert (FOLDER / "blobs" / digest_blob(state)).read_bytes() == state
    assert verify_result(FOLDER, sam.market.chain).confirmed_by_chain
    assert not (cache_folder() / "pulls" / first.id).exists()


def test_every_way_to_continue_has_the_optimizer_state_or_says_where_it_is(sam: Submitter) -> None:
    first = FirstJob(sam)
    state, manifest = first.record(4)
    assert "--optimizer" in sentinel("job", "pull", "1", "model")
    late = shutil.copytree(FOLDER, Path("late"))
    with pytest.raises(ConfigError, match="--optimizer"):
        sentinel_market.resume(FOLDER, dry_run=True)

    for origin in ("1", "model"):
        with patch("sentinel_market.cli.tuning.continue_run") as continue_run:
            sentinel("job", "continue", origin, "--local", "--yes")
        assert continue_run.call_args.args[1].blobs == (state, manifest)

    sam.coordinator.app.state.coordinator.blobs.store.delete(first.id, digest_blob(state))
    assert sentinel_market.resume(FOLDER, dry_run=True).spec.start == read_record(FOLDER).end
    with pytest.raises(ConfigError, match="late has only the weights"):
        sam.client.read_checkpoint(late)

    # Even a forger who rewrites `run.json` cannot replace the weights.
    (digest,) = CheckpointManifest.from_bytes(manifest).weights
    weights = late / "blobs" / digest
    weights.write_bytes(bytes(weights.stat().st_size))
    forge_record(late)
    assert digest in verify_result(late, sam.market.chain).problems[0]
