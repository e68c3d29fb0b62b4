"""The support code of the chaos campaign. Its guide is the docstring of `tests/e2e/test_chaos.py`."""
