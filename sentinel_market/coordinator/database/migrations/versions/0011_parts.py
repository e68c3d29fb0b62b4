"""Add the parts of unfinished uploads."""

from alembic import op
from sqlalchemy import BigInteger, Column, Double, String

revision = "0011"
down_revision = "0010"


def upgrade() -> None:
    """Create the table."""
    op.create_table(
        "parts",
        Column("job", String, primary_key=True),
        Column("role", String, primary_key=True),
        Column("party", String, primary_key=True),
        Column("blob", String, primary_key=True),
        Column("blob_size", BigInteger, primary_key=True),
        Column("start", BigInteger, primary_key=True),
        Column("size", BigInteger, nullable=False),
        Column("digest", String, nullable=False),
        Column("name", String, nullable=False),
        Column("charged_size", BigInteger, nullable=False),
        Column("touched_at", Double, nullable=False),
        Column("locked_until", Double, nullable=False),
    )
