"""The archives in `tests/vectors`, which `scripts/release_files.py` had each release write.

If a test of an archive fails, change the code, and never the archive: users have such files.
"""

import shutil
from pathlib import Path

VECTORS = Path(__file__).parents[1] / "vectors"


def list_archives(part: str) -> list[str]:
    """Return the names of all releases' archives of a part, so that a new archive is tested without an edit."""
    names = sorted(path.stem for path in VECTORS.glob(f"{part}-*.zip"))
    assert names, f"{VECTORS} has no archive {part}"
    return names


def unpack_archive(name: str, folder: Path) -> Path:
    shutil.unpack_archive(VECTORS / f"{name}.zip", folder)
    return folder


def read_files(folder: Path) -> dict[Path, bytes | None]:
    """Return the content of each file below a folder, and None for each subfolder."""
    return {path.relative_to(folder): path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}
