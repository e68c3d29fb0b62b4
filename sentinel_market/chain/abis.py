"""The contracts' ABIs as exported by ``scripts/export_abi.mjs``; read once, when first needed."""

from __future__ import annotations

import hashlib
import json
import re
from collections import namedtuple
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, is_dataclass
from functools import cache, cached_property
from importlib import resources
from typing import Any, Final, TypeVar

from sentinel_market.chain.eip712 import keccak256
from sentinel_market.chain.signing import checksum_address
from sentinel_market.errors import ConfigError

T = TypeVar("T")
CONTRACTS: Final = (
    "MarketAccess",
    "Token",
    "MarketParams",
    "StakeVault",
    "JobMarket",
    "SeatRegistry",
    "JobEscrow",
    "EvidenceDesk",
    "CaseEnds",
    "ViolationCourt",
    "CommitteeArbitrator",
)

_LIBRARY: Final = re.compile(r"__([A-Za-z0-9]+)_+")
"""What stands in bytecode for the address of a linked library."""


@dataclass(frozen=True)
class Artifact:
    """One contract: its ABI and, where it was compiled, its creation code."""

    name: str
    abi: list[dict[str, Any]]
    bytecode: str

    def creation_code(self, address_of: Callable[[str], str]) -> str:
        """The creation code with the addresses of the libraries that it calls; ``address_of`` knows them by name."""
        return _LIBRARY.sub(lambda found: address_of(found[1]).removeprefix("0x").lower(), self.bytecode)

    def items(self, kind: str) -> list[dict[str, Any]]:
        """ABI entries of a kind: function, event, error, constructor."""
        return [item for item in self.abi if item["type"] == kind]

    @cached_property
    def digest(self) -> str:
        """SHA-256 over what callers see: functions with their answers, events, errors. Names of arguments are no part
        of it, code neither."""
        lines = sorted(
            f"{item['type']} {signature(item)}"
            f" {','.join(canonical_type(part) for part in item.get('outputs', []))}"
            f" {''.join('1' if part.get('indexed') else '0' for part in item['inputs'])}"
            for item in self.abi
            if item["type"] in ("function", "event", "error")
        )
        return hashlib.sha256("\n".join(lines).encode()).hexdigest()


@cache
def artifact(name: str) -> Artifact:
    """The artifact of one contract."""
    content = _read(f"{name}.json")
    return Artifact(name, content["abi"], content["bytecode"])


@cache
def deployment_plan() -> dict[str, Any]:
    """``deployment.json``: the order, arguments, calls and local parameters of a deployment."""
    return _read("deployment.json")


def signature(item: dict[str, Any]) -> str:
    """``transfer(address,uint256)``: what selectors and topics are hashes of."""
    return f"{item['name']}({','.join(canonical_type(part) for part in item.get('inputs', []))})"


def canonical_type(part: dict[str, Any]) -> str:
    """The ABI type of an input or output, structs written out as tuples."""
    kind: str = part["type"]
    if not kind.startswith("tuple"):
        return kind
    inner = ",".join(canonical_type(member) for member in part["components"])
    return f"({inner}){kind.removeprefix('tuple')}"


@dataclass(frozen=True)
class FunctionCodec:
    """Calldata and answers of one function. Structs come out as named tuples, addresses checksummed.

    web3's own contract objects walk the ABI at every call, which costs a millisecond a value; a dozen agents
    that look at their slots several times a second would spend a core on that.
    """

    selector: bytes
    inputs: tuple[str, ...]
    outputs: tuple[str, ...]
    shape: tuple[Callable[[Any], Any], ...]
    parts: Sequence[dict[str, Any]]
    """The inputs as the ABI has them, with their names."""

    def encode(self, args: Sequence[Any]) -> bytes:
        """Calldata. ConfigError naming a number that does not fit."""
        return self.selector + encoded(self.inputs, args, self.parts)

    def decode(self, data: bytes) -> Any:
        """The answer: the value itself when there is one, else a tuple."""
        from eth_abi.abi import decode

        values = decode(self.outputs, data)
        shaped = tuple(shape(value) for shape, value in zip(self.shape, values, strict=True))
        return shaped[0] if len(shaped) == 1 else shaped


