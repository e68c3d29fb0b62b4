"""The HTTP interface that the coordinator and its clients share: limits, access tokens and JSON bodies.

There is no login. A client signs its own access token, `ACCOUNT.TIME.SIGNATURE`, and sends it as a bearer token.
"""

import re
from dataclasses import dataclass
from typing import Annotated, Final

from blake3 import blake3
from pydantic import Field

from sentinel_market.engine.config.spec import Digest
from sentinel_market.protocol.market import Address, Domain
from sentinel_market.protocol.messages import MAX_MESSAGE_BYTES
from sentinel_market.protocol.signing import SigningKey, recover, to_checksum_address
from sentinel_market.utils.blobs import JsonModel
from sentinel_market.utils.errors import MalformedError

TOKEN_SECONDS: Final = 15 * 60
"""The maximum difference between an access token's signing time and the coordinator's clock."""
MAX_WAIT_SECONDS: Final = 50.0
"""The maximum duration of a long poll."""
KEEP_ALIVE_SECONDS: Final = 75
"""How long an idle connection stays open. Listings are renewed every minute, so a renewal needs no TLS handshake."""
MAX_SPEED_TEST_BYTES: Final = 4 << 20
MIN_BYTES_PER_SECOND: Final = 16 * 1024
"""The minimum average throughput, below which both sides abort a transfer."""
MIN_PART_BYTES: Final = 2 << 20
"""A part of an upload has at least this size, unless it closes a gap."""
MAX_PART_BYTES: Final = 32 << 20
KEEP_PARTS_SECONDS: Final = 86_400
"""An unfinished upload or download is deleted once it has been idle this long."""
JOIN_WAIT_SECONDS: Final = 20
"""A request that completes an upload waits at most this long while the parts are joined."""
MAX_PAGE_MESSAGES: Final = 512
MAX_PAGE_BYTES: Final = 2 * MAX_MESSAGE_BYTES + 4096
"""The size limit of a `FeedResponse`. Quoting can double the text of a message."""
UNKNOWN_BLOCK: Final = 2**53 - 1
"""As `FeedResponse.changed_block`, this says that the job may change in any block."""
MAX_STATUS_BYTES: Final = 4096
MAX_REPORTED_JOBS: Final = 4096

_TOKEN_PATTERN = re.compile(r"0x([0-9a-fA-F]{40})\.([0-9]{1,12})\.([0-9a-f]{130})")


@dataclass(frozen=True)
class AccessToken:
    """A parsed access token: the address of the key that signed it, and the account for which it claims to act."""

    signer: str
    account: str


def sign_access_token(key: SigningKey, domain: Domain, account: str, *, now: float) -> str:
    """Return an access token. It is valid only for this chain and this deployment."""
    signed_at = int(now)
    return f"{account}.{signed_at}.{key.sign(_digest_token(domain, account, signed_at)).hex()}"


def parse_access_token(token: str, domain: Domain, *, now: float) -> AccessToken:
    """Parse an untrusted access token. A token for another deployment yields a random signer, which has no rights.

    Raises:
        MalformedError: The text is not an access token, or the token has expired.
    """
    match = _TOKEN_PATTERN.fullmatch(token)
    if match is None:
        raise MalformedError("the request has no valid access token")
    account = to_checksum_address(bytes.fromhex(match[1]))
    signed_at = int(match[2])
    if abs(now - signed_at) > TOKEN_SECONDS:
        raise MalformedError(
            f"the access token is {abs(now - signed_at):.0f} s off the coordinator's time; one of the clocks is wrong"
        )
    signer = recover(_digest_token(domain, account, signed_at), bytes.fromhex(match[3]))
    return AccessToken(signer, account)


def _digest_token(domain: Domain, account: str, signed_at: int) -> bytes:
    text = f"{domain.chain_id} {domain.court} {account} {signed_at}".lower()
    return blake3(text.encode(), derive_key_context="sentinel-market/access-token/v1").digest()


class FaucetRequest(JsonModel):
    """A request for test tokens. `account` gets the tokens, and both it and `hot_key` get gas."""

    account: Address
    hot_key: Address


class Health(JsonModel):
    """The response of a coordinator that can read the chain and its storage."""

    ok: bool


class UploadState(JsonModel):
    """The state of a multipart upload. If it neither lacks bytes nor is stored, its parts still have to be joined.

    Attributes:
        start: The offset of the first missing byte.
        stop: The offset at which that gap ends. It equals `start` if nothing is missing.
        is_stored: Whether the upload is finished.
    """

    start: Annotated[int, Field(ge=0, lt=2**53)]
    stop: Annotated[int, Field(ge=0, lt=2**53)]
    is_stored: bool = False

    @property
    def lacks_bytes(self) -> bool:
        """Whether a part has to be sent."""
        return self.start < self.stop


class ReportedJobs(JsonModel):
    """A page of the jobs whose feeds hold a report, the most recently reported first. The last page is not full."""

    jobs: Annotated[tuple[Digest, ...], Field(max_length=MAX_REPORTED_JOBS, fail_fast=True)]


class FeedResponse(JsonModel):
    """A page of a feed in JSON.

    Attributes:
        feed_id: The feed's random id. It changes when the coordinator has lost the feed.
        envelopes: The messages, oldest first. Each is a pair of its JSON text and its signature.
        position: The position up to which the feed has been read. It is `after` in the next request.
        more: Whether the feed already has further messages.
        changed_block: The job has had no event on the chain after this block, as far as the coordinator knows.
    """

    feed_id: Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]
    envelopes: Annotated[list[tuple[str, str]], Field(max_length=MAX_PAGE_MESSAGES, fail_fast=True)]
    position: Annotated[int, Field(ge=0, lt=2**53)]
    more: bool
    changed_block: Annotated[int, Field(ge=0, le=UNKNOWN_BLOCK)] = UNKNOWN_BLOCK
