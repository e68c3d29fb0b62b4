"""The first schema. Databases with a lower revision number cannot be migrated."""

revision = "0008"
down_revision = None


def upgrade() -> None:
    """Do nothing, because a new database is created from `tables.py`."""
