"""Amounts and proofs of pay are in the chain's events, so their tables go."""

from __future__ import annotations

from alembic import op

revision = "0006"
down_revision = "0005"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Drop the tables. There is no downgrade: their rows cannot be restored."""
    for table in ("pay_statements", "settlement_leaves", "settlements"):
        op.drop_table(table)
