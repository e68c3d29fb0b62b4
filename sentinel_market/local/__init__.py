"""A whole network on this machine: chain, coordinator, workers, verifiers and arbitrators."""
