"""The states that earlier releases' detectors have saved."""

from pathlib import Path

import pytest
import torch

from sentinel_detector import Detector
from tests.support.stored import list_archives, unpack_archive


@pytest.mark.parametrize("archive", list_archives("detector"))
def test_a_stored_state_decides_as_its_release_did(archive: str, tmp_path: Path) -> None:
    unpack_archive(archive, tmp_path)
    stored = torch.load(tmp_path / "next.pt")
    detector = Detector(**stored["options"])

    detector.load_state_dict(torch.load(tmp_path / "detector.pt", map_location="cpu"))

    assert list(detector.banned) == ["banned"]
    for expected in stored["observations"]:
        result = detector.observe(expected["tensor"], stage=1, direction="forward", worker=expected["worker"])
        assert {name: getattr(result, name) for name in expected["decision"]} == expected["decision"]
        assert result.metrics == pytest.approx(expected["metrics"], rel=1e-4)
    assert list(detector.banned) == ["banned", "cheat"]
