"""Small models, data and an in-process pipeline, which the benchmarks and the tests share.

Start with `workloads.py` for what is trained, and `pipeline.py` for how a step is computed.
"""
