"""Open the coordinator's database, and group its SQL queries into repositories."""

from pathlib import Path

from sentinel_market.coordinator.database.blobs import BlobRepository
from sentinel_market.coordinator.database.engine import DatabaseEngine
from sentinel_market.coordinator.database.jobs import JobRepository
from sentinel_market.coordinator.database.listings import ListingRepository
from sentinel_market.coordinator.database.messages import MessageRepository
from sentinel_market.coordinator.database.migrations.upgrade import require_writable
from sentinel_market.coordinator.database.parts import PartRepository
from sentinel_market.coordinator.database.progress import ProgressRepository
from sentinel_market.coordinator.database.statuses import StatusRepository


class Database:
    """The repositories of one database. Their methods block, and threads may share them.

    Args:
        location: The path of an SQLite file, or a PostgreSQL URL.

    Raises:
        ConfigError: The URL is wrong, or its database cannot be used.
    """

    def __init__(self, location: Path | str) -> None:
        self.engine = DatabaseEngine(location)
        self.jobs = JobRepository(self.engine)
        self.messages = MessageRepository(self.engine)
        self.blobs = BlobRepository(self.engine)
        self.parts = PartRepository(self.engine)
        self.listings = ListingRepository(self.engine)
        self.statuses = StatusRepository(self.engine)
        self.progress = ProgressRepository(self.engine)

    def check_health(self) -> None:
        """Raise DatabaseError unless the database answers and takes writes."""
        with self.engine.begin() as connection:
            require_writable(connection)

    def close(self) -> None:
        """Close the file or the connections."""
        self.engine.close()
