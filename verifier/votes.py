"""Count the verifiers' votes for the next record."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from sentinel_market.protocol.market import Domain, RoundRecord
from sentinel_market.protocol.messages import Signed, VoteMessage
from sentinel_market.protocol.signing import collect_signatures
from sentinel_market.runtime.view import JobView


def find_quorum(
    votes: Iterable[Signed[VoteMessage]], view: JobView, domain: Domain
) -> tuple[RoundRecord, list[bytes]] | None:
    """Return a record of this round that enough verifiers have signed, with the signatures as the contract takes them.

    Of several, it is the one with the most steps, and then with the most drops.
    """
    supporters: dict[RoundRecord, list[tuple[str, str]]] = defaultdict(list)
    for vote in votes:
        if vote.message.record.parent == view.plan.parent and view.is_verifier(vote.signer):
            supporters[vote.message.record].append((vote.signer, vote.message.signature))

    threshold = view.job.terms.threshold
    for record in sorted(supporters, key=lambda record: (sum(record.cursors), len(record.dropped)), reverse=True):
        signers = {signer for signer, _ in supporters[record]}
        if sum(not signers.isdisjoint(keys) for keys in view.verifier_keys) >= threshold:  # This check is cheap.
            signatures = collect_signatures(view.verifier_keys, domain.record_digest(record), supporters[record])
            if sum(map(bool, signatures)) >= threshold:
                return record, signatures
    return None
