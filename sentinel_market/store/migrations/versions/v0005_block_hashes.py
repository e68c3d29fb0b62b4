"""The cursor keeps block hashes. An index that has none is read again."""

from __future__ import annotations

import sqlalchemy as sa
from alembic import op

revision = "0005"
down_revision = "0004"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Replace the table of cursors."""
    op.create_table(
        "indexed_blocks",
        sa.Column("block", sa.BigInteger(), primary_key=True, autoincrement=False),
        sa.Column("hash", sa.String(66), nullable=False),
    )
    op.execute("INSERT INTO indexed_blocks SELECT block, '' FROM cursors")
    op.drop_table("cursors")


def downgrade() -> None:
    """Bring it back, empty."""
    op.drop_table("indexed_blocks")
    op.create_table(
        "cursors",
        sa.Column("name", sa.String(32), primary_key=True),
        sa.Column("block", sa.BigInteger(), nullable=False),
    )
