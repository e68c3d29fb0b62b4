"""Drop the uploads to presigned URLs."""

from alembic import op

revision = "0006"
down_revision = "0005"


def upgrade() -> None:
    op.drop_table("uploads")
