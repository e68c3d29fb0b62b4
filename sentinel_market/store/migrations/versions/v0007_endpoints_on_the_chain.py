"""Seats announce their endpoints on chain, so that table goes."""

from __future__ import annotations

from alembic import op

revision = "0007"
down_revision = "0006"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Drop the table. There is no downgrade: its rows cannot be restored."""
    op.drop_table("endpoints")
