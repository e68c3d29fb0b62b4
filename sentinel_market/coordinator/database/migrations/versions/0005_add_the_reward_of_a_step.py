"""Add the reward of a step."""

import sqlalchemy as sa
from alembic import op

revision = "0005"
down_revision = "0004"


def upgrade() -> None:
    with op.batch_alter_table("messages", schema=None) as batch_op:
        batch_op.add_column(sa.Column("reward", sa.BigInteger(), nullable=True))
        batch_op.drop_index(batch_op.f("messages_by_kind"))
        batch_op.create_index(
            "messages_by_kind", ["job", "kind", "cursor", "replica", "position", "loss", "reward"], unique=False
        )
