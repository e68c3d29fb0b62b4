"""What workers, verifiers and arbitrators share: their identity, and their view of a job on chain and in its feed."""
