"""Export, import and back up identities, for the `sentinel key` commands.

An export contains the encrypted keys unchanged, so only their password protects it. An import is untrusted: its format
and the cost of its key derivation are validated first, and all keys must decrypt before any is written.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import tempfile
import uuid
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from sentinel_market.network.keys.keystore import Identity, Keystore, Kind, decrypt_key
from sentinel_market.utils.errors import KeystoreError
from sentinel_market.utils.files import write_atomically

FORMAT: Final = "sentinel identity"
VERSION: Final = 1
MAX_FILE_BYTES: Final = 1 << 20
MAX_SCRYPT_BYTES: Final = 1 << 29
"""The memory limit of scrypt, which needs 128 x n x r bytes."""
MAX_ROUNDS: Final = 10_000_000
"""The iteration limit of PBKDF2."""
_CIPHER: Final = "aes-128-ctr"
_PRF: Final = "hmac-sha256"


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


def write_private(file: Path, data: Mapping[str, Any]) -> None:
    """Write JSON atomically with mode 0600. An existing file is never overwritten."""
    body = (json.dumps(data, indent=1) + "\n").encode()
    if os.path.lexists(file):
        raise KeystoreError(f"{file} already exists; name another file")
    try:
        with tempfile.TemporaryDirectory(prefix=".export-", dir=file.parent) as folder:
            partial = Path(folder) / file.name
            write_atomically(partial, body)
            partial.rename(file)
    except OSError as error:
        raise KeystoreError(f"cannot write {file}: {error.strerror}; name another place") from None


def read_transfer(file: Path) -> dict[str, Any]:
    """Read a JSON object from an untrusted file. Raises KeystoreError."""
    try:
        if file.is_dir():
            raise KeystoreError(f"{file} is a directory; if it is a backup, import each of its files")
        if not file.is_file():
            raise KeystoreError(f"{file} is not a regular file; name one that `sentinel key export` or a wallet wrote")
        with file.open("rb") as source:
            body = source.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise KeystoreError(f"cannot read {file}: {error.strerror}") from None
    if len(body) > MAX_FILE_BYTES:
        raise KeystoreError(f"{file} is larger than {MAX_FILE_BYTES} bytes, so it is not a key export")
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
            f"{file} is not an identity export of version {VERSION}; for a single key, add --as cold or --as hot"
        )
    chosen = data.get("name") if name is None else name
    if not isinstance(chosen, str):
        raise KeystoreError(f"{file} names no identity; give --name")
    retired = data.get("retired", [])
    if not isinstance(retired, list):
        raise KeystoreError(f"{file}: 'retired' must be a list of keystores")
    keystore.add_identity(
        chosen,
        cold=parse_keyfile(data.get("cold"), f"{file}: 'cold'"),
        hot=parse_keyfile(data.get("hot"), f"{file}: 'hot'"),
        retired=[parse_keyfile(key, f"{file}: 'retired[{index}]'") for index, key in enumerate(retired)],
        password=password,
    )
    return keystore.get(chosen)


def import_key(keystore: Keystore, data: Mapping[str, Any], file: Path, *, name: str, kind: Kind, password: str) -> str:
    """Import a wallet's key (Web3 Secret Storage version 3) into an identity, and return its address."""
    return keystore.add_key(name, kind, parse_keyfile(data, str(file)), password=password)


def parse_keyfile(content: Any, where: str) -> dict[str, Any]:
    """Validate an untrusted keystore, and return only the fields that its decryption needs.

    Raises:
        KeystoreError: It is not of version 3, or its key derivation would take too much memory or time.
    """
    if _require_field(content, "version", int, where=where) != 3:
        advice = "leave out --as: it is an exported identity" if content.get("format") == FORMAT else "only 3 is read"
        raise KeystoreError(f"{where} is a keystore of version {content['version']}; {advice}")
    # ethers.js writes "Crypto".
    crypto = _require_field(content, "Crypto" if "Crypto" in content else "crypto", dict, where=where)
    kdf = _require_field(crypto, "kdf", str, where=where)
    cipher_params = _require_field(crypto, "cipherparams", dict, where=where)
    if (cipher := _require_field(crypto, "cipher", str, where=where)) != _CIPHER:
        raise KeystoreError(f"{where} uses the cipher {cipher!r:.40}; only {_CIPHER} is supported")
    keyfile = {
        "version": 3,
        "address": _require_hex(content, "address", 20, 20, where=where),
        "crypto": {
            "cipher": cipher,
            "cipherparams": {"iv": _require_hex(cipher_params, "iv", 1, 16, where=where)},
            "ciphertext": _require_hex(crypto, "ciphertext", 32, 32, where=where),
            "kdf": kdf,
            "kdfparams": _parse_kdf_params(kdf, _require_field(crypto, "kdfparams", dict, where=where), where),
            "mac": _require_hex(crypto, "mac", 32, 32, where=where),
        },
    }
    return keyfile | {"id": str(uuid.uuid4())}  # Some wallets need an id to read the file again.


