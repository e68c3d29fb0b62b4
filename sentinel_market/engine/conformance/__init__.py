"""The `self_test`, which checks a device against the known digests of `vectors`."""
