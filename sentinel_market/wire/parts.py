"""Logical messages over gRPC streams in parts of at most 128 KiB: all that gRPC holds of a message before somebody here
has looked at who sends it. Larger parts are not faster, smaller ones cost more CPU."""

from __future__ import annotations

from collections.abc import Iterator

from sentinel_market.errors import ProtocolError
from sentinel_market.wire.relay_pb2 import Part

PART_BYTES = 128 << 10
MIN_BYTES_PER_SECOND = 1 << 18
"""Over a whole message or file: who is slower holds memory for nothing."""
SERVICE = "sentinel.v1.Relay"
WORK = f"/{SERVICE}/Work"
TELL = f"/{SERVICE}/Tell"
FETCH = f"/{SERVICE}/Fetch"
WIRE_VERSION = 7
"""Raise it also when verifiers' proofs change (``Stage.inner_activations``). A verifier serves only workers of its own
version, so verifiers of two versions cannot train together."""

CHANNEL_OPTIONS: tuple[tuple[str, int], ...] = (
    ("grpc.max_receive_message_length", PART_BYTES + 64),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    # How long an attempt to connect may take, whatever its name says; one that is refused is repeated at once. A seat
    # that is busy or far away must not look like one where nobody listens.
    ("grpc.min_reconnect_backoff_ms", 10_000),
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.max_reconnect_backoff_ms", 2_000),
    ("grpc.so_reuseport", 0),
)


def grpc_target(endpoint: str) -> str:
    """What to dial for a stranger's host:port. Without ``dns:///``, gRPC would read ``unix:80`` as a Unix socket."""
    return f"dns:///{endpoint}"


def split(data: bytes) -> Iterator[Part]:
    """The parts of one message; an empty message is one empty part."""
    if len(data) <= PART_BYTES:
        yield Part(data=data)
        return
    for start in range(0, len(data), PART_BYTES):
        yield Part(data=data[start : start + PART_BYTES], more=start + PART_BYTES < len(data))


class Assembler:
    """Puts parts together again. ``limit`` bounds one message in bytes; crossing it is a ProtocolError("size")."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._held = bytearray()  # not a list: many small parts would cost many times their bytes

    def feed(self, part: Part) -> bytes | None:
        """Returns the whole message with its last part, else None."""
        if part.more and not part.data:
            raise ProtocolError("message", "a part that is empty and not the last one")  # endless ones cost memory
        if len(self._held) + len(part.data) > self.limit:
            raise ProtocolError("size", f"a message of over {self.limit} bytes")
        if not self._held and not part.more:
            return part.data
        self._held += part.data
        if part.more:
            return None
        whole = bytes(self._held)
        self._held = bytearray()
        return whole
