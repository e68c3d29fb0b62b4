"""`make real-run`: a pool pays replicated pipelines to train a model on English novels. Start with `run.py`."""
