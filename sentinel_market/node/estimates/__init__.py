"""The market's estimates, on top of the trainer's. The quote, the workers and the verifier share them.

Start at `machines`, which tells whether a machine can serve a job, and how long a step keeps it busy. It builds on:

- `workload`, the times of transfers, audits and whole jobs, and `swarm`, which overrides those that differ in a swarm.
- `memory`, the peak memory of a worker and of a verifier.

`judges` checks that a cheat could be slashed. `protocol.costs` turns the times into prices.
"""
