"""Attacks on what a worker computes and publishes, for the simulation, the benchmarks and the tests."""
