"""Exports, imports and backs up identities, for the `sentinel key` commands.

An *identity* is an account's cold key, which owns the money, with its present and retired hot keys, which sign work.
An export contains the encrypted keys as they are, so only its password protects it. An import may be a
stranger's file. So its form and the cost of its key derivation are checked first, and all keys must open before any is
written.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from sentinel_market.chain.keys.keystore import Identity, Keystore, Kind, decrypt_key
from sentinel_market.utils.errors import KeystoreError
from sentinel_market.utils.files import write_atomically

MANIFEST_FILE: Final = "_manifest.json"
"""The list of a backup's files. No identity can have this name."""
FORMAT: Final = "sentinel identity"
VERSION: Final = 1
MAX_FILE_BYTES: Final = 1 << 20
MAX_RETIRED: Final = 64
MAX_SCRYPT_BYTES: Final = 1 << 29
"""A key derivation may take this much memory. It needs 128 x n x r bytes."""
MAX_ROUNDS: Final = 10_000_000
"""PBKDF2 may take this many iterations."""


def export_identity(keystore: Keystore, name: str) -> dict[str, Any]:
    """Return all encrypted keys of an identity."""
    identity = keystore.get(name)
    present, *retired = keystore.hot_keys(name).values()
    return {
        "format": FORMAT,
        "version": VERSION,
        "name": name,
        "account": identity.account,
        "cold": keystore.read_encrypted(keystore.path(name, "cold"), name),
        "hot": keystore.read_encrypted(present, name),
        "retired": [keystore.read_encrypted(file, name) for file in retired],
    }


def write_private(file: Path, data: Mapping[str, Any]) -> bytes:
    """Write JSON that only its owner can read, and return the bytes. It is atomic, and overwrites no file."""
    body = (json.dumps(data, indent=1) + "\n").encode()
    if os.path.lexists(file):
        raise KeystoreError(f"{file} exists already, and is not overwritten; name another file")
    try:
        with tempfile.TemporaryDirectory(prefix=".export-", dir=file.parent) as folder:
            partial = Path(folder) / file.name
            write_atomically(partial, body)
            partial.rename(file)
    except OSError as error:
        raise KeystoreError(f"cannot write {file}: {error.strerror}; name another place") from None
    return body


def read_transfer(file: Path) -> dict[str, Any]:
    """Read a JSON object from a stranger's file. Raises KeystoreError."""
    try:
        if file.is_dir():
            raise KeystoreError(f"{file} is no file but a folder; if it is a backup, import each of its files")
        if not file.is_file():
            raise KeystoreError(f"{file} is no file; name one that `sentinel key export` or a wallet wrote")
        with file.open("rb") as source:
            body = source.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise KeystoreError(f"cannot read {file}: {error.strerror}") from None
    if len(body) > MAX_FILE_BYTES:
        raise KeystoreError(f"{file} is larger than {MAX_FILE_BYTES} bytes, and no export of keys")
    try:
        content = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise KeystoreError(f"{file} is not JSON: {error}") from None
    if not isinstance(content, dict):
        raise KeystoreError(f"{file} holds no JSON object")
    return content


def import_identity(
    keystore: Keystore, data: Mapping[str, Any], file: Path, *, name: str | None, password: str
) -> Identity:
    """Import an exported identity under `name`, or else under its own name."""
    if data.get("format") != FORMAT or data.get("version") != VERSION:
        raise KeystoreError(
            f"{file} is no export of an identity of version {VERSION}; for a single key say which: --as cold, or hot"
        )
    chosen = data.get("name") if name is None else name
    if not isinstance(chosen, str):
        raise KeystoreError(f"{file} names no identity; give --name")
    retired = data.get("retired", [])
    if not isinstance(retired, list) or len(retired) > MAX_RETIRED:
        raise KeystoreError(f"{file}: 'retired' must be a list of at most {MAX_RETIRED} keystores")
    cold, hot = data.get("cold"), data.get("hot")
    named = {"cold": cold, "hot": hot, **{f"retired[{index}]": key for index, key in enumerate(retired)}}
    for label, content in named.items():
        check_keyfile(content, f"{file}: '{label}'")
    assert isinstance(cold, dict) and isinstance(hot, dict)
    keystore.add_identity(chosen, cold=cold, hot=hot, retired=retired, password=password)
    return keystore.get(chosen)


def import_key(keystore: Keystore, data: Mapping[str, Any], file: Path, *, name: str, kind: Kind, password: str) -> str:
    """Import a wallet's key (Web3 Secret Storage version 3) into an identity, and return its address."""
    check_keyfile(data, str(file))
    return keystore.add_key(name, kind, data, password=password)


