"""The readers of single cells of a table."""

import pytest

from sentinel_market.train.data.errors import DropRowError
from sentinel_market.train.data.parsing.cells import require_valid_characters


@pytest.mark.parametrize("cell", [{"city": ["a\0"]}, {"a\0": 1}, [{"city": "\ud83d"}]])
def test_broken_characters_are_found_inside_lists_and_objects(cell: object) -> None:
    with pytest.raises(DropRowError, match="NUL"):
        require_valid_characters(cell)
