"""Python runs this at its start if this folder is in PYTHONPATH. That is how child processes inherit the device."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[3]))

from testbed.simulated_cuda.imports import install_hooks

install_hooks()
