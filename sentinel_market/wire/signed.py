"""A signed message on its way: as bytes between programs, as JSON in files and over HTTP.

As bytes: 4 bytes of its EIP-712 type hash, its members packed without padding (big-endian), 65 bytes of signature.
Whoever reads one recovers the signer. In JSON the signer is named, and ``chain.signing.check`` says whether that is so.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass, fields
from functools import cache, lru_cache
from struct import Struct
from typing import Any, cast, get_type_hints

from sentinel_market.chain.eip712 import Domain, digest, members, type_hash
from sentinel_market.chain.signing import checksum_address, recover
from sentinel_market.domain.merkle import address_bytes
from sentinel_market.domain.messages import M, Signed, Typed
from sentinel_market.errors import ProtocolError

SIGNATURE_BYTES = 65


def _integer(value: bytes) -> int:
    return int.from_bytes(value, "big")


_FORMATS = {
    "bool": "?",
    "uint8": "B",
    "uint32": "I",
    "uint64": "Q",
    "uint128": "16s",
    "uint256": "32s",
    "bytes32": "32s",
}
_CONVERTED: dict[str, tuple[Callable[[Any], bytes], Callable[[bytes], Any]]] = {
    "uint128": (lambda value: value.to_bytes(16, "big"), _integer),
    "uint256": (lambda value: value.to_bytes(32, "big"), _integer),
    "address": (address_bytes, checksum_address),
}
"""Types that ``struct`` knows as bytes only: to bytes, and back."""


@dataclass(frozen=True, slots=True)
class _Packing:
    """How a message class is packed: compiled once a class. ``converted``: index of a member, to bytes, and back."""

    struct: Struct
    head: bytes
    converted: tuple[tuple[int, Callable[[Any], bytes], Callable[[bytes], Any]], ...]


@cache
def _packing(kind: Any) -> _Packing:
    types = [name for name, _ in kind.MEMBERS]
    formats = "".join("20s" if name == "address" else _FORMATS[name] for name in types)
    converted = tuple((index, *_CONVERTED[name]) for index, name in enumerate(types) if name in _CONVERTED)
    return _Packing(Struct(f">4s{formats}{SIGNATURE_BYTES}s"), type_hash(kind)[:4], converted)


def to_wire(signed: Signed[Typed]) -> bytes:
    """For ``from_wire``."""
    how, values = _packing(type(signed.message)), list(members(signed.message))  # type: ignore[arg-type]
    for index, pack, _ in how.converted:
        values[index] = pack(values[index])
    return how.struct.pack(how.head, *values, signed.signature)


def message_of(data: bytes, *kinds: type[M]) -> M:
    """A stranger's message of one of these kinds; nobody has looked at its signature. ProtocolError("message")."""
    for kind in kinds:
        how = _packing(kind)  # type: ignore[arg-type]
        if data[:4] == how.head and len(data) == how.struct.size:
            return cast(M, _unpacked(data, kind))  # type: ignore[arg-type]
    names = " or ".join(kind.__name__ for kind in kinds)
    raise ProtocolError("message", f"{len(data)} bytes are no signed {names}")


@lru_cache(maxsize=4096)
def _unpacked(data: bytes, kind: Any) -> Any:
    """Cached: what is read when it arrives is read again where it counts."""
    how = _packing(kind)
    values = list(how.struct.unpack(data)[1:-1])
    for index, _, unpack in how.converted:
        values[index] = unpack(values[index])
    return kind(*values)


def from_wire(domain: Domain, data: bytes, *kinds: type[M]) -> Signed[M]:
    """From a stranger, signed by whomever. ProtocolError: message, signature."""
    message, signature = message_of(data, *kinds), data[-SIGNATURE_BYTES:]
    hashed = digest(domain, message)
    return Signed(message, hashed, signature, recover(hashed, signature))


@cache
def _types(cls: Any) -> dict[str, Any]:
    return get_type_hints(cls)


def record_to_json(record: Any) -> dict[str, object]:
    """A flat dataclass as strings, integers and booleans."""
    return {
        k: v.hex() if isinstance(v, bytes) else repr(v) if isinstance(v, float) else v
        for k, v in asdict(record).items()
    }


def record_from_json(cls: Any, data: object) -> Any:
    """The inverse, of a stranger's JSON: every field is there and of its type, nothing else is. Raises ValueError,
    TypeError."""
    if not isinstance(data, dict) or set(data) != {f.name for f in fields(cls)}:
        raise ValueError(f"{cls.__name__} has exactly the fields {[f.name for f in fields(cls)]}")
    values: dict[str, object] = {}
    for name, value in data.items():
        kind = _types(cls)[name]
        if type(value) is not (kind if kind in (int, bool) else str):
            raise ValueError(f"{cls.__name__}.{name} = {value!r:.80} is no {kind.__name__}")
        values[name] = bytes.fromhex(str(value)) if kind is bytes else kind(value)
    return cls(**values)


def to_json(signed: Signed[Typed]) -> dict[str, object]:
    """For ``from_json``: message, signature and signer."""
    return {
        "message": record_to_json(signed.message),
        "signature": signed.signature.hex(),
        "signer": signed.signer,
    }


def from_json(domain: Domain, kind: type[M], data: Any) -> Signed[M]:
    """From a stranger; whether the signer signed it is not looked at. Raises ValueError, TypeError, KeyError."""
    if not isinstance(data["signer"], str):
        raise ValueError("signer must be an address")
    message: M = record_from_json(kind, data["message"])
    return Signed(message, digest(domain, message), bytes.fromhex(data["signature"]), data["signer"])
