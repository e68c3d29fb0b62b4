"""Drop the count of left-out steps, which follows from the rounds' messages."""

from alembic import op

revision = "0016"
down_revision = "0015"


def upgrade() -> None:
    """Drop the column."""
    with op.batch_alter_table("round_notes") as table:
        table.drop_column("left_out_steps")
