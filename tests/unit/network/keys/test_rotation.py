"""A rotation of the hot key never loses a key."""

from pathlib import Path

import pytest

from sentinel_market.network.keys import Keystore
from sentinel_market.utils.errors import KeystoreError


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
    assert keys.hot_keys("alice") == [fresh.address, first]
    assert keys.open_hot("alice", "pw").address == fresh.address
    assert [identity.name for identity in keys.identities()] == ["alice"]


def test_a_wrong_password_makes_no_next_key(keys: Keystore) -> None:
    with pytest.raises(KeystoreError, match="wrong password"):
        keys.next_hot("alice", "no", light=True)
    assert not list(keys.directory.glob("*next*"))
