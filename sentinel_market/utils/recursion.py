"""Keeps Python's recursion limit at its default. Import this module before web3 or eth-account.

Both import py_ecc, which raises the limit to 100,000. Python code would then follow a stranger's deeply nested JSON
that far, and a library's caller would lose its own limit. py_ecc does this only on its first import. So this module
imports it first, and restores the limit.
"""

import sys

_limit = sys.getrecursionlimit()
import py_ecc  # noqa: E402, F401

sys.setrecursionlimit(_limit)
