"""Benchmarks. Run one with `python -m lab.bench.NAME`; `lab/README.md` lists them."""
