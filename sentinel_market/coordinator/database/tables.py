"""The tables of the coordinator's database.

`party` is a worker's signing key, or the account of any other role. Sizes are in bytes, job ids and digests are hex
digits, and addresses are checksummed.
"""

from typing import Final

from sqlalchemy import BigInteger, Boolean, Column, Double, Index, LargeBinary, MetaData, String, Table, Text

METADATA: Final = MetaData()

JOBS: Final = Table(
    "jobs",
    METADATA,
    Column("job", String, primary_key=True),
    Column("submitter", String, nullable=False),
    Column("feed_id", String, nullable=False),  # Random, so that readers notice when a feed was lost.
    Column("file", LargeBinary),  # The job file, or NULL until it is uploaded.
    Column("is_accepted", Boolean, nullable=False, default=False, index=True),
    Column("reported_at", BigInteger, index=True),  # The Unix time of the newest report, or NULL.
    Column("start_from", String, index=True),  # The job that holds the starting checkpoint until its copy, or NULL.
    Column("start_blobs", Text),  # The digests that are to be copied from that job, separated by spaces.
)

MESSAGES: Final = Table(
    "messages",
    METADATA,
    Column("job", String, primary_key=True),
    Column("position", BigInteger, primary_key=True),  # It counts from 1 in each job, without gaps.
    Column("digest", String, nullable=False),
    Column("signer", String, nullable=False),
    Column("party", String, nullable=False),
    Column("kind", String, nullable=False),
    Column("topic", String),  # Readers select by it.
    Column("replica", BigInteger),
    Column("cursor", BigInteger),  # A worker's cursor, or the steps of a checkpoint.
    Column("loss", BigInteger),  # The training loss of an update, in millionths of a nat.
    Column("blob", String),  # The message keeps this blob from being deleted.
    Column("expires", Boolean, nullable=False),  # If true, the blob is freed once a record has ended its round.
    Column("signature", String, nullable=False),
    Column("text", Text, nullable=False),
    Index("messages_by_digest", "job", "digest", "signer", unique=True),
    Index("messages_by_kind", "job", "kind", "cursor"),
    Index("messages_by_topic", "job", "topic", "position"),
    Index("messages_by_blob", "job", "blob"),
    Index("messages_that_expire", "expires", "job"),
)

COMPUTE_TIMES: Final = Table(
    "compute_times",
    METADATA,
    Column("job", String, primary_key=True),
    Column("lease", String, primary_key=True),  # The text of a `LeaseId`.
    Column("total_ms", BigInteger),
)
"""The sum of `compute_ms` over each lease's updates, so that the web page need not scan a feed."""

ROUND_NOTES: Final = Table(
    "round_notes",
    METADATA,
    Column("job", String, primary_key=True),
    Column("position", BigInteger, primary_key=True),  # The position of the round's message.
    Column("record", String, nullable=False),  # The digest of its record, which may never reach the chain.
    Column("has_findings", Boolean, nullable=False),
)
"""The rounds with a left-out update, a finding or lost flags, so that the web page need not scan a feed."""

BLOBS: Final = Table(
    "blobs",
    METADATA,
    Column("job", String, primary_key=True),
    Column("digest", String, primary_key=True),
    Column("role", String, nullable=False),
    Column("party", String, nullable=False),  # The party that is charged for the blob.
    Column("size", BigInteger, nullable=False),
    Column("stored_at", BigInteger, nullable=False),  # Block time.
)

UPLOADS: Final = Table(
    "uploads",
    METADATA,
    Column("job", String, primary_key=True),
    Column("digest", String, primary_key=True),
    Column("party", String, primary_key=True),
)
"""Every party that has sent all bytes of a stored blob. Digests are public, so only this proves possession."""

PARTS: Final = Table(
    "parts",
    METADATA,
    Column("job", String, primary_key=True),
    Column("role", String, primary_key=True),
    Column("party", String, primary_key=True),
    Column("blob", String, primary_key=True),  # The digest and the size are only the sender's claims.
    Column("blob_size", BigInteger, primary_key=True),
    Column("start", BigInteger, primary_key=True),
    Column("size", BigInteger, nullable=False),
    Column("digest", String, nullable=False),
    Column("name", String, nullable=False),  # Its name in the blob store.
    Column("charged_size", BigInteger, nullable=False),  # It becomes 0 when the joined blob is charged.
    Column("touched_at", Double, nullable=False),  # Unix seconds.
    Column("locked_until", Double, nullable=False),  # The first part holds the lock for joining all of them.
)
"""The parts of unfinished uploads."""

