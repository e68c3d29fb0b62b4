"""Bundles through a store of blobs. A bundle's hash is that of its manifest, which names the hash of every file:
whoever knows the hash from the chain can fetch the whole and needs to trust nobody."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from blake3 import blake3

from sentinel_market.errors import ProtocolError
from sentinel_market.evidence.files import (
    MANIFEST,
    MAX_FILES,
    MAX_MANIFEST_BYTES,
    MAX_TENSORS,
    NAME,
    bundle_digest,
    read_manifest,
)
from sentinel_market.ports import BlobSource, BlobStore

_DIGEST = re.compile(r"[0-9a-f]{64}")


def bundle_folders(evidence_directory: Path) -> list[Path]:
    """Of all bundles that a seat keeps, sorted."""
    return [manifest.parent for manifest in sorted(evidence_directory.glob(f"*/{MANIFEST}"))]


def find_bundle(evidence_directory: Path, evidence_hash: bytes) -> Path | None:
    """A seat's own copy of a bundle, among all that it keeps."""
    for folder in bundle_folders(evidence_directory):
        try:
            if bundle_digest(folder) == evidence_hash:
                return folder
        except ProtocolError:
            continue
    return None


def require_complete(directory: Path) -> None:
    """ProtocolError unless each file that a bundle lists is there with its digest. Else nobody could ``fetch`` it."""
    for name, digest in _files(read_manifest(directory)).items():
        if not (directory / name).is_file() or blake3().update_mmap(directory / name).hexdigest() != digest:
            raise ProtocolError("evidence", f"the bundle lists {name}, and does not hold it")


def bundle_files(directory: Path, weights_directory: Path) -> dict[str, list[Path]]:
    """Digest in hex -> where that file of a bundle may be; the manifest comes last. Raises ProtocolError, OSError."""
    found: dict[str, list[Path]] = {}
    for name, digest in _files(read_manifest(directory)).items():  # checked: it must not name a file of ours
        found.setdefault(digest, []).extend((directory / name, weights_directory / Path(name).name))
    return found | {bundle_digest(directory).hex(): [directory / MANIFEST]}


def publish(directory: Path, weights_directory: Path, blobs: BlobStore) -> None:
    """Put a bundle with its weights where everybody can fetch it; the manifest last, so that who finds it finds all."""
    for paths in bundle_files(directory, weights_directory).values():
        if path := next(filter(Path.is_file, paths), None):  # over 2 GB the weights stay out
            blobs.put(path.read_bytes())


def fetch(evidence_hash: bytes, blobs: BlobSource, directory: Path, *, max_bytes: int = 2 << 30) -> None:
    """Write the bundle of this hash into ``directory``. PeerGone where a part of it is not served; ProtocolError where
    what bears this hash is no bundle. Files are held against their digests when the bundle is read."""
    text = blobs.get(evidence_hash.hex())
    if len(text) > MAX_MANIFEST_BYTES:
        raise ProtocolError("evidence", f"a manifest of {len(text)} bytes, at most {MAX_MANIFEST_BYTES} are taken")
    directory.mkdir(parents=True, exist_ok=True)
    (directory / MANIFEST).write_bytes(text)
    total = 0
    for name, digest in _files(read_manifest(directory)).items():
        data = blobs.get(digest)
        total += len(data)
        if total > max_bytes:
            raise ProtocolError("evidence", f"the bundle has more than {max_bytes} bytes")
        path = directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(data)


def _files(data: dict[str, Any]) -> dict[str, str]:
    """Name -> digest of all files, the weights among them: names that a bundle has, and no more than it may have."""
    listed, weights = data.get("files"), data.get("weights")
    if not isinstance(listed, dict) or len(listed) > MAX_FILES + MAX_TENSORS:
        raise ProtocolError("evidence", f"a bundle lists at most {MAX_FILES + MAX_TENSORS} files")
    files = {**listed, f"weights/{weights}.snt": weights}
    for name, digest in files.items():
        if name == MANIFEST or not NAME.fullmatch(name) or not isinstance(digest, str) or not _DIGEST.fullmatch(digest):
            raise ProtocolError("evidence", f"a bundle lists no {name!r:.80} of digest {digest!r:.80}")
    return files
