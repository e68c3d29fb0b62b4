"""`sentinel-lab demo` runs a whole market on this machine, in which workers cheat and processes crash.

Start with `run.py`. `plan.py` decides who cheats, `figure.py` shows what happens to them, and
`summary.py` checks the outcome against the chain.
"""
