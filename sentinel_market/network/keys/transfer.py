"""Back up and restore identities, for the `sentinel key` commands. A backup has one file, an *export*, for each.

An export has a password of its own, because the home's may be random, and is then lost with the disk. An import is
untrusted: its format and the cost of its key derivation are validated first, and all keys must decrypt before any is
written.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any, Final, Literal, Self

from pydantic import BaseModel, Field, ValidationError, model_validator

from sentinel_market.network.keys.keystore import Identity, Keystore, decrypt_key, encrypt_key
from sentinel_market.train.config.spec import describe_errors
from sentinel_market.utils.errors import KeystoreError
from sentinel_market.utils.files import write_atomically

MAX_FILE_BYTES: Final = 1 << 20
MAX_SCRYPT_BYTES: Final = 1 << 29
"""The memory limit of scrypt, which needs 128 x n x r bytes."""


def _hex_bytes(min_bytes: int, max_bytes: int) -> Any:
    return Field(pattern=f"^([0-9a-fA-F]{{2}}){{{min_bytes},{max_bytes}}}$")


class _Scrypt(BaseModel):
    """The key derivation of our own keys. `n` is its cost, `r` its block size, and `p` its parallelism."""

    dklen: Literal[32]
    salt: str = _hex_bytes(1, 128)
    n: int = Field(ge=2)
    r: int = Field(ge=1, le=64)
    p: int = Field(ge=1, le=16)

    @model_validator(mode="after")
    def _require_bounded_work(self) -> Self:
        if self.n.bit_count() != 1 or 128 * self.n * self.r > MAX_SCRYPT_BYTES:
            raise ValueError("scrypt's n is no power of two, or needs too much memory")
        return self


class _CipherParameters(BaseModel):
    iv: str = _hex_bytes(1, 16)


class _Crypto(BaseModel):
    cipher: Literal["aes-128-ctr"]
    cipherparams: _CipherParameters
    ciphertext: str = _hex_bytes(32, 32)
    kdf: Literal["scrypt"]
    kdfparams: _Scrypt
    mac: str = _hex_bytes(32, 32)


class _Keyfile(BaseModel):
    """An encrypted key in Web3 Secret Storage. Unknown fields are dropped: eth-keyfile would take `N` for `n`."""

    version: Literal[3]
    id: str = Field(max_length=64)
    address: str = _hex_bytes(20, 20)
    crypto: _Crypto


class ExportedIdentity(BaseModel):
    """The content of an export. `retired` has the earlier hot keys."""

    format: Literal["sentinel identity"]
    version: Literal[1]
    name: str
    cold: _Keyfile
    hot: _Keyfile
    retired: list[_Keyfile] = Field(fail_fast=True)


def export_identity(keystore: Keystore, name: str, *, password: str, export_password: str) -> dict[str, Any]:
    """Return all keys of an identity, decrypted with `password` and encrypted with `export_password`."""
    files = [keystore.path(name, "cold"), *keystore.hot_keys(name).values()]
    keys = [decrypt_key(keystore.read_encrypted(file, name), file, password) for file in files]
    cold, hot, *retired = (encrypt_key(key, export_password) for key in keys)
    return {"format": "sentinel identity", "version": 1, "name": name, "cold": cold, "hot": hot, "retired": retired}


def read_export(file: Path) -> ExportedIdentity:
    """Read an untrusted export. Raises KeystoreError or OSError."""
    if not file.is_file():
        raise KeystoreError(f"{file} is not a regular file; of a backup, import each of its files")
    with file.open("rb") as source:
        body = source.read(MAX_FILE_BYTES + 1)
    if len(body) > MAX_FILE_BYTES:
        raise KeystoreError(f"{file} is larger than {MAX_FILE_BYTES} bytes, so it is not a key export")
    try:
        return ExportedIdentity.model_validate_json(body, strict=True)
    except ValidationError as error:
        problem = describe_errors(error)[0]
        raise KeystoreError(f"{file} is not an export ({problem}); write one with `sentinel key backup`") from None


def decrypt_export(exported: ExportedIdentity, file: Path, export_password: str) -> list[bytes]:
    """Return the secrets of the export in `file`, for `Keystore.add_identity`."""
    keyfiles, fix = (exported.cold, exported.hot, *exported.retired), "give the one that was chosen for this file"
    return [decrypt_key(keyfile.model_dump(), file, export_password, fix=fix) for keyfile in keyfiles]


def back_up(keystore: Keystore, directory: Path, *, password: str, export_password: str) -> list[Identity]:
    """Export all identities into a new folder."""
    identities = keystore.identities()
    complete = {keystore.path(identity.name, "cold") for identity in identities}
    if left_out := sorted(set(keystore.directory.glob("*.cold.json")) - complete):
        raise KeystoreError(
            f"{left_out[0]} has no hot key, and the backup would leave it out; move the file to a safe place"
        )
    try:
        directory.mkdir(mode=0o700, parents=True)
    except FileExistsError:
        raise KeystoreError(
            f"{directory} already exists; name a new folder, so that no older backup is mixed in"
        ) from None
    try:
        for identity in identities:
            exported = export_identity(keystore, identity.name, password=password, export_password=export_password)
            write_atomically(directory / f"{identity.name}.json", json.dumps(exported, indent=1) + "\n")
    except BaseException:
        shutil.rmtree(directory)  # Half a backup would look like a whole one.
        raise
    return identities
