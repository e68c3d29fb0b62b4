"""Drop the reward of each step."""

from alembic import op

revision = "0013"
down_revision = "0012"


def upgrade() -> None:
    """Drop the column, and build its index again."""
    op.drop_index("messages_by_kind", "messages")
    op.drop_column("messages", "reward")
    op.create_index("messages_by_kind", "messages", ["job", "kind", "cursor", "replica", "position", "loss"])
