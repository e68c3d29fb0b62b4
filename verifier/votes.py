"""Count the verifiers' votes for the next record."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from sentinel_market.protocol.market import Domain, RoundRecord
from sentinel_market.protocol.messages import Signed, VoteMessage
from sentinel_market.protocol.signing import is_signed_by
from sentinel_market.runtime.view import JobView


def find_quorum(
    votes: Iterable[Signed[VoteMessage]], view: JobView, domain: Domain
) -> tuple[RoundRecord, list[bytes]] | None:
    """Return a record of this round that enough verifiers have signed, with the signatures as the contract takes them.

    Of several, it is the one with the most steps, and then with the most drops.
    """
    terms = view.job.terms
    supporters: dict[RoundRecord, dict[str, Signed[VoteMessage]]] = defaultdict(dict)
    for vote in votes:
        if vote.message.record.parent == view.plan.parent and vote.signer in view.verifier_keys:
            supporters[vote.message.record][view.verifier_keys[vote.signer]] = vote

    for record in sorted(supporters, key=lambda record: (sum(record.cursors), len(record.dropped)), reverse=True):
        if len(supporters[record]) < terms.threshold:
            continue
        digest = domain.record_digest(record)
        signatures = {
            account: bytes.fromhex(vote.message.signature)
            for account, vote in supporters[record].items()
            if is_signed_by(vote.signer, digest, vote.message.signature)
        }
        if len(signatures) >= terms.threshold:
            return record, [signatures.get(account, b"") for account in terms.verifiers]
    return None