def _parse_kdf_params(kdf: str, params: dict[str, Any], where: str) -> dict[str, Any]:
    if _require_field(params, "dklen", int, where=where) != 32:
        raise KeystoreError(f"{where}: dklen is {params['dklen']}, it must be 32")
    common = {"dklen": 32, "salt": _require_hex(params, "salt", 1, 128, where=where)}
    if kdf == "scrypt":
        n = _require_field(params, "n", int, where=where)
        r = _require_field(params, "r", int, where=where)
        p = _require_field(params, "p", int, where=where)
        # n is the cost and must be a power of two. r is the block size, and p the parallelism.
        is_valid = n >= 2 and n.bit_count() == 1 and 1 <= r <= 64 and 1 <= p <= 16
        if not is_valid or 128 * n * r > MAX_SCRYPT_BYTES:
            raise KeystoreError(f"{where} asks scrypt for n = {n}, r = {r}, p = {p}: too much work, or no such setting")
        return common | {"n": n, "r": r, "p": p}
    if kdf == "pbkdf2":
        if not 1 <= (rounds := _require_field(params, "c", int, where=where)) <= MAX_ROUNDS:
            raise KeystoreError(f"{where} asks pbkdf2 for {rounds} rounds; the limit is {MAX_ROUNDS}")
        if params.get("prf") != _PRF:
            raise KeystoreError(f"{where} uses the prf {params.get('prf')!r:.40}; only {_PRF} is supported")
        return common | {"c": rounds, "prf": _PRF}
    raise KeystoreError(f"{where} uses the key derivation {kdf!r:.40}; only scrypt and pbkdf2 are supported")


def _require_hex(source: dict[str, Any], key: str, min_bytes: int, max_bytes: int, *, where: str) -> str:
    text: str = _require_field(source, key, str, where=where).removeprefix("0x")
    if not re.fullmatch(f"(?:[0-9a-fA-F]{{2}}){{{min_bytes},{max_bytes}}}", text):
        raise KeystoreError(f"{where} is damaged: {key!r} is not hex of the right length; export the key again")
    return text


def _require_field(source: Any, key: str, kind: type, *, where: str) -> Any:
    value = source.get(key) if isinstance(source, dict) else None
    if not isinstance(value, kind) or isinstance(value, bool):
        raise KeystoreError(f"{where} is not a version 3 keystore: {key!r} is missing or has the wrong type")
    return value


def back_up(keystore: Keystore, directory: Path, password: str) -> list[Identity]:
    """Export all identities into a new folder, and check that each key opens from there."""
    identities = keystore.identities()
    complete = {keystore.path(identity.name, "cold") for identity in identities}
    if left_out := sorted(set(keystore.directory.glob("*.cold.json")) - complete):
        raise KeystoreError(
            f"{left_out[0]} has no hot key, and the backup would leave it out; import one with --as hot, or move the "
            "file to a safe place"
        )
    if not identities:
        raise KeystoreError(f"there are no keys in {keystore.directory}; set SENTINEL_HOME to where they are")
    try:
        directory.mkdir(mode=0o700, parents=True)
    except FileExistsError:
        raise KeystoreError(
            f"{directory} already exists; name a new folder, so that no older backup is mixed in"
        ) from None
    except OSError as error:
        raise KeystoreError(f"cannot make {directory}: {error.strerror}") from None
    try:
        for identity in identities:
            file = directory / f"{identity.name}.json"
            write_private(file, export_identity(keystore, identity.name))
            written = read_transfer(file)
            for content in (written["cold"], written["hot"], *written["retired"]):
                decrypt_key(content, keystore.path(identity.name, "cold"), password)
    except BaseException:
        shutil.rmtree(directory)  # Half a backup would look like a whole one.
        raise
    return identities
