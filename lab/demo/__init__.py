"""`sentinel-lab demo` runs a whole market on this machine, in which a worker cheats and the verifier crashes.

Start with `run.py`. `plan.py` decides who cheats, `figure.py` shows what happens to it, and
`summary.py` checks the outcome against the chain.
"""
