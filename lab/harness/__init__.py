"""What the benchmarks share: their tables, and the count of a step's kernels on a simulated GPU."""
