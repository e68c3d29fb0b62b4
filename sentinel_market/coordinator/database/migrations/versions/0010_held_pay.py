"""Index the chain again, because jobs and events now have held pay."""

from alembic import op

revision = "0010"
down_revision = "0009"


def upgrade() -> None:
    """Empty the event index. Feeds and blobs stay."""
    for table in ("index_head", "index_events", "index_totals", "index_jobs"):
        op.execute(f"DELETE FROM {table}")
