"""A missing file is told from one that cannot be inspected."""

import re
from pathlib import Path

import pytest

from sentinel_market.utils.files import exists, is_dir, is_file


@pytest.mark.parametrize("inspect", [exists, is_file, is_dir])
def test_a_path_that_cannot_be_inspected_is_not_called_missing(inspect, tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "loop").symlink_to("loop")
    for name in (".", "file", "missing", "file/below", "loop", "zero\0"):
        assert inspect(tmp_path / name) == getattr(tmp_path / name, inspect.__name__)()
    with pytest.raises(OSError, match="too long"):
        inspect(tmp_path / ("x" * 300))


def test_the_product_never_takes_an_error_for_a_missing_file():
    """The methods of `Path` do. SQLAlchemy's queries have a method `exists` too."""
    root = Path(__file__).parents[3]
    for package in ("sentinel_market", "worker", "verifier"):
        for path in (root / package).rglob("*.py"):
            source = path.read_text(encoding="utf-8")
            if "from sqlalchemy" not in source:
                assert not re.findall(r"\.(?:exists|is_file|is_dir)\(\)|Path\.(?:exists|is_file|is_dir),", source), path
