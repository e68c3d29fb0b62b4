"""`make real-run`: a pool pays a swarm to train a model on English novels for an hour. Start with `run.py`."""