@cache
def function(contract: str, name: str, num_args: int) -> FunctionCodec:
    """The codec of a function; overloads differ in the number of their arguments."""
    found = [
        item
        for item in artifact(contract).items("function")
        if item["name"] == name and len(item["inputs"]) == num_args
    ]
    if len(found) != 1:
        raise LookupError(f"{contract} has {len(found)} functions {name} with {num_args} arguments")
    item = found[0]
    return FunctionCodec(
        selector=keccak256(signature(item).encode())[:4],
        inputs=tuple(canonical_type(part) for part in item["inputs"]),
        outputs=tuple(canonical_type(part) for part in item["outputs"]),
        shape=tuple(_shape(part) for part in item["outputs"]),
        parts=item["inputs"],
    )


def filled(cls: type[T], answer: Any, **others: Any) -> T:
    """A dataclass from the struct that a contract answered: ``numSeats`` there is ``num_seats`` here. ``others``:
    fields that the struct lacks, or that say it in another way."""
    known = [field.name for field in fields(cls)]  # type: ignore[arg-type]
    if hasattr(answer, "_asdict"):
        values = {snake(name): value for name, value in answer._asdict().items()}
    else:  # several answers, in the order of the fields
        values = dict(zip(known, answer, strict=True))
    return cls(**{name: value for name, value in values.items() if name in known} | others)


def snake(name: str) -> str:
    """``slashBadComputeBps`` -> ``slash_bad_compute_bps``."""
    return "".join(f"_{c.lower()}" if c.isupper() else c for c in name)


def bits(mask: int) -> tuple[int, ...]:
    """The numbers of the bits that are set."""
    return tuple(number for number in range(mask.bit_length()) if mask >> number & 1)


def struct(value: Any) -> Any:
    """An argument as the codec takes it: a dataclass has its fields in the order of the Solidity struct."""
    if is_dataclass(value):
        return tuple(struct(getattr(value, field.name)) for field in fields(value))
    return [struct(one) for one in value] if isinstance(value, (list, tuple)) else value


def encoded(types: Sequence[str], args: Sequence[Any], parts: Sequence[dict[str, Any]]) -> bytes:
    """Arguments as bytes. ``types``: canonical, of ``parts``. ConfigError naming a number that does not fit."""
    from eth_abi.abi import encode
    from eth_abi.exceptions import ValueOutOfBounds

    args = struct(args)
    try:
        return encode(types, args)
    except ValueOutOfBounds as exc:
        raise ConfigError(_misfit(parts, args) or str(exc)) from None


def _misfit(parts: Sequence[dict[str, Any]], args: Sequence[Any]) -> str:
    for part, value in zip(parts, args, strict=True):
        if part["type"] == "tuple" and (inner := _misfit(part["components"], value)):
            return inner
        if (bits := re.fullmatch(r"uint(\d+)", part["type"])) and not 0 <= value < 2 ** int(bits[1]):
            return f"{part['name'] or 'a number'} = {value} is out of range: 0 to {2 ** int(bits[1]) - 1}"
    return ""


def _shape(part: dict[str, Any]) -> Callable[[Any], Any]:
    """How a decoded value is turned into what we hand out."""
    kind: str = part["type"]
    if kind.endswith("[]"):
        inner = _shape({**part, "type": kind[:-2]})
        return lambda values: [inner(value) for value in values]
    if kind == "tuple":
        row = namedtuple("row", [member["name"] for member in part["components"]])  # type: ignore[misc]
        shapes = [_shape(member) for member in part["components"]]
        return lambda values: row(*[shape(value) for shape, value in zip(shapes, values, strict=True)])
    if kind == "address":
        return lambda value: checksum_address(bytes.fromhex(value[2:]))
    return lambda value: value


def _read(file: str) -> dict[str, Any]:
    text = (resources.files("sentinel_market.chain") / "abi" / file).read_text(encoding="utf-8")
    content: dict[str, Any] = json.loads(text)
    return content
