"""The modeling files that results carry, which `transformers` runs with `trust_remote_code`."""