def check_keyfile(content: Any, where: str) -> None:
    """Raise KeystoreError unless this is a version 3 keystore whose derivation takes bounded memory and time."""
    original = content
    content = _lowercase_keys(original, depth=3)  # eth-keyfile reads it so, and ethers.js writes "Crypto".
    if _require_field(content, "version", int, where=where) != 3:
        advice = "leave out --as: it is an exported identity" if content.get("format") == FORMAT else "only 3 is read"
        raise KeystoreError(f"{where} is a keystore of version {content['version']}; {advice}")
    _require_field(original, "address", str, where=where)  # The keystore reads this field without eth-keyfile.
    crypto = _require_field(content, "crypto", dict, where=where)
    kdf_params = _require_field(crypto, "kdfparams", dict, where=where)
    kdf = _require_field(crypto, "kdf", str, where=where)
    for key, kind in (("cipher", str), ("ciphertext", str), ("mac", str), ("cipherparams", dict)):
        _require_field(crypto, key, kind, where=where)
    _check_key_derivation(kdf, kdf_params, where)


def _lowercase_keys(content: Any, *, depth: int) -> Any:
    if depth == 0 or not isinstance(content, dict):
        return content
    return {key.lower(): _lowercase_keys(value, depth=depth - 1) for key, value in content.items()}


def _check_key_derivation(kdf: str, params: dict[str, Any], where: str) -> None:
    _require_field(params, "salt", str, where=where)
    if _require_field(params, "dklen", int, where=where) != 32:
        raise KeystoreError(f"{where}: dklen is {params['dklen']}, it must be 32")
    if kdf == "scrypt":
        n = _require_field(params, "n", int, where=where)
        r = _require_field(params, "r", int, where=where)
        p = _require_field(params, "p", int, where=where)
        # n is the cost and must be a power of two. r is the block size, and p the parallelism.
        is_valid = n >= 2 and n.bit_count() == 1 and 1 <= r <= 64 and 1 <= p <= 16
        if not is_valid or 128 * n * r > MAX_SCRYPT_BYTES:
            raise KeystoreError(f"{where} asks scrypt for n = {n}, r = {r}, p = {p}: too much work, or no such setting")
    elif kdf == "pbkdf2":
        if not 1 <= _require_field(params, "c", int, where=where) <= MAX_ROUNDS:
            raise KeystoreError(f"{where} asks pbkdf2 for {params['c']} rounds; at most {MAX_ROUNDS} are done")
    else:
        raise KeystoreError(f"{where} uses the key derivation {kdf!r}; scrypt and pbkdf2 are read")


def _require_field(source: Any, key: str, kind: type, *, where: str) -> Any:
    value = source.get(key) if isinstance(source, dict) else None
    if not isinstance(value, kind) or isinstance(value, bool):
        raise KeystoreError(f"{where} is no keystore of version 3: {key!r} is missing or of another type")
    return value


def back_up(keystore: Keystore, directory: Path, password: str) -> list[Identity]:
    """Export all identities and a manifest into a new folder, and check that each key opens from there."""
    identities = keystore.identities()
    if not identities:
        raise KeystoreError(f"there are no keys in {keystore.directory}; set SENTINEL_HOME to where they are")
    try:
        directory.mkdir(mode=0o700, parents=True)
    except FileExistsError:
        raise KeystoreError(
            f"{directory} exists already; name a new folder, so that no older backup is mixed in"
        ) from None
    except OSError as error:
        raise KeystoreError(f"cannot make {directory}: {error.strerror}") from None
    try:
        entries = [_back_up_identity(keystore, identity, directory, password=password) for identity in identities]
        write_private(directory / MANIFEST_FILE, {"format": FORMAT, "version": VERSION, "identities": entries})
    except BaseException:
        shutil.rmtree(directory)  # Half a backup would look like a whole one.
        raise
    return identities


def _back_up_identity(keystore: Keystore, identity: Identity, directory: Path, *, password: str) -> dict[str, str]:
    file = directory / f"{identity.name}.json"
    body = write_private(file, export_identity(keystore, identity.name))
    written = read_transfer(file)
    for content in (written["cold"], written["hot"], *written["retired"]):
        decrypt_key(content, keystore.path(identity.name, "cold"), password)
    return {
        "name": identity.name,
        "account": identity.account,
        "hot": identity.hot,
        "sha256": hashlib.sha256(body).hexdigest(),
    }
