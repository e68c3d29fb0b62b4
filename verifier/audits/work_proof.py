"""Proof that a seat recomputed something: 64 random projections of a tensor that it was not shown.

An auditor projects the frame's output, a co-signer an activation from inside the stage. The projection depends on the
seat and the subject, so a proof cannot be copied. It is linear, so it can be compared with a tolerance for rounding.
"""

from __future__ import annotations

import blake3
import numpy as np
import torch

from sentinel_market.domain.messages import AuditWork
from sentinel_market.evidence.recompute import FrameContent
from sentinel_market.wire.tensors import decode, encode, tensor_hash
from verifier.context import SeatContext

WIDTH = 64


def proof_of(claim: FrameContent, auditor: str, subject: bytes) -> torch.Tensor:
    """fp32 [64]: of an activation, a loss or an outgoing gradient of any shape; of the sketch where a backward has no
    other output (stage 0). Seen as G [ceil(n/64), 64], padded with zeros, it is r G with r = +-1 a row."""
    tensor = claim.output if claim.output is not None else claim.sketch
    assert tensor is not None
    flat = tensor.detach().to(torch.float32).reshape(-1)
    rows = -(-flat.numel() // WIDTH)
    padded = torch.nn.functional.pad(flat, (0, rows * WIDTH - flat.numel())).view(rows, WIDTH)
    key = blake3.blake3(b"sentinel-market audit work 1" + bytes.fromhex(auditor[2:]) + subject)
    bits = np.unpackbits(np.frombuffer(key.digest(length=-(-rows // 8)), dtype=np.uint8), bitorder="little")[:rows]
    return torch.mv(padded.t(), torch.from_numpy(bits.astype(np.float32) * 2 - 1))


def sign_proof(c: SeatContext, step: int, subject: bytes, proof: torch.Tensor) -> tuple[bytes, bytes]:
    """This seat's proof, encoded, and its signature."""
    return encode(proof), c.sign(AuditWork(c.job_id, c.account, step, subject, tensor_hash(proof))).signature


def read_proof(c: SeatContext, seat: str, step: int, subject: bytes, work: bytes, signature: bytes) -> torch.Tensor:
    """The reverse, for the proof of the account ``seat``. ProtocolError unless that seat signed it."""
    proof = decode(work, shape=(WIDTH,))
    c.check_seat(seat, AuditWork(c.job_id, seat, step, subject, tensor_hash(proof)), signature)
    return proof
