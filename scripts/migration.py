"""Writes the Alembic revision for a change of `tables.py`: `python -m scripts.migration "What changed"`."""

import re
import subprocess
import sys
from pathlib import Path

from alembic import command
from alembic.script import Script, ScriptDirectory
from sqlalchemy import create_engine

from sentinel_market.coordinator.database.migrations.upgrade import make_config
from tests.support.first_schema import apply_all_revisions


def write_revision(message: str) -> Path:
    """Apply all revisions to an empty database, and write what it still lacks as the next one."""
    with create_engine("sqlite://").begin() as connection:
        config = make_config(connection)
        apply_all_revisions(connection)
        number = int(ScriptDirectory.from_config(config).get_current_head() or 0) + 1
        script = command.revision(config, message, autogenerate=True, rev_id=f"{number:04}")
    assert isinstance(script, Script)
    path = Path(script.path)
    path.write_text(re.sub(r" *# ###.*\n", "", path.read_text()))
    subprocess.run([sys.executable, "-m", "ruff", "format", "--quiet", path], check=True)
    return path


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    print(write_revision(sys.argv[1]))
