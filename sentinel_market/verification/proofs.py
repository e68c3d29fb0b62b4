"""Audit keys, and the proofs that verifiers sign with those keys.

1. A worker derives an *audit key* from the lease and from the step's secret, which only the whole step yields. The
   worker's update states the key's address.
2. A verifier's replay yields the same key. The verifier signs its account and the update with that key (`make_proof`).
3. Anybody can check that *proof* without the model (`open_proof`). The proof is of no use to another verifier.

`verification.ledger` compares the proofs with the audits that a job's verifier owes.
"""

from typing import cast

from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import AuditMessage, Signed, UpdateMessage, open_envelope
from sentinel_market.protocol.signing import SigningKey, derive_key, is_signed_by
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError


def derive_audit_key(secret: bytes, job_id: str, worker: LeaseId) -> SigningKey:
    """Return the audit key of a step. Two leases get different keys from the same secret."""
    return derive_key(secret, f"audit/{job_id}/{worker.slot}/{worker.lease}")


def make_proof(verifier: str, update: Signed[UpdateMessage], key: SigningKey | None) -> AuditMessage:
    """Return the message with which a verifier accounts for an update.

    Args:
        verifier: The verifier's checksummed account.
        key: The audit key from the replay, or None if the update has no key.
    """
    signature = None if key is None else key.sign(bytes.fromhex(_digest_proof(verifier, update.digest))).hex()
    return AuditMessage(job=update.message.job, verifier=verifier, update=update.envelope, signature=signature)


def open_proof(proof: AuditMessage) -> Signed[UpdateMessage]:
    """Check an untrusted proof, and return the update. The caller must check that the update's signer holds the lease.

    Raises:
        MalformedError: The proof holds no update of the job, or the signature is not for this verifier and this update.
    """
    signed = open_envelope(proof.update)
    update = signed.message
    if not isinstance(update, UpdateMessage) or update.job != proof.job:
        raise MalformedError("a proof is not about an update of its job")
    digest = _digest_proof(proof.verifier, signed.digest)
    if proof.signature is not None and not is_signed_by(update.audit_key or "", digest, proof.signature):
        raise MalformedError("a proof is not signed with its update's audit key")
    return cast("Signed[UpdateMessage]", signed)


def _digest_proof(verifier: str, update_digest: str) -> str:
    return digest_blob(f"sentinel-market/proof/{verifier}/{update_digest}".encode())
