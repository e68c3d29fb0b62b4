"""The S3 store on SeaweedFS, without a coordinator."""

import secrets
from contextlib import closing
from pathlib import Path

import pytest

from sentinel_market.coordinator.storage import s3
from testbed.servers import Seaweed

pytestmark = pytest.mark.s3
PART_BYTES = 5 << 20
"""The smallest part that S3 takes."""


def test_a_large_blob_is_copied_in_parts(seaweed: Seaweed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """S3 copies at most 5 GB in one request, and a stage's checkpoint can be larger."""
    monkeypatch.setattr(s3._COPY_CONFIG, "multipart_chunksize", PART_BYTES)
    store, blob = s3.S3BlobStore(seaweed.create_prefix(), tmp_path), secrets.token_bytes(2 * PART_BYTES + 1)
    # A new SeaweedFS can fail a large upload while it creates its first volumes, so a small one comes first.
    for name, content in (("manifest", b"{}"), ("state", blob)):
        with closing(store.open_writer("earlier", name)) as writer:
            writer.write(content)
            writer.commit()

    store.copy("earlier", "next", "state")
    store.delete_job("earlier")

    copied = seaweed.client.get_object(**store._locate_blob("next", "state"))
    assert copied["Body"].read() == blob
    assert copied["ETag"].endswith('-3"')  # S3 appends the number of parts.
    with pytest.raises(FileNotFoundError):
        store.copy("earlier", "third", "state")
