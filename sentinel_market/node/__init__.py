"""The runtime that workers and verifiers share.

Start at `participant.Participant`, which holds a program's key, connections, `clock` and `pause` file.

- `machine` offers this machine to the network, and decides whether to take a job.
- `job` follows one job: its state on the chain, its messages and its checkpoints.
- `process` computes in child processes, because the main process never builds a model.

`background_loop` is the base of the background threads.
"""
