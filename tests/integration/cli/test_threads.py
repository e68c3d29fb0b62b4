"""The command shares the machine's cores with other programs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path


def test_the_threads_of_torch_sleep_while_they_wait(tmp_path: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "OMP_WAIT_POLICY"}
    environment["OMP_DISPLAY_ENV"] = "VERBOSE"  # OpenMP prints its settings when torch loads it
    command = [sys.executable, "-m", "sentinel_market", "generate", str(tmp_path), "Hello"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert "GOMP_SPINCOUNT = '0'" in done.stderr
