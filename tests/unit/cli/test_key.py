"""`sentinel key`, as far as it needs no network."""

from __future__ import annotations

from pathlib import Path

import pytest

from sentinel_market.network.identity import choose_submitter
from sentinel_market.network.keys import Keystore
from tests.support.command_line import CommandLine


@pytest.fixture
def sentinel(tmp_path: Path) -> CommandLine:
    return CommandLine(tmp_path / "home")


def test_keys_travel_and_are_backed_up(sentinel: CommandLine, tmp_path: Path) -> None:
    identity, file = sentinel.json("key", "new", "tess", "--light"), tmp_path / "tess.json"
    assert sentinel.json("key", "list") == [{"name": "tess", "account": identity["account"], "hot": identity["hot"]}]
    sentinel("key", "export", "tess", file)
    assert "exists" in sentinel("key", "export", "tess", file, code=2).output
    assert "exists" in sentinel("key", "import", file, code=2).output
    assert sentinel.json("key", "import", file, "--name", "twin")["hot"] == identity["hot"]
    (sentinel.home / "keys" / "half.cold.json").touch()
    assert "the backup would leave it out" in sentinel("key", "backup", tmp_path / "safe", code=2).output
    (sentinel.home / "keys" / "half.cold.json").unlink()
    assert sentinel.json("key", "backup", tmp_path / "safe")["identities"] == ["tess", "twin"]


def test_a_failed_export_leaves_no_file(sentinel: CommandLine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full_disk(_: int) -> None:
        raise OSError(28, "No space left on device")

    sentinel("key", "new", "tess", "--light")
    monkeypatch.setattr("os.fsync", full_disk)
    assert "No space left" in sentinel("key", "export", "tess", tmp_path / "tess.json", code=2).output
    assert list(tmp_path.iterdir()) == [sentinel.home]


def test_the_keys_of_other_roles_do_not_pay_for_jobs(sentinel: CommandLine) -> None:
    for name in ("worker", "verifier", "owner", "tess"):
        sentinel("key", "new", name, "--light")
    assert choose_submitter(Keystore(sentinel.home / "keys")) == "tess"
