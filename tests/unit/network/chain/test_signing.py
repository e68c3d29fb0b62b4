"""Signatures equal those of eth-keys, and only canonical ones are accepted."""

import pytest
from eth_account import Account
from eth_keys.backends import NativeECCBackend
from eth_keys.datatypes import PrivateKey

from sentinel_market.protocol.signing import CURVE_ORDER, SigningKey, keccak256, recover
from sentinel_market.utils.errors import MalformedError

SECRET = (1).to_bytes(32, "big")
ADDRESS = "0x7E5F4552091A69125d5DfCb7b8C2659029395Bdf"
GENERATOR_X = 0x79BE667EF9DCBBAC55A06295CE870B07029BFCDB2DCE28D959F2815B16F81798
DIGEST = keccak256(b"")
SIGNATURE = bytes.fromhex(
    "03925438bf9bdfed9cb8d9d9467f8fc624f389846f0db71f4f5c84b483077da6"
    "2ca68cb1027ace392bc6a84fe0ba29288aa07942f571f56201dd33c009ee38861c"
)
R = int.from_bytes(SIGNATURE[:32], "big")
S = int.from_bytes(SIGNATURE[32:64], "big")
V = SIGNATURE[64]


def pack(r: int, s: int, v: int) -> bytes:
    return r.to_bytes(32, "big") + s.to_bytes(32, "big") + bytes([v])


def test_a_key_gives_the_known_address_and_signature() -> None:
    key = SigningKey(SECRET)
    assert key.address == ADDRESS
    assert key.sign(DIGEST) == SIGNATURE
    assert recover(DIGEST, SIGNATURE) == ADDRESS


@pytest.mark.parametrize("seed", range(8))
def test_a_signature_equals_that_of_pure_python(seed):
    secret, digest = keccak256(b"secret %d" % seed), keccak256(b"digest %d" % seed)
    reference = PrivateKey(secret, NativeECCBackend())
    v, r, s = reference.sign_msg_hash(digest).vrs
    assert SigningKey(secret).sign(digest) == pack(r, s, 27 + v)
    assert recover(digest, pack(r, s, 27 + v)) == reference.public_key.to_checksum_address()


def test_a_transaction_is_signed_as_by_eth_account_and_without_pure_python(monkeypatch):
    transaction = {"to": ADDRESS, "gas": 21000, "maxFeePerGas": 2, "maxPriorityFeePerGas": 1, "nonce": 0, "chainId": 1}
    expected = Account.sign_transaction(transaction, PrivateKey(SECRET, NativeECCBackend()))
    for method in ("ecdsa_sign", "ecdsa_recover", "private_key_to_public_key"):
        monkeypatch.delattr(NativeECCBackend, method)
    assert SigningKey(SECRET).sign_transaction(transaction) == (expected.raw_transaction, expected.hash.to_0x_hex())


@pytest.mark.parametrize(
    "signature",
    [
        pytest.param(pack(R, CURVE_ORDER - S, 55 - V), id="the twin with a high s"),
        pytest.param(pack(R, S, V - 27), id="v without its offset"),
        pytest.param(pack(0, S, V), id="r is zero"),
        pytest.param(pack(R, 0, V), id="s is zero"),
        pytest.param(pack(CURVE_ORDER + 2, S, V), id="r is above the order"),
        pytest.param(pack(CURVE_ORDER, S, V), id="r is the order"),
        pytest.param(pack(5, S, V), id="r is not on the curve"),
        pytest.param(SIGNATURE[:64], id="too short"),
        pytest.param(SIGNATURE + b"\0", id="too long"),
    ],
)
def test_a_signature_that_is_not_canonical_is_refused(signature: bytes) -> None:
    with pytest.raises(MalformedError):
        recover(DIGEST, signature)


def test_a_signature_of_the_point_at_infinity_is_refused() -> None:
    with pytest.raises(MalformedError):
        recover((1).to_bytes(32, "big"), pack(GENERATOR_X, 1, 27))
