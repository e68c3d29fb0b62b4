"""Write `docs/lab.md` from the commands themselves: `python -m lab.cli.reference > docs/lab.md`."""

from __future__ import annotations

import sys

from lab.cli.main import cli
from sentinel_market.cli.reference import render_commands

_HEAD = """# The command `sentinel-lab`

`python -m lab.cli.reference > docs/lab.md` writes this page. A test fails when it is out of date.

The [laboratory](../lab/README.md) holds attacks, a simulation and the benchmarks. The product never imports it.
Exit codes and settings are those of [`sentinel`](cli.md).

## Commands
"""


def render() -> str:
    """Return the whole page."""
    return _HEAD + render_commands(cli)


if __name__ == "__main__":
    sys.stdout.write(render())
