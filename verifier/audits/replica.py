"""Audit a replica's local steps. `sentinel_market.verification.replay` has the replay and its rule of blame."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from torch import Tensor

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.round import Update
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.node.job.session import JobSession
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.messages import Signed, UpdateMessage
from sentinel_market.protocol.steps import SignedDigests
from sentinel_market.utils.errors import ProcessFailedError
from sentinel_market.verification.computation import Computation
from sentinel_market.verification.evidence import encode_replica_evidence
from sentinel_market.verification.proofs import derive_audit_key
from sentinel_market.verification.replay import ReplicaClaim, replay_replica
from verifier.audits.proofs import ProofStore
from verifier.court.faults import FailedAudit, SignedOutput
from verifier.device import ReplayDevice

WRONG_AUDIT_KEY: Final = "its audit key differs from the replay"


@dataclass(frozen=True, kw_only=True)
class SignedReplica:
    """A `ReplicaClaim` with its signatures. `spec` is the job in the class of the replica's workers."""

    spec: JobSpec
    weights: Sequence[Tensor]
    batch: LocalSteps
    steps: Mapping[int, Sequence[SignedDigests]]
    updates: Mapping[int, Signed[UpdateMessage]]

    @property
    def num_steps(self) -> int:
        """The steps that count."""
        return len(self.steps[0]) if self.steps else self.updates[0].message.steps

    def to_claim(self) -> ReplicaClaim:
        """Return the claim without its signatures."""
        return ReplicaClaim(
            class_id=self.spec.compute_class.id,
            weights=self.weights,
            batch=self.batch,
            num_steps=self.num_steps,
            steps={stage: [signed.message for signed in messages] for stage, messages in self.steps.items()},
            updates={stage: signed.message for stage, signed in self.updates.items()},
        )

    def find_output(self, stage: int, step: int | None) -> SignedOutput:
        """Return a stage's message about a step, or with None, its update."""
        messages = self.steps.get(stage, ())
        earlier = [signed.envelope for signed in messages[:step]]
        return SignedOutput(
            stage=stage,
            signed=self.updates[stage] if step is None else messages[step],
            class_id=self.spec.compute_class.id,
            encode_evidence=partial(encode_replica_evidence, self.weights, self.batch, earlier),
        )


@dataclass(frozen=True)
class AuditResult:
    """What the replay of a replica has shown.

    Attributes:
        failures: The first false tensor. If all tensors are true, each update that is false or has a wrong audit key.
        substitutes: If all tensors are true, the verifier's own update for each stage that has failed or sent none.
    """

    failures: Sequence[FailedAudit]
    substitutes: Mapping[int, Update]


class Replayer:
    """Replays the replicas of one job, before or after their record.

    Attributes:
        proofs: The store to which each replay of an update adds a proof.
        suspects_divergence: Whether a replay has given NaN or Inf, so that the newest weights must be tested.
    """

    def __init__(self, session: JobSession) -> None:
        self.proofs = ProofStore(session)
        self.suspects_divergence = False

    def audit(
        self,
        replica: SignedReplica,
        device: ReplayDevice,
        *,
        computation: Computation | None = None,
        after_step: Callable[[], None] = lambda: None,
    ) -> AuditResult:
        """Replay a replica, and publish a proof of each true update. A failed replay is repeated from its start.

        Any thread that holds the device may call this. The keyword arguments are those of `replay_replica`.

        Raises:
            MalformedError: The replay blames nobody, and cannot confirm the steps either.
            ProcessFailedError: The steps are not deterministic here, so no worker could have matched the replay.
        """
        stages = device.stages_by_class[replica.spec.compute_class.id]
        run = partial(replay_replica, stages, replica.to_claim(), training_config(replica.spec), after_step=after_step)
        replay = run(computation=computation)
        keys = {}
        for stage, secret in replay.true_updates.items():
            message = replica.updates[stage].message
            keys[stage] = derive_audit_key(secret, message.job, message.worker) if secret else None
        proven = [
            stage for stage, key in keys.items() if replica.updates[stage].message.audit_key == (key and key.address)
        ]
        failures = [
            FailedAudit(replica.find_output(output.stage, output.step), output.result, output.reason)
            for output in replay.false_outputs
        ]
        # An honest machine may differ in a last bit that quantization hides, so a wrong key leads to no report.
        for stage in keys:
            if stage not in proven:
                failures.append(FailedAudit(replica.find_output(stage, None), None, WRONG_AUDIT_KEY))
        if failures and run() != replay:
            raise ProcessFailedError("two replays of the same step differ")

        self.suspects_divergence |= replay.has_diverged
        for stage in proven:
            self.proofs.publish(replica.updates[stage], keys[stage])
        return AuditResult(failures, {stage: own for stage, own in enumerate(replay.updates) if stage not in proven})
