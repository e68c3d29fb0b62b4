"""Note the starting checkpoints that are copied after their job's acceptance."""

import sqlalchemy as sa
from alembic import op

revision = "0012"
down_revision = "0011"


def upgrade() -> None:
    """Add two columns to the jobs."""
    op.add_column("jobs", sa.Column("start_from", sa.String()))
    op.add_column("jobs", sa.Column("start_blobs", sa.Text()))
    op.create_index("ix_jobs_start_from", "jobs", ["start_from"])
