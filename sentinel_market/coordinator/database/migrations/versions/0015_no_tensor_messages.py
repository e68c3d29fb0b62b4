"""Release the blobs of tensor messages, and shorten the index of kinds."""

from alembic import op

revision = "0015"
down_revision = "0014"


def upgrade() -> None:
    """Detach the blobs, which retention then deletes with the rest of their job, and build the index again."""
    op.execute("UPDATE messages SET blob = NULL, expires = false WHERE kind = 'tensor'")
    op.drop_index("messages_by_kind", "messages")
    op.create_index("messages_by_kind", "messages", ["job", "kind", "cursor"])
