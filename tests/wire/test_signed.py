"""Every signed message comes through the wire and through JSON as it was, and nothing else comes through."""

from __future__ import annotations

import json
from dataclasses import fields, replace
from typing import Any

import pytest

from sentinel_market.chain.eip712 import Domain, digest
from sentinel_market.chain.signing import HotKey, check, checksum_address, sign
from sentinel_market.domain import messages
from sentinel_market.domain.messages import RoundMessage, SessionHello, Signed, StepRecord, Typed
from sentinel_market.errors import ProtocolError
from sentinel_market.wire.signed import SIGNATURE_BYTES, from_json, from_wire, message_of, to_json, to_wire

DOMAIN = Domain("JobMarket", "1", 31337, "0x" + "22" * 20)
KEY, STRANGER = HotKey(b"\x01" * 32), HotKey(b"\x02" * 32)
KINDS = [
    one for one in vars(messages).values() if isinstance(one, type) and issubclass(one, Typed) and one is not Typed
]


def example(kind: type[Typed], largest: bool) -> Any:
    def value(name: str) -> object:
        if name.startswith("uint"):
            return 2 ** int(name[4:]) - 1 if largest else 0
        raw = (b"\xff" if largest else b"\0") * 32
        return {"bool": largest, "address": checksum_address(raw[:20]), "bytes32": raw}[name]

    return kind(*(value(name) for name, _ in kind.MEMBERS))


@pytest.mark.parametrize("largest", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_a_message_comes_through_the_wire(kind: type[Typed], largest: bool) -> None:
    signed = sign(KEY, DOMAIN, example(kind, largest))
    assert from_wire(DOMAIN, to_wire(signed), *KINDS) == signed, "whichever kinds it could be of"
    assert check(signed, KEY.address) == signed.message


@pytest.mark.parametrize("largest", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_a_message_comes_through_json(kind: type[Typed], largest: bool) -> None:
    signed = sign(KEY, DOMAIN, example(kind, largest))
    assert from_json(DOMAIN, kind, json.loads(json.dumps(to_json(signed)))) == signed


HELLO = sign(KEY, DOMAIN, SessionHello(1, 2, 3, "0x" + "44" * 20, bytes(32), bytes(32), 5, 6))


def test_bytes_of_another_form_are_refused() -> None:
    data = to_wire(HELLO)
    other = to_wire(sign(KEY, DOMAIN, example(RoundMessage, True)))
    for wrong in (b"", data[:-1], data + b"0", data[4:], bytes(len(data)), other):
        with pytest.raises(ProtocolError) as caught:
            message_of(wrong, SessionHello, StepRecord)
        assert caught.value.code == "message"


def test_who_did_not_sign_is_told_apart() -> None:
    data = to_wire(HELLO)
    for place in range(4, len(data) - SIGNATURE_BYTES):
        changed = bytearray(data)
        changed[place] ^= 1
        with pytest.raises(ProtocolError, match="signature"):
            check(from_wire(DOMAIN, bytes(changed), SessionHello), KEY.address)
    for signed, signer in (
        (HELLO, STRANGER.address),
        (HELLO, ""),
        (replace(HELLO, signer=STRANGER.address), None),
        (replace(HELLO, signature=b"short"), None),
        (from_wire(replace(DOMAIN, chain_id=1), data, SessionHello), KEY.address),
    ):
        with pytest.raises(ProtocolError, match="signature"):
            check(signed, signer)


@pytest.mark.parametrize("name", [one.name for one in fields(SessionHello)])
@pytest.mark.parametrize("value", [None, 1.0, True, [], -1, 2**300, "0x1"])
def test_json_of_another_form_is_refused(name: str, value: object) -> None:
    data: Any = to_json(HELLO)
    data["message"][name] = value
    with pytest.raises((ValueError, TypeError)):
        from_json(DOMAIN, SessionHello, data)


def test_json_with_more_or_less_is_refused() -> None:
    for change in ({"more": 1}, {"slot": None}):
        data: Any = to_json(HELLO)
        data["message"] |= change
        data["message"] = {name: value for name, value in data["message"].items() if value is not None}
        with pytest.raises(ValueError, match="exactly the fields"):
            from_json(DOMAIN, SessionHello, data)


def test_a_signed_message_says_what_was_signed() -> None:
    assert isinstance(HELLO, Signed)
    assert HELLO.digest == digest(DOMAIN, HELLO.message)
