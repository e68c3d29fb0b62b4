"""The weights after each record. Start at `manager.CheckpointManager`.

| module | what it does |
|---|---|
| `manager` | saves, rebuilds and uploads checkpoints |
| `weights` | tests whether a swarm's weights are damaged |
| `evaluation` | measures the validation loss of a checkpoint |
| `generation` | writes a few texts with a pool's checkpoint, for the web page |
"""
