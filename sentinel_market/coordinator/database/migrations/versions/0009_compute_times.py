"""Add the compute time of each lease."""

from alembic import op
from sqlalchemy import BigInteger, Column, String

revision = "0009"
down_revision = "0008"


def upgrade() -> None:
    """Create the table. Earlier updates are not counted."""
    op.create_table(
        "compute_times",
        Column("job", String, primary_key=True),
        Column("lease", String, primary_key=True),
        Column("total_ms", BigInteger),
    )
