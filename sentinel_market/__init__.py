"""Sentinel Market: an open market for training neural networks on machines nobody has to trust."""

import sys

if sys.platform == "win32":  # This comes first, because many modules import fcntl.
    sys.exit("Sentinel Market does not run on native Windows; run `wsl --install`, and install it inside WSL2.")
