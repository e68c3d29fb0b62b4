"""Rename the column of an event's lease to `lease`."""

from alembic import op

revision = "0004"
down_revision = "0003"


def upgrade() -> None:
    with op.batch_alter_table("index_events", schema=None) as batch_op:
        batch_op.alter_column("generation", new_column_name="lease")
