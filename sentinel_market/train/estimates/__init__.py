"""Formulas for the time (`workload`) and the peak memory (`memory`) of training. They need no weights."""
