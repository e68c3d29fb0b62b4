"""The first schema. The revisions before this one belonged to networks with other contracts."""

revision = "0004"
down_revision = None


def upgrade() -> None:
    """Do nothing, because a new database is created from `tables.py`."""
