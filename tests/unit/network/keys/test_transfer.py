"""Rotation, export, import, backup: no key is ever lost, and a stranger's file costs nothing."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from sentinel_market.network.keys import Keystore
from sentinel_market.network.keys.transfer import (
    back_up,
    export_identity,
    import_identity,
    import_key,
    parse_keyfile,
    read_transfer,
    write_private,
)
from sentinel_market.utils.errors import KeystoreError


@pytest.fixture
def keys(tmp_path: Path) -> Keystore:
    store = Keystore(tmp_path / "keys")
    store.create("alice", "pw", light=True)
    return store


def test_an_interrupted_rotation_continues_and_loses_no_key(keys: Keystore, monkeypatch: pytest.MonkeyPatch) -> None:
    first = keys.get("alice").hot
    fresh = keys.next_hot("alice", "pw", light=True)
    assert keys.get("alice").hot == first, "The next key is not registered yet."
    assert keys.next_hot("alice", "pw", light=True).address == fresh.address, "the same key after a crash"

    def killed(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as broken:
        broken.setattr(Path, "replace", killed)
        with pytest.raises(KeyboardInterrupt):
            keys.rotate("alice")
    assert keys.get("alice").hot == first
    retired = keys.rotate("alice")
    assert keys.get("alice").hot == fresh.address
    assert retired.stat().st_mode & 0o077 == 0
    assert list(keys.hot_keys("alice")) == [fresh.address, first]
    assert keys.open_hot("alice", "pw").address == fresh.address
    assert [identity.name for identity in keys.identities()] == ["alice"]


def test_a_wrong_password_makes_no_next_key(keys: Keystore) -> None:
    with pytest.raises(KeystoreError, match="wrong password"):
        keys.next_hot("alice", "no", light=True)
    assert not list(keys.directory.glob("*next*"))


def test_an_identity_is_exported_with_its_retired_keys(keys: Keystore, tmp_path: Path) -> None:
    keys.next_hot("alice", "pw", light=True)
    keys.rotate("alice")
    file = tmp_path / "alice.json"
    write_private(file, export_identity(keys, "alice"))
    assert file.stat().st_mode & 0o077 == 0
    with pytest.raises(KeystoreError, match="exists"):
        write_private(file, {})
    other = Keystore(tmp_path / "other")
    assert import_identity(other, read_transfer(file), file, name=None, password="pw") == keys.get("alice")
    assert other.hot_keys("alice").keys() == keys.hot_keys("alice").keys()
    assert all(path.stat().st_mode & 0o077 == 0 for path in other.directory.iterdir())
    with pytest.raises(KeystoreError, match="exists"):
        import_identity(other, read_transfer(file), file, name=None, password="pw")
    assert (
        import_identity(other, read_transfer(file), file, name="bob", password="pw").account
        == keys.get("alice").account
    )
    with pytest.raises(KeystoreError, match="wrong password"):
        import_identity(other, read_transfer(file), file, name="carol", password="no")
    assert not other.path("carol", "cold").exists(), "nothing of it was written"


def test_a_wallets_keys_become_an_identity(keys: Keystore, tmp_path: Path) -> None:
    other = Keystore(tmp_path / "other")
    for kind in ("cold", "hot"):
        file = keys.path("alice", kind)
        address = import_key(other, read_transfer(file), file, name="wally", kind=kind, password="pw")
        assert address in (keys.get("alice").account, keys.get("alice").hot)
    assert other.get("wally").account == keys.get("alice").account


def test_a_file_of_ethers_js_is_read_and_unknown_fields_are_left_out(keys: Keystore, tmp_path: Path) -> None:
    file = keys.path("alice", "cold")
    content = read_transfer(file)
    crypto = content.pop("crypto")
    crypto["kdfparams"]["N"] = 2**40  # eth-keyfile would take this for "n".
    other = Keystore(tmp_path / "other")
    wallet = content | {"Crypto": crypto, "padding": "x" * 70_000}
    import_key(other, wallet, file, name="wally", kind="cold", password="pw")
    assert other.open_cold("wally", "pw").address == keys.get("alice").account


def test_the_key_of_the_money_cannot_become_the_hot_key(keys: Keystore, tmp_path: Path) -> None:
    other, cold = Keystore(tmp_path / "other"), read_transfer(keys.path("alice", "cold"))
    other.add_key("wally", "cold", cold, password="pw")
    with pytest.raises(KeystoreError, match="cold key"):
        other.add_key("wally", "hot", cold, password="pw")
    with pytest.raises(KeystoreError, match="cold key"):
        other.add_identity("twin", cold=cold, hot=cold, retired=[], password="pw")


def test_both_keys_of_an_identity_have_one_password(keys: Keystore, tmp_path: Path) -> None:
    keys.create("bob", "another", light=True)
    other = Keystore(tmp_path / "other")
    other.add_key("wally", "cold", read_transfer(keys.path("alice", "cold")), password="pw")
    with pytest.raises(KeystoreError, match="wrong password"):
        other.add_key("wally", "hot", read_transfer(keys.path("bob", "hot")), password="another")


def test_a_backup_is_opened_from_what_was_written(keys: Keystore, tmp_path: Path) -> None:
    keys.create("bob", "pw", light=True)
    target = tmp_path / "safe" / "today"
    assert [identity.name for identity in back_up(keys, target, "pw")] == ["alice", "bob"]
    assert sorted(path.name for path in target.iterdir()) == ["alice.json", "bob.json"]
    assert all(path.stat().st_mode & 0o077 == 0 for path in target.iterdir())
    with pytest.raises(KeystoreError, match="exists"):
        back_up(keys, target, "pw")
    with pytest.raises(KeystoreError, match="wrong password"):
        back_up(keys, tmp_path / "other", "no")
    with pytest.raises(KeystoreError, match="no keys in"):
        back_up(Keystore(tmp_path / "nothing"), tmp_path / "third", "pw")


def replace_field(content: dict[str, Any], path: tuple[str, ...], value: object) -> dict[str, Any]:
    copy = json.loads(json.dumps(content))
    parent = copy
    for step in path[:-1]:
        parent = parent[step]
    parent[path[-1]] = value
    return copy


@pytest.mark.parametrize(
    ("path", "value", "part"),
    [
        (("version",), 4, "version 4"),
        (("version",), True, "'version'"),
        (("address",), None, "'address'"),
        (("crypto",), [], "'crypto'"),
        (("crypto", "kdf"), "argon2", "argon2"),
        (("crypto", "kdfparams", "n"), 2**30, "too much work"),
        (("crypto", "kdfparams", "n"), 1000, "no such setting"),
        (("crypto", "kdfparams", "r"), 2**20, "too much work"),
        (("crypto", "kdfparams", "p"), 10**9, "too much work"),
        (("crypto", "kdfparams", "dklen"), 2**31, "dklen"),
        (("crypto", "kdfparams", "salt"), 5, "'salt'"),
        (("crypto", "kdfparams", "salt"), "zz", "'salt' is not hex"),
        (("crypto", "ciphertext"), None, "'ciphertext'"),
        (("crypto", "ciphertext"), "00" * 5, "'ciphertext' is not hex"),
        (("crypto", "cipherparams", "iv"), "00" * 40, "'iv' is not hex"),
    ],
)
def test_a_hostile_keystore_is_refused_before_its_work_is_done(
    keys: Keystore, tmp_path: Path, path: tuple[str, ...], value: object, part: str
) -> None:
    export = export_identity(keys, "alice")
    with pytest.raises(KeystoreError, match=part):
        parse_keyfile(replace_field(export["hot"], path, value), "it")
    other, file = Keystore(tmp_path / "other"), tmp_path / "x.json"
    with pytest.raises(KeystoreError, match=part):
        import_identity(other, replace_field(export, ("hot", *path), value), file, name=None, password="pw")
    with pytest.raises(KeystoreError, match=part):
        import_key(other, replace_field(export["hot"], path, value), file, name="eve", kind="hot", password="pw")
    assert not other.directory.exists()


def test_pbkdf2_has_its_bound_too(keys: Keystore) -> None:
    content = replace_field(export_identity(keys, "alice")["hot"], ("crypto", "kdf"), "pbkdf2")
    with pytest.raises(KeystoreError, match="rounds"):
        parse_keyfile(replace_field(content, ("crypto", "kdfparams", "c"), 10**12), "it")
    with pytest.raises(KeystoreError, match="the prf None"):
        parse_keyfile(replace_field(content, ("crypto", "kdfparams", "c"), 1), "it")


@pytest.mark.parametrize("body", [b"", b"{", b"[]", b"5", b"\xff\xfe", b"[" * 100_000, b"{}" + b" " * (1 << 20)])
def test_a_file_that_is_no_export_is_named(keys: Keystore, tmp_path: Path, body: bytes) -> None:
    file = tmp_path / "x.json"
    file.write_bytes(body)
    with pytest.raises(KeystoreError, match=r"x\.json"):
        import_identity(keys, read_transfer(file), file, name="eve", password="pw")


def test_what_is_no_plain_file_is_named(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    for path in (tmp_path / "pipe", tmp_path, tmp_path / "missing"):
        with pytest.raises(KeystoreError, match="file"):
            read_transfer(path)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=8,
)
FIELDS = [
    ("format",), ("version",), ("name",), ("retired",), ("cold",), ("hot", "crypto"), ("hot", "crypto", "kdfparams"),
    ("hot", "crypto", "kdfparams", "n"), ("hot", "crypto", "mac"), ("cold", "address"),
    ("cold", "crypto", "cipherparams"),
]  # fmt: skip


@given(path=st.sampled_from(FIELDS), value=JSON)
@settings(max_examples=150, suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
def test_any_file_is_either_refused_with_a_message_or_imported_completely(
    keys: Keystore, tmp_path: Path, path: tuple[str, ...], value: object
) -> None:
    file = tmp_path / "x.json"
    data = replace_field(export_identity(keys, "alice"), path, value)
    target = Keystore(tmp_path / f"to-{len(list(tmp_path.iterdir()))}")
    try:
        import_identity(target, data, file, name=None, password="pw")
    except KeystoreError as error:
        assert str(error)
        assert not target.directory.exists() or not list(target.directory.glob("*.json"))
    else:
        assert len(target.identities()) == 1
