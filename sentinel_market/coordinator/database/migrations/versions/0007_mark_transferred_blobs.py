"""Mark the blobs that are charged to another party than their uploader."""

import sqlalchemy as sa
from alembic import op

revision = "0007"
down_revision = "0006"


def upgrade() -> None:
    op.add_column("blobs", sa.Column("is_transferred", sa.Boolean(), nullable=True))
