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


@pytest.fixture
def with_password(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> tuple[object, ...]:
    """The option with the password of a backup."""
    monkeypatch.setattr("sentinel_market.network.keys.keystore.SCRYPT_N", 16)
    file = tmp_path_factory.mktemp("password") / "file"
    file.write_text("remembered\n")
    return "--password-file", file


def test_keys_travel_and_are_backed_up(
    sentinel: CommandLine, tmp_path: Path, with_password: tuple[object, ...]
) -> None:
    identity, file = sentinel.json("key", "new", "tess", "--light"), tmp_path / "safe" / "tess.json"
    assert sentinel.json("key", "list") == [{"name": "tess", "account": identity["account"], "hot": identity["hot"]}]
    backup = ("key", "backup", file.parent)
    assert "--password-file" in sentinel(*backup, code=2).output
    (sentinel.home / "keys" / "half.cold.json").touch()
    assert "the backup would leave it out" in sentinel(*backup, *with_password, code=2).output
    (sentinel.home / "keys" / "half.cold.json").unlink()
    assert sentinel.json(*backup, *with_password)["identities"] == ["tess"]
    assert "exists" in sentinel("key", "import", file, *with_password, code=2).output
    assert sentinel.json("key", "import", file, "--name", "twin", *with_password)["hot"] == identity["hot"]


def test_a_backup_is_restored_with_only_its_own_password(
    sentinel: CommandLine, tmp_path: Path, with_password: tuple[object, ...]
) -> None:
    identity, fresh = sentinel.json("key", "new", "tess", "--light"), CommandLine(tmp_path / "fresh")
    sentinel("key", "backup", tmp_path / "safe", *with_password)
    fresh("key", "import", tmp_path / "safe" / "tess.json", *with_password, SENTINEL_PASSWORD=None)
    keystore, password = Keystore(fresh.home / "keys"), (fresh.home / "password").read_text().strip()
    assert keystore.open_cold("tess", password).address == identity["account"]
    assert keystore.open_hot("tess", password).address == identity["hot"]


def test_a_home_without_keys_and_a_file_that_is_no_export_are_refused_before_any_password(
    sentinel: CommandLine, tmp_path: Path
) -> None:
    assert "no keys in" in sentinel("key", "backup", tmp_path / "safe", code=2, SENTINEL_PASSWORD=None).output
    sentinel("key", "new", "tess", "--light")
    assert "format is missing" in sentinel("key", "import", sentinel.home / "keys" / "tess.cold.json", code=2).output


def test_a_failed_backup_leaves_no_file(
    sentinel: CommandLine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, with_password: tuple[object, ...]
) -> None:
    def full_disk(_: int) -> None:
        raise OSError(28, "No space left on device")

    sentinel("key", "new", "tess", "--light")
    monkeypatch.setattr("os.fsync", full_disk)
    assert "no space is left" in sentinel("key", "backup", tmp_path / "safe", *with_password, code=2).output
    assert list(tmp_path.iterdir()) == [sentinel.home]


def test_the_keys_of_other_roles_do_not_pay_for_jobs(sentinel: CommandLine) -> None:
    for name in ("worker", "verifier", "owner", "tess"):
        sentinel("key", "new", name, "--light")
    assert choose_submitter(Keystore(sentinel.home / "keys")) == "tess"
