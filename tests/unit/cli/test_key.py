"""`sentinel key`, as far as it needs no network."""

import shutil
from pathlib import Path

import pytest

import sentinel_market
from sentinel_market.network.identity import choose_submitter, require_submitter
from sentinel_market.network.keys import Keystore
from sentinel_market.submitter.connection import Connection
from sentinel_market.utils.errors import ConfigError, KeystoreError
from sentinel_market.utils.settings import Settings
from tests.support.command_line import PASSWORD, CommandLine

SECRET = "ac0974bec39a17e36ba4a6b4d238ff944bacb478cbed5efcae784d7bf4f2ff80"
ACCOUNT = "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266"
"""Hardhat's first account, whose key is public."""


@pytest.fixture
def sentinel(tmp_path: Path) -> CommandLine:
    return CommandLine(tmp_path / "home")


def test_a_copy_of_the_keys_and_the_password_is_a_backup(sentinel: CommandLine, tmp_path: Path) -> None:
    identity = sentinel.json("key", "new", "tess", "--light")
    restored = CommandLine(tmp_path / "restored")
    shutil.copytree(sentinel.home / "keys", restored.home / "keys")

    assert restored.json("key", "list") == [{"name": "tess", "account": identity["account"], "hot": identity["hot"]}]
    assert Keystore(restored.home / "keys").open_cold("tess", PASSWORD).address == identity["account"]


@pytest.mark.slow
def test_the_keys_of_other_roles_do_not_pay_for_jobs(sentinel: CommandLine) -> None:
    keystore = Keystore(sentinel.home / "keys")
    for name in ("worker", "verifier", "owner"):
        sentinel("key", "new", name, "--light")
    with pytest.raises(ConfigError, match="--key: owner, verifier, worker"):
        require_submitter(keystore, None)
    assert require_submitter(keystore, "worker").name == "worker"

    sentinel("key", "new", "tess", "--light")
    assert choose_submitter(keystore) == "tess"


def test_an_imported_key_is_encrypted_and_never_overwritten(
    sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sentinel_market.network.keys.keystore.SCRYPT_N", 2)
    keystore = Keystore(sentinel.home / "keys")
    output = sentinel("key", "import", "wallet", answer=f"0x{SECRET}\r\n").output
    assert ACCOUNT in output
    assert SECRET not in output + keystore.path("wallet", "cold").read_text()
    assert choose_submitter(keystore) == "wallet"

    assert "already exists" in sentinel("key", "import", "wallet", answer="1" * 64, code=2).output
    monkeypatch.setattr(keystore, "require_unused", lambda _: None)  # Two commands can both find the name free.
    with pytest.raises(KeystoreError, match="already exists"):
        keystore.import_key("wallet", "1" * 64, PASSWORD)
    assert keystore.open_cold("wallet", PASSWORD).address == ACCOUNT


@pytest.mark.parametrize("answer", ["", ACCOUNT, SECRET[:-1], SECRET * 99, "0" * 64, "f" * 64, "test " * 12])
def test_what_is_no_key_gets_one_line_that_does_not_repeat_it(sentinel: CommandLine, answer: str) -> None:
    [line] = sentinel("key", "import", "wallet", answer=answer, code=2).output.splitlines()
    assert "no private key" in line
    assert SECRET[:8] not in line
    assert not (sentinel.home / "keys").exists()


@pytest.mark.parametrize("arguments", [[SECRET], ["wallet", SECRET]])
def test_a_key_among_the_arguments_is_refused_and_not_repeated(sentinel: CommandLine, arguments: list[str]) -> None:
    output = sentinel("key", "import", *arguments, answer=SECRET, code=2).output
    assert "a name" in output
    assert SECRET[:8] not in output


@pytest.mark.parametrize(
    "line",
    [
        "key new wallet 0x{}",
        "key new wallet {} --json",
        "status 0x{}",
        "send all 0x{}",
        "join {}",
        "job pull 0x{}",
        "tune model data --steps={}",
    ],
)
@pytest.mark.parametrize("secret", [SECRET, SECRET[:-1].upper()])
def test_no_error_or_traceback_repeats_a_pasted_key(sentinel: CommandLine, line: str, secret: str) -> None:
    sentinel("key", "new", "worker", "--light")
    output = sentinel(*line.format(secret).split(), code=2, SENTINEL_DEBUG="1").output
    assert "<hidden" in output
    assert SECRET[8:24] not in output.lower()


def test_a_key_in_a_setting_is_hidden_and_an_address_is_not(sentinel: CommandLine) -> None:
    assert SECRET[8:24] not in sentinel("key", "list", code=2, SENTINEL_LOG_FORMAT=SECRET).output
    assert ACCOUNT in sentinel("key", "new", "wallet", ACCOUNT, SECRET, code=2).output


def test_an_imported_key_never_gets_the_password_beside_it_and_still_opens(
    sentinel: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sentinel_market.network.keys.keystore.SCRYPT_N", 2)
    keystore, settings = Keystore(sentinel.home / "keys"), Settings.from_home(sentinel.home)
    keystore.create("worker", "stored")
    settings.home_password_file.write_text("stored\n")
    (sentinel.home / "other").write_text("also stored\n")
    for variables in (
        {"SENTINEL_PASSWORD": None},
        {"SENTINEL_PASSWORD": "stored"},
        {"SENTINEL_PASSWORD": None, "SENTINEL_PASSWORD_FILE": str(sentinel.home / "other")},
    ):
        assert "SENTINEL_PASSWORD" in sentinel("key", "import", "wallet", answer=SECRET, code=2, **variables).output
        assert not keystore.has("wallet")

    sentinel("key", "import", "wallet", answer=SECRET)
    assert keystore.read_password("worker", settings.password) == "stored"
    monkeypatch.setattr("sentinel_market.submitter.connection.getpass", lambda _: PASSWORD)
    assert Connection("wallet", settings).key.address == ACCOUNT


def test_an_error_in_python_repeats_no_pasted_key() -> None:
    with pytest.raises(ConfigError, match=r"allowed_workers is.*hidden") as caught:
        sentinel_market.tune("tiny", "rows.csv", network=True, budget="5", allowed_workers=["0x" + "3f" * 32])
    assert "3f3f" not in str(caught.value)
