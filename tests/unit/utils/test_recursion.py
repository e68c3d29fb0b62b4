"""A deep JSON of a stranger is an error, and never the end of a process."""

import subprocess
import sys

import pytest

DEEP = """
import json, sys
before = sys.getrecursionlimit()
import {module}
import eth_keyfile, eth_account, web3
assert sys.getrecursionlimit() == before, sys.getrecursionlimit()
for bracket in "[", '{{"a":':
    try:
        json.loads(bracket * 300_000)
    except RecursionError:
        print("refused")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "module",
    [
        "sentinel_market.protocol.signing",
        "sentinel_market.network.keys",
        "sentinel_market.network.chain.client",
        pytest.param("worker.service", marks=pytest.mark.soak),
    ],
)
def test_no_library_raises_the_limit_of_recursion(module: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", DEEP.format(module=module)], capture_output=True, text=True, check=False, timeout=120
    )
    assert done.returncode == 0, done.stderr[-500:]
    assert done.stdout.split() == ["refused", "refused"]
