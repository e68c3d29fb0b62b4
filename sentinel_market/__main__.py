"""``python -m sentinel_market``: the command ``sentinel``."""

import sys
from pathlib import Path

# `-m` puts the current folder first on the import path, where a user's file such as datasets.py would hide a library.
if not sys.flags.safe_path and Path(sys.path[0]) != Path(__file__).parents[1]:
    del sys.path[0]

from sentinel_market.cli.main import main

main()
