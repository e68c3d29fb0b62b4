"""Answers an accusation: recompute the bundle, and co-sign with a proof of that recompute if it convicts."""

from __future__ import annotations

import asyncio
import re
from collections import OrderedDict
from collections.abc import Callable, Iterable
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from google.protobuf.message import DecodeError

from sentinel_market.check.tolerance import Comparison, compare_sketch
from sentinel_market.check.verdict import VerdictKind
from sentinel_market.domain.cross_audit import Fault, FaultKind
from sentinel_market.domain.messages import ViolationReport
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import ProtocolError, SentinelError
from sentinel_market.evidence import (
    AnyBundle,
    Known,
    ReplayResult,
    bundle_digest,
    read_any,
    replay_any,
    share_weights,
    signing_slots,
    unpack,
)
from sentinel_market.evidence.exchange import require_complete
from sentinel_market.evidence.recompute import FrameContent
from sentinel_market.heap import trimmed
from sentinel_market.wire import relay_pb2 as pb
from verifier.audits.work_proof import proof_of, read_proof, sign_proof
from verifier.cases.prosecution import Conviction, Prosecution, accused_worker
from verifier.context import SeatContext
from verifier.work.cpu_meter import CpuMeter
from verifier.work.weights import WeightsStore

BAD_COMPUTE = ViolationKind.BAD_COMPUTE
MAX_BUNDLE_BYTES = 1 << 30
CERTIFICATE_BYTES = 8 << 10
REMEMBERED = 256
"""Bundles for which this seat knows what the proof of each seat must be."""
CLEARLY = 10
"""A frame is clearly right below a tenth of the tolerance, and clearly wrong above ten times the tolerance. Rounding on
another machine cannot change such a verdict."""

OnFault = Callable[[FaultKind, str, int, bytes, bytes], None]
"""(kind, accused seat's account, step, evidence hash, evidence); called in the event loop."""
Keep = Callable[[str, int], int]
"""(account, step) -> base units that it had earned before that step. Raises ProtocolError."""


def is_clearly_wrong(comparisons: Iterable[Comparison]) -> bool:
    """Whether anything that was compared is far beyond its limit."""
    return any(one.error_e6 >= CLEARLY * one.limit_e6 for one in comparisons)


