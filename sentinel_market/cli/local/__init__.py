"""A whole network on this machine for one command: chain, coordinator, workers and verifiers."""
