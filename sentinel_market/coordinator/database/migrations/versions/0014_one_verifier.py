"""Add the notes on rounds, and index the chain again, because a job now has one verifier."""

from alembic import op
from sqlalchemy import BigInteger, Boolean, Column, String

revision = "0014"
down_revision = "0013"


def upgrade() -> None:
    """Create the table, empty the event index, and stop listing the reports of earlier contracts."""
    op.create_table(
        "round_notes",
        Column("job", String, primary_key=True),
        Column("position", BigInteger, primary_key=True),
        Column("record", String, nullable=False),
        Column("left_out_steps", BigInteger, nullable=False),
        Column("has_findings", Boolean, nullable=False),
    )
    for table in ("index_head", "index_events", "index_totals", "index_jobs"):
        op.execute(f"DELETE FROM {table}")
    op.add_column("index_events", Column("record", String))
    op.execute("UPDATE jobs SET reported_at = NULL")
