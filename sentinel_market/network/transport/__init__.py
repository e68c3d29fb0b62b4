"""HTTP transport. Start at `client.py`, the coordinator's client. `api.py` has what it shares with the server."""
