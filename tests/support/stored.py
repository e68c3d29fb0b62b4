"""The archives in `tests/vectors`, which `scripts/release_files.py` had each release write.

If a test of an archive fails, change the code, and never the archive: users have such files.
"""

import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from tests.support.variants import soak

VECTORS = Path(__file__).parents[1] / "vectors"
_RELEASES_IN_CI = ("0.28.0", "0.29.0", "0.30.0")
"""CI has no time for the slow tests of every release, so it takes the oldest, whose files differ most from today's."""


def list_archives(part: str) -> list[str]:
    """Return the names of all releases' archives of a part, so that a new archive is tested without an edit."""
    names = sorted(path.stem for path in VECTORS.glob(f"{part}-*.zip"))
    assert names, f"{VECTORS} has no archive {part}"
    return names


def soak_later_releases(names: Iterable[str]) -> list[Any]:
    """Return a slow test's case for each name of an archive, or of a folder in it. Later releases need `make soak`."""
    return [name if name.partition("/")[0].endswith(_RELEASES_IN_CI) else soak(name) for name in names]


def unpack_archive(name: str, folder: Path) -> Path:
    shutil.unpack_archive(VECTORS / f"{name}.zip", folder)
    return folder


def read_files(folder: Path) -> dict[Path, bytes | None]:
    """Return the content of each file below a folder, and None for each subfolder."""
    return {path.relative_to(folder): path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}
