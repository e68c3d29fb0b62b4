"""Drop the uploads to presigned URLs, and a flag of the event index."""

from alembic import op

revision = "0006"
down_revision = "0005"


def upgrade() -> None:
    op.drop_table("uploads")
    with op.batch_alter_table("index_head", schema=None) as batch_op:
        batch_op.drop_column("is_complete")