PARTY_USAGE: Final = Table(
    "party_usage",
    METADATA,
    Column("job", String, primary_key=True),
    Column("role", String, primary_key=True),
    Column("party", String, primary_key=True),
    Column("size", BigInteger, nullable=False),
    Column("messages", BigInteger, nullable=False),
)
"""The bytes and the number of messages that each party has stored in a job."""

SUBMITTER_USAGE: Final = Table(
    "submitter_usage",
    METADATA,
    Column("submitter", String, primary_key=True),
    Column("size", BigInteger, nullable=False),  # The sum over all jobs of the submitter.
)

STATUSES: Final = Table(
    "statuses",
    METADATA,
    Column("job", String, primary_key=True),
    Column("key", String, primary_key=True),
    Column("seen_at", Double, nullable=False),  # Unix seconds.
    Column("text", Text, nullable=False),
)

LISTINGS: Final = Table(
    "listings",
    METADATA,
    Column("account", String, primary_key=True),
    Column("role", String, primary_key=True),
    Column("listed_at", BigInteger, nullable=False),  # The first `expires_at`, which orders the listings by age.
    Column("expires_at", BigInteger, nullable=False),
    Column("text", Text, nullable=False),
)
"""The last listing of each account and role. `text` is the JSON of a `Listing`."""

AMOUNT_DIGITS: Final = 48
"""Amounts exceed SQLite's integers. They are stored as this many decimal digits, so that they sort like numbers."""

INDEX_HEAD: Final = Table(
    "index_head",
    METADATA,
    Column("deployment", String, primary_key=True),  # Identifies the chain and the contracts.
    Column("block", BigInteger, nullable=False),
    Column("block_hash", String, nullable=False),
    Column("time", BigInteger, nullable=False),
)
"""One row with the last block of the event index. Without it, the index is built again from the chain."""

INDEX_EVENTS: Final = Table(
    "index_events",
    METADATA,
    Column("id", BigInteger, primary_key=True, autoincrement=False),  # Increases in the order of the chain.
    Column("block", BigInteger, nullable=False, index=True),
    Column("block_hash", String, nullable=False),
    Column("transaction", String, nullable=False),
    Column("time", BigInteger, nullable=False),
    Column("job", String, nullable=False),
    Column("kind", String, nullable=False),
    Column("account", String),
    Column("slot", BigInteger),
    Column("lease", BigInteger),
    Column("amount", String, nullable=False),
    Column("steps", BigInteger, nullable=False),
    Column("case", String, index=True),
    Column("details", Text),  # The JSON of a `Slash` or a `Round`.
    Column("record", String),  # The digest of a `Round`.
    Index("index_events_by_job", "job", "kind", "id"),
)
"""The contracts' events. `protocol.history.Event` explains the columns, and `PAYOUT_LOGS` those without a job."""

INDEX_TOTALS: Final = Table(
    "index_totals",
    METADATA,
    Column("account", String, primary_key=True),
    Column("day", BigInteger, primary_key=True),  # The Unix time of a midnight in UTC, or -1 for all days.
    Column("job", String, primary_key=True),  # Empty for all jobs.
    Column("kind", String, primary_key=True),
    Column("events", BigInteger, nullable=False),
    Column("amount", String, nullable=False),
    Column("steps", BigInteger, nullable=False),
    Index("index_totals_by_amount", "kind", "day", "job", "amount"),
)
"""The sums of an account's events of one kind: for each job, for each day, and in all."""

ARCHIVED_LOGS: Final = Table(
    "archived_logs",
    METADATA,
    Column("deployment", String, primary_key=True),
    Column("block", BigInteger, primary_key=True),
    Column("position", BigInteger, primary_key=True),  # The log's index in its block.
    Column("time", BigInteger, nullable=False),
    Column("log", Text, nullable=False),  # The JSON that eth_getLogs returns.
)
"""The logs that clients look up in old blocks. They outlive a rebuild of the index, since nodes prune them."""

INDEX_JOBS: Final = Table(
    "index_jobs",
    METADATA,
    Column("job", String, primary_key=True),
    Column("number", BigInteger, nullable=False, index=True),
    Column("state", Text),  # The JSON of a `Job`, or NULL until it is read from the contract.
    Column("stale_at", BigInteger, index=True),  # The block time from which it must be read again.
)
"""The state of each job. If `Job` changes, a revision must empty `index_head`, so that the states are read again."""
