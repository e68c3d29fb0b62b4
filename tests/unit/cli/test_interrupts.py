"""Ctrl-C ends a command, whenever it arrives."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import signal, sys, time
from sentinel_market.network.keys import Keystore
from sentinel_market.cli.main import main

class InterruptedFinalizer:
    def __del__(self):
        signal.raise_signal(signal.SIGINT)

def list_slowly(keystore):
    InterruptedFinalizer()
    time.sleep(20)
    return []

signal.signal(signal.SIGINT, signal.default_int_handler)
Keystore.identities = list_slowly
sys.argv = ["sentinel", "key", "list"]
main()
"""


@pytest.mark.slow
def test_ctrl_c_within_a_finalizer_is_not_lost(tmp_path: Path) -> None:
    environment = os.environ | {"SENTINEL_HOME": str(tmp_path)}
    command = [sys.executable, "-c", PROGRAM]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 130
    assert "Traceback" not in result.stderr
