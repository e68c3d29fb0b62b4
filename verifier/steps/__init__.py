"""Whether one step is sound. Start at `tracker.ReplicaTracker.check_next_step`.

| module | what it does |
|---|---|
| `tracker` | follows one replica through a round, and accepts or refuses each step |
| `local_steps` | does so for a replica with local steps |
| `pipeline` | watches a pipeline's local steps and its tensors in the relay, and stops it |
| `ema` | keeps the EMA checks of local steps from round to round |
| `replica` | replays a replica's local steps |
| `collector` | collects and decodes the messages of a step |
| `inbox` | keeps a swarm's messages on the disk |
| `checker` | audits a step if there is a trigger |
| `qualifying` | audits a new worker's first step |
| `proofs` | publishes the proof of each audit |
| `device` | has the devices for replays, and lets two threads take turns on a device |
| `context` | bundles a job's connections, data and model |
"""
