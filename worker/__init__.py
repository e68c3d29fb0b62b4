"""The worker: it claims a slot, trains its stage, and publishes every update."""
