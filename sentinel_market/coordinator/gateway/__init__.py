"""Protect the coordinator and its RPC node from unauthenticated clients.

`connections.py` limits the sockets, and `middleware.py` and `gateway.py` limit the requests. The JSON-RPC relay and
the faucet are here too, because anybody may use them. Start reading at `gateway.py`.
"""
