"""Comparisons of result folders."""

from sentinel_market.train.output.record import RunRecord


def without_card(record: RunRecord) -> dict[str, str]:
    """Return the digests of a result's files but its model card, whose title is the name of the folder."""
    return {name: digest for name, digest in record.files.items() if not name.endswith("README.md")}
