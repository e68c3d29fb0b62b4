"""An in-process job with cheating workers, checked by the product's own rules, EMA check, draw and audit.

Start with `simulation.py`. `verifier.py` makes the verifier's decisions, and `table.py` summarizes the runs.
"""
