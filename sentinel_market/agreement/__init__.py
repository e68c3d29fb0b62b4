"""What the verifiers of a job agree on, and how: pure functions, without clock, disk or network."""
