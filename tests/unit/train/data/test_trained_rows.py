"""The lists of trained rows that come with the state of a run."""

import random
import zlib
from pathlib import Path

from sentinel_market.train.data.trained_rows import TrainedRows, import_trained


def test_a_decompression_bomb_is_not_imported(tmp_path: Path) -> None:
    (tmp_path / "bomb").write_bytes(zlib.compress(bytes(4 << 20)))
    (tmp_path / "hashes").write_bytes(zlib.compress(random.Random(0).randbytes(2 << 20)))
    import_trained(["bomb", "hashes"], tmp_path)
    assert [path.name for path in TrainedRows(["bomb", "hashes"]).missing] == ["bomb"]
