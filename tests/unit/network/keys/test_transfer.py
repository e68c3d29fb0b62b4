"""Rotation, export, import, backup: no key is ever lost, and a stranger's file costs nothing."""

from __future__ import annotations

import json
import os
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from sentinel_market.network.keys import Identity, Keystore, transfer
from sentinel_market.network.keys.transfer import decrypt_export, read_export
from sentinel_market.utils.errors import KeystoreError

export_identity = partial(transfer.export_identity, password="pw", export_password="own")
back_up = partial(transfer.back_up, password="pw", export_password="own")


def import_identity(keystore: Keystore, file: Path, name: str = "", password: str = "own") -> Identity:
    exported = read_export(file)
    keystore.add_identity(name or exported.name, decrypt_export(exported, file, password), "pw")
    return keystore.get(name or exported.name)


@pytest.fixture
def keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Keystore:
    for cost in ("SCRYPT_N", "SCRYPT_N_LIGHT"):
        monkeypatch.setattr(f"sentinel_market.network.keys.keystore.{cost}", 16)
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
    back_up(keys, tmp_path / "safe")
    file = tmp_path / "safe" / "alice.json"
    other = Keystore(tmp_path / "other")
    assert import_identity(other, file, "alice") == keys.get("alice")
    assert other.hot_keys("alice").keys() == keys.hot_keys("alice").keys()
    assert all(path.stat().st_mode & 0o077 == 0 for path in other.directory.iterdir())
    with pytest.raises(KeystoreError, match="exists"):
        import_identity(other, file, "alice")
    assert import_identity(other, file, "bob").account == keys.get("alice").account
    with pytest.raises(KeystoreError, match="wrong password"):
        import_identity(other, file, "carol", password="pw")
    assert not other.path("carol", "cold").exists(), "nothing of it was written"


def import_data(keystore: Keystore, data: dict[str, Any]) -> None:
    file = keystore.directory.with_suffix(".json")
    file.write_text(json.dumps(data))
    import_identity(keystore, file)


def test_unknown_fields_are_left_out(keys: Keystore, tmp_path: Path) -> None:
    export, other = export_identity(keys, "alice"), Keystore(tmp_path / "other")
    export["cold"]["crypto"]["kdfparams"]["N"] = 2**40  # eth-keyfile would take this for "n".
    import_data(other, export)
    assert other.open_cold("alice", "pw").address == keys.get("alice").account


def test_the_key_of_the_money_cannot_become_the_hot_key(keys: Keystore, tmp_path: Path) -> None:
    export = export_identity(keys, "alice")
    with pytest.raises(KeystoreError, match="cold key"):
        import_data(Keystore(tmp_path / "other"), export | {"hot": export["cold"]})


def test_a_backup_has_every_identity_or_does_not_exist(keys: Keystore, tmp_path: Path) -> None:
    keys.create("bob", "pw", light=True)
    target = tmp_path / "safe" / "today"
    assert [identity.name for identity in back_up(keys, target)] == ["alice", "bob"]
    assert sorted(path.name for path in target.iterdir()) == ["alice.json", "bob.json"]
    assert all(path.stat().st_mode & 0o077 == 0 for path in target.iterdir())
    with pytest.raises(KeystoreError, match="exists"):
        back_up(keys, target)
    with pytest.raises(KeystoreError, match="wrong password"):
        back_up(keys, tmp_path / "other", password="no")


def replace_field(content: dict[str, Any], path: tuple[str, ...], value: object) -> dict[str, Any]:
    copy = json.loads(json.dumps(content))
    parent = copy
    for step in path[:-1]:
        parent = parent[step]
    parent[path[-1]] = value
    return copy


@pytest.mark.parametrize(
    ("path", "value"),
    [
        (("version",), 4),
        (("address",), None),
        (("crypto",), []),
        (("crypto", "kdf"), "argon2"),
        (("crypto", "kdfparams", "n"), 2**30),
        (("crypto", "kdfparams", "n"), 1000),
        (("crypto", "kdfparams", "r"), 2**20),
        (("crypto", "kdfparams", "p"), 10**9),
        (("crypto", "kdfparams", "dklen"), 2**31),
        (("crypto", "kdfparams", "salt"), "zz"),
        (("crypto", "kdfparams"), {"dklen": 32, "salt": "00", "prf": "hmac-sha256", "c": 10**12}),
        (("crypto", "ciphertext"), "00" * 5),
        (("crypto", "cipherparams", "iv"), "00" * 40),
    ],
)
def test_a_hostile_keystore_is_refused_before_its_work_is_done(
    keys: Keystore, tmp_path: Path, path: tuple[str, ...], value: object
) -> None:
    other = Keystore(tmp_path / "other")
    with pytest.raises(KeystoreError, match=rf"is not an export \(hot\.{path[0]}"):
        import_data(other, replace_field(export_identity(keys, "alice"), ("hot", *path), value))
    assert not other.directory.exists()


@pytest.mark.parametrize("body", [b"", b"{", b"[]", b"5", b"\xff\xfe", b"[" * 100_000, b"{}" + b" " * (1 << 20)])
def test_a_file_that_is_no_export_is_named(keys: Keystore, tmp_path: Path, body: bytes) -> None:
    file = tmp_path / "x.json"
    file.write_bytes(body)
    with pytest.raises(KeystoreError, match=r"x\.json"):
        import_identity(keys, file, "eve")


def test_what_is_no_plain_file_is_named(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    for path in (tmp_path / "pipe", tmp_path, tmp_path / "missing"):
        with pytest.raises(KeystoreError, match="file"):
            read_export(path)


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
    data = replace_field(export_identity(keys, "alice"), path, value)
    target = Keystore(tmp_path / f"to-{len(list(tmp_path.iterdir()))}")
    try:
        import_data(target, data)
    except KeystoreError as error:
        assert str(error)
        assert not target.directory.exists() or not list(target.directory.glob("*.json"))
    else:
        assert len(target.identities()) == 1
