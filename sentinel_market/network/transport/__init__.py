"""HTTP transport. Start at `client.py`, the coordinator's client. `api.py` is the interface that both sides share."""
