"""The proxy with which benchmarks imitate a home link."""

import socket
import time

from testbed.shaping_proxy import ShapingProxy


def test_bytes_arrive_whole_and_no_sooner_than_the_link_allows() -> None:
    data = bytes(range(256)) * 400
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        ShapingProxy(server.getsockname()[1], uplink=8 * len(data) / 0.2, downlink=1e9, round_trip=0.1) as proxy,
    ):
        began = time.monotonic()
        with socket.create_connection(("127.0.0.1", int(proxy.url.rpartition(":")[2]))) as client:
            client.sendall(data)
            connection, _ = server.accept()
            with connection, connection.makefile("rb") as stream:
                assert stream.read(len(data)) == data

    assert time.monotonic() - began >= 0.1 + 0.2 + 0.05  # The handshake, the bytes and half a round trip.