class Cosigner:
    """One a seat. It judges the seat's own accusations, too."""

    def __init__(
        self,
        context: SeatContext,
        weights: WeightsStore,
        prosecution: Prosecution,
        meter: CpuMeter,
        data_hashes: Callable[[int, int], frozenset[bytes]],
        keep: Keep,
        on_fault: OnFault,
    ) -> None:
        """``data_hashes(step, microbatch)``: hashes of the tokens and targets that the job's data gives."""
        self.context = context
        self._weights = weights
        self._prosecution = prosecution
        self._meter = meter
        self._data_hashes = data_hashes
        self._keep = keep
        self._on_fault = on_fault
        self._proofs: OrderedDict[bytes, dict[str, list[torch.Tensor]]] = OrderedDict()
        """Evidence hash -> account -> its proof, from this seat's recomputes in fp32 and in fp64."""

    # ---- co-signing

    def report_of(self, accuse: pb.Accuse, verifier: str) -> ViolationReport:
        """The vote of the account ``verifier``, with ``keep`` as this seat computes it. Raises ProtocolError."""
        held = self.context.holder(accuse.slot, accuse.nonce)
        if held is None:
            raise ProtocolError("accuse", f"slot {accuse.slot} nonce {accuse.nonce} is not in this job")
        case_id = self._prosecution.court.case_id(*accused_worker(self.context.job_id, accuse))
        keep = self._keep(held.account, accuse.step)
        return ViolationReport(case_id, verifier, keep, accuse.evidence_hash, accuse.deadline)

    async def cosign(self, accuser: str, accuse: pb.Accuse) -> pb.Cosignature:
        """This seat's vote and proof. ProtocolError with the reason unless its own recompute convicts."""
        c, evidence = self.context, accuse.evidence_hash
        report = self.report_of(accuse, c.account)
        proof, sure = await self._judge(accuser, accuse)
        if accuser != c.account:
            await asyncio.to_thread(self._store, accuse)
        self._prosecution.convict(Conviction(accused_worker(c.job_id, accuse), report.keep, evidence, sure))
        work, work_signature = sign_proof(c, accuse.step, evidence, proof)
        return pb.Cosignature(signature=c.sign(report).signature, work=work, work_signature=work_signature)

    async def _judge(self, accuser: str, accuse: pb.Accuse) -> tuple[torch.Tensor, bool]:
        """This seat's proof, and whether the accused is clearly wrong. ProtocolError unless the recompute convicts."""
        c, evidence, hashes = self.context, accuse.evidence_hash, self._weights.hashes.get(accuse.step)
        if hashes is None:
            raise ProtocolError("accuse", f"step {accuse.step} is not open here")
        try:
            found = await asyncio.to_thread(self._replay, accuse, hashes[c.stage_of(accuse.slot)])
        except (SentinelError, ValueError, OSError) as error:
            raise ProtocolError("evidence", str(error)[:300]) from error
        clear = all(one.error_e6 * CLEARLY <= one.limit_e6 for one in found.comparisons)
        if found.verdict.kind is VerdictKind.ACCEPT and clear:
            self._on_fault(FaultKind.FALSE_ALARM, accuser, accuse.step, evidence, b"")
        if found.verdict.kind is not VerdictKind.VIOLATION:
            raise ProtocolError("accuse", found.verdict.reason[:300])
        inner = [FrameContent(one, None) for one in found.inner]
        proofs = {seat: [proof_of(one, seat, evidence).nan_to_num() for one in inner] for seat in c.hot_keys}
        self._proofs[evidence] = proofs
        if len(self._proofs) > REMEMBERED:
            self._proofs.popitem(last=False)
        return proofs[c.account][-1], is_clearly_wrong(found.comparisons)

    def _replay(self, accuse: pb.Accuse, weights_hash: bytes) -> ReplayResult:
        """Recompute the bundle (blocking). SentinelError, ValueError, OSError: it is no bundle of this accusation."""
        c = self.context
        with self._meter.section("recompute"), trimmed(len(accuse.bundle)), TemporaryDirectory() as name:
            directory = Path(name) / "bundle"
            unpack(accuse.bundle, directory, max_bytes=MAX_BUNDLE_BYTES)
            if bundle_digest(directory) != accuse.evidence_hash:
                raise ProtocolError("evidence", "the evidence hash is not that of the bundle")
            bundle = read_any(directory)
            require_complete(directory)
            if problem := self._mismatch(accuse, bundle, weights_hash):
                raise ProtocolError("evidence", problem)
            # All that an arbitrator checks: a vote for a bundle that is not admissible there loses its bond.
            known = Known(
                domain=c.domain,
                signers={slot: c.hot_key_of(slot, nonce) for slot, nonce in signing_slots(bundle)},
                layout=(c.num_stages, c.num_replicas),
                tolerance=c.tolerance,
                policy=c.policy,
                data_hashes=self._rows_of(accuse.step, bundle.microbatches),
            )
            return replay_any(bundle, accuse.evidence_hash, known)

    def _mismatch(self, accuse: pb.Accuse, bundle: AnyBundle, weights_hash: bytes) -> str:
        """Where the bundle differs from the accusation or from the job; "" if nowhere."""
        c, m = self.context, bundle.commitment.message
        if bundle.model != c.config:
            return "the bundle states another model than the job"
        if bundle.commitment.digest != accuse.commitment_hash:
            return "the bundle holds another commitment"
        if (m.job_id, m.slot, m.nonce, m.step) != (c.job_id, accuse.slot, accuse.nonce, accuse.step):
            return "the bundle is about another job, slot or step"
        if m.weights_hash != weights_hash:
            return "the bundle's weights are not those of the final record"
        if bundle.commitment.signer != (signer := c.hot_key_of(m.slot, m.nonce)):
            return f"the bundle names {bundle.commitment.signer} as signer, the slot is {signer}"
        return ""

    def _rows_of(self, step: int, microbatches: tuple[int, ...]) -> frozenset[bytes]:
        training = self.context.spec.training
        strange = [one for one in microbatches if one >= training.microbatches]
        if strange or step >= training.steps:
            raise ProtocolError("evidence", f"step {step}, microbatches {strange[:8]} are not in this job")
        return frozenset().union(*(self._data_hashes(step, microbatch) for microbatch in set(microbatches)))

    def _store(self, accuse: pb.Accuse) -> None:
        """A co-signer keeps the bundle, to serve it."""
        folder = self._prosecution.evidence_dir
        directory = folder / f"cosigned-step{accuse.step}-slot{accuse.slot}-{accuse.evidence_hash.hex()[:32]}"
        unpack(accuse.bundle, directory, max_bytes=MAX_BUNDLE_BYTES)
        share_weights(directory, folder / "weights")

    # ---- the co-signatures of others

    def check(self, account: str, accuse: pb.Accuse, given: pb.Cosignature) -> None:
        """ProtocolError unless the seat signed its vote and a proof. A wrong proof is a fault of that seat. Its vote
        counts all the same, so that no conviction depends on this comparison."""
        self.context.check_seat(account, self.report_of(accuse, account), given.signature)
        if self._is_wrong(account, accuse.step, accuse.evidence_hash, given):
            shown = pb.Cosignature(work=given.work, work_signature=given.work_signature).SerializeToString()
            self._on_fault(FaultKind.RUBBER_STAMP, account, accuse.step, accuse.evidence_hash, shown)

    def check_certificate(self, quarantine: pb.Quarantine) -> None:
        """Raises ProtocolError unless q distinct seats signed the report behind it."""
        c, keep = self.context, quarantine.keep
        if not re.fullmatch(r"0|[1-9][0-9]{0,28}", keep):
            raise ProtocolError("quarantine", f"keep is {keep!r:.40}, which is no amount")
        if quarantine.ByteSize() > CERTIFICATE_BYTES:  # every seat repeats it in its own entries, which have a limit
            raise ProtocolError("quarantine", f"a certificate of {quarantine.ByteSize()} bytes")
        case_id = self._prosecution.court.case_id(*accused_worker(c.job_id, quarantine))
        good = set()
        for entry in quarantine.signatures:
            report = ViolationReport(case_id, entry.verifier, int(keep), quarantine.evidence_hash, quarantine.deadline)
            c.check_seat(entry.verifier, report, entry.signature)
            good.add(entry.verifier)
        if len(good) < c.quorum:
            raise ProtocolError("quorum", f"a quarantine of slot {quarantine.slot} with {len(good)} signatures")

    async def is_rubber_stamp(self, fault: Fault, evidence: bytes) -> bool:
        """Whether ``evidence`` is a proof that the seat signed, and that this seat's own recompute refutes."""
        try:
            return self._is_wrong(fault.seat, fault.step, fault.subject, pb.Cosignature.FromString(evidence))
        except (DecodeError, ProtocolError):
            return False

    def _is_wrong(self, account: str, step: int, evidence_hash: bytes, given: pb.Cosignature) -> bool:
        """Whether rounding cannot explain a proof. As for a worker's frame, the recompute in fp64 decides."""
        proof = read_proof(self.context, account, step, evidence_hash, given.work, given.work_signature)
        if evidence_hash not in self._proofs:
            return False
        rounded, exact = self._proofs[evidence_hash][account]
        return is_clearly_wrong([compare_sketch(proof, exact, self.context.tolerance, rounded)])
