"""`make demo-run`: a whole open run on this machine, with the real commands. Start with `run.py`."""
