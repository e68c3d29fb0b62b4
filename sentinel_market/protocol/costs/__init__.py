"""Estimates the time, memory and pay of a job. The quote, the workers and the verifiers share this arithmetic.

Start with `workload`, which times a step on measured machines. `estimates`, `rates` and `fees` turn times into prices,
and `memory` and `storage` say what has to fit.
"""
