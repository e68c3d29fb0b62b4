"""The laboratory: the demo, attacks and benchmarks. Start with `README.md`.

The laboratory imports the product. The product never imports the laboratory.
"""
