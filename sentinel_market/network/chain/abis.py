"""Load the ABIs that `make abi` exports, and encode and decode calls. Structs are dicts keyed by field name."""

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache
from importlib import resources
from typing import Any, Final

from eth_abi.abi import decode, encode
from eth_utils.abi import abi_to_signature, collapse_if_tuple, get_aligned_abi_inputs
from hexbytes import HexBytes
from web3 import Web3
from web3.contract.contract import Contract, ContractFunction
from web3.providers import BaseProvider

from sentinel_market.network.manifest import CONTRACTS
from sentinel_market.protocol.signing import to_checksum_address
from sentinel_market.utils.errors import ConfigError

ZERO_ADDRESS: Final = "0x" + "0" * 40
ABI_NAMES: Final = (*CONTRACTS, "Pool")
"""All contracts that a client calls. Each pool has its own address, which the factory knows."""
AbiEntry = Any
"""A function, event, error or parameter in the JSON form of the Solidity compiler."""


@dataclass(frozen=True)
class Artifact:
    """A compiled contract or library.

    Attributes:
        bytecode: In hex. It is empty if another contract deploys this one.
        libraries: The placeholder in the bytecode for the address of each linked library, by the library's name.
    """

    abi: list[AbiEntry]
    bytecode: str
    libraries: Mapping[str, str]

    def list_entries(self, kind: str) -> list[AbiEntry]:
        """Return the entries of one kind: function, event, error or constructor."""
        return [entry for entry in self.abi if entry["type"] == kind]


@cache
def load_artifact(name: str) -> Artifact:
    """Read one of `ABI_NAMES`, or one of their libraries, from the package."""
    content = json.loads((resources.files("sentinel_market.network.chain") / "abi" / f"{name}.json").read_bytes())
    return Artifact(content["abi"], content["bytecode"], content.get("libraries", {}))


@lru_cache(maxsize=128)
def load_contract(name: str, address: str) -> Contract:
    """Return the web3.py object of one of `ABI_NAMES` at an address.

    Building the object is slow, so all clients share it, and it has no connection. Pass its functions to
    `ChainReader.call` or `Transactor.send`.
    """
    return _build_contract_class(name)(Web3.to_checksum_address(address))


@cache
def _build_contract_class(name: str) -> type[Contract]:
    w3 = Web3(BaseProvider(), ens=None)
    # A short id is then padded, so a user gets the contract's "not found" instead of an error from web3.py.
    w3.strict_bytes_type_checking = False
    return w3.eth.contract(abi=load_artifact(name).abi)


@cache
def abi_version() -> str:
    """Return a digest of all functions, events and errors, to detect a deployment that does not fit this program."""
    lines = []
    for name in ABI_NAMES:
        for entry in load_artifact(name).abi:
            if entry["type"] in ("function", "event", "error"):
                outputs = _list_types(entry.get("outputs", []))
                indexed = [parameter.get("indexed") for parameter in entry["inputs"]]
                lines.append(f"{name} {abi_to_signature(entry)} {outputs} {indexed}")
    return hashlib.sha256("\n".join(sorted(lines)).encode()).hexdigest()[:16]


def encode_call(call: ContractFunction) -> HexBytes:
    """Return the calldata of a function with bound arguments."""
    selector = HexBytes(call.selector)
    return HexBytes(selector + _encode_arguments(call.abi, call.args))


def encode_creation(name: str, args: Sequence[Any], libraries: Mapping[str, str] | None = None) -> bytes:
    """Return the data of the transaction that deploys a contract. Raises ConfigError as `require_in_range` does.

    Args:
        libraries: The address of each of `Artifact.libraries`.
    """
    artifact = load_artifact(name)
    bytecode = artifact.bytecode
    for library, address in (libraries or {}).items():
        bytecode = bytecode.replace(artifact.libraries[library], address.removeprefix("0x"))
    code = bytes(HexBytes(bytecode))
    if not args:
        return code
    (constructor,) = artifact.list_entries("constructor")
    require_in_range(constructor, *args)
    return code + _encode_arguments(constructor, args)


def decode_result(call: ContractFunction, data: bytes) -> Any:
    """Return the only result of a function, or a dict if it has several. Raises eth-abi's DecodingError.

    `ContractFunction.call` would take up to three times the CPU, for every job in every block.
    """
    outputs = call.abi["outputs"]
    values = decode_values(outputs, data)
    return values[outputs[0]["name"]] if len(outputs) == 1 else values


def decode_values(parameters: Sequence[AbiEntry], data: bytes) -> dict[str, Any]:
    """Return the values by the names of their parameters. Raises eth-abi's DecodingError."""
    return _name_values(parameters, decode(_list_types(parameters), data))


def bind_in_range(function: ContractFunction, *args: Any) -> ContractFunction:
    """Return the call of a function with a user's arguments. Raises ConfigError as `require_in_range` does."""
    require_in_range(function.abi, *args)
    return function(*args)


def require_in_range(function: AbiEntry, *args: Any) -> None:
    """Check arguments that come from a user, because web3.py's own error is a page long and does not name the field.

    Raises:
        ConfigError: A number, also one inside a struct, does not fit its unsigned type.
    """
    for parameter, value in zip(function["inputs"], args, strict=True):
        _require_value_in_range(parameter, value)


def _require_value_in_range(parameter: AbiEntry, value: Any) -> None:
    kind = parameter["type"]
    if kind == "tuple":
        for member in parameter["components"]:
            _require_value_in_range(member, value[member["name"]])
    elif kind.startswith("uint") and not kind.endswith("[]"):
        highest = 2 ** int(kind.removeprefix("uint")) - 1
        if not 0 <= value <= highest:
            raise ConfigError(f"{parameter['name']} is {value}, but it must be from 0 to {highest}")


def _encode_arguments(function: AbiEntry, args: Sequence[Any]) -> bytes:
    types, values = get_aligned_abi_inputs(function, tuple(args))
    return encode(types, values)


def _list_types(parameters: Sequence[AbiEntry]) -> list[str]:
    return [collapse_if_tuple(parameter) for parameter in parameters]


def _name_values(parameters: Sequence[AbiEntry], values: Sequence[Any]) -> dict[str, Any]:
    pairs = zip(parameters, values, strict=True)
    return {parameter["name"]: _convert_value(parameter, value) for parameter, value in pairs}


def _convert_value(parameter: AbiEntry, value: Any) -> Any:
    """Turn eth-abi's tuples into lists and dicts, and give addresses their checksum."""
    kind = parameter["type"]
    if kind.endswith("[]"):
        element_parameter = parameter | {"type": kind.removesuffix("[]")}
        return [_convert_value(element_parameter, element) for element in value]
    if kind == "tuple":
        return _name_values(parameter["components"], value)
    return to_checksum_address(value) if kind == "address" else value
