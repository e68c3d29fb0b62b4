"""SQL queries on listings.

A listing expires unless its machine renews it, so the live ones show who is online. An expired one is kept for a while,
so that the web page can still show the machine and its name.
"""

from collections.abc import Collection
from typing import Final

from sqlalchemy import case, delete, or_, select, update

from sentinel_market.coordinator.database.engine import DatabaseEngine
from sentinel_market.coordinator.database.tables import LISTINGS
from sentinel_market.protocol.listing import LISTING_SECONDS, Listing

_KEEP_SECONDS: Final = 90 * 86_400
_MAX_SEARCHED: Final = 1000


class ListingRepository:
    """Stores one listing for each account and role. Each method is one transaction. Times are Unix seconds."""

    def __init__(self, engine: DatabaseEngine) -> None:
        self._engine = engine
        # Every machine renews its listing once a minute. Building the statement costs more than running it.
        insert = engine.build_insert(LISTINGS)
        new = insert.excluded
        now = new.expires_at - LISTING_SECONDS
        has_expired = LISTINGS.c.expires_at <= now
        listed_at = case((has_expired, new.expires_at), else_=LISTINGS.c.listed_at)
        changes = {"expires_at": new.expires_at, "text": new.text, "listed_at": listed_at}
        self._upsert = insert.on_conflict_do_update(index_elements=["account", "role"], set_=changes)

    def put(self, listing: Listing, *, expires_at: int) -> None:
        """Insert or renew a listing. A listing that had expired moves to the end of the list."""
        row = {"account": listing.account, "role": listing.role, "text": listing.to_bytes().decode()}
        self._engine.write(self._upsert, {**row, "listed_at": expires_at, "expires_at": expires_at})

    def withdraw(self, account: str, role: str, *, now: int) -> None:
        """Let a listing expire now, if it is current."""
        statement = update(LISTINGS).filter_by(account=account, role=role).where(LISTINGS.c.expires_at > now)
        self._engine.write(statement.values(expires_at=now))

    def find_last(self, accounts: Collection[str]) -> list[tuple[Listing, int]]:
        """Return each listing of these accounts with the time at which it expires or has expired, newest first."""
        query = (
            select(LISTINGS.c.text, LISTINGS.c.expires_at)
            .where(LISTINGS.c.account.in_(list(accounts)))
            .order_by(LISTINGS.c.expires_at.desc())
        )
        rows = self._engine.fetch(query)
        return [(_parse_listing(text), expires_at) for text, expires_at in rows]

    def find_named(self, text: str) -> list[str]:
        """Return the accounts whose name contains this lower-case text, the most recently listed first."""
        query = select(LISTINGS.c.text).where(LISTINGS.c.text.icontains(text, autoescape=True))
        texts = self._engine.fetch_column(query.order_by(LISTINGS.c.expires_at.desc()).limit(_MAX_SEARCHED))
        return [listing.account for listing in map(_parse_listing, texts) if text in listing.name.lower()]

    def list_current(self, *, now: int, limit: int, verifiers: Collection[str]) -> list[Listing]:
        """Return the current listings of these verifiers, and then of all workers, oldest first.

        This also deletes the listings that expired more than `_KEEP_SECONDS` ago.
        """
        is_worker = LISTINGS.c.role == "worker"
        query = (
            select(LISTINGS.c.text)
            .where(LISTINGS.c.expires_at > now, or_(is_worker, LISTINGS.c.account.in_(list(verifiers))))
            .order_by(is_worker, LISTINGS.c.listed_at, LISTINGS.c.account)
            .limit(limit)
        )
        with self._engine.begin() as connection:
            connection.execute(delete(LISTINGS).where(LISTINGS.c.expires_at <= now - _KEEP_SECONDS))
            return [_parse_listing(text) for text in connection.scalars(query)]


def _parse_listing(text: str) -> Listing:
    """Parse a stored listing. One of an earlier protocol version can have further fields."""
    return Listing.model_validate_json(text, extra="ignore")
