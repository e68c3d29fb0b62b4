"""Download a replica's updates, and match them with the verifier's weights and rows, for `verifier.rounds.tracker`."""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Final

from torch import Tensor

from sentinel_market.engine.config.training import TrainingConfig, training_config
from sentinel_market.engine.steps.inputs import read_replica_row, train_batch
from sentinel_market.engine.steps.merge import Contribution
from sentinel_market.engine.steps.payloads import decode_gradient, decode_update, encode_update, max_update_bytes
from sentinel_market.engine.steps.round import Update
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.values.batches import LocalSteps
from sentinel_market.engine.values.codecs.gradients import QuantizedGradient
from sentinel_market.node.job.session import JobSession
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.messages import Message, Signed, UpdateMessage, to_micronats
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.protocol.steps import StepCounter
from sentinel_market.utils.errors import CoordinatorUnavailableError, MalformedError
from sentinel_market.utils.mapped import Blob
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.rules import find_broken_rule, require_signed_claim
from sentinel_market.verification.update_check import UpdateCheck, UpdateResult
from verifier.audits.replica import SignedReplica
from verifier.audits.spool import fetch_spooled, spool_blob
from verifier.context import JobContext
from verifier.rounds.pipeline import RoundStart

SECOND_COPY: Final = "its key has signed two versions of one step, so a second copy of the key is running"


@dataclass(frozen=True)
class Delivery:
    """A stage's well-formed update. The pseudo-gradient stays on the disk."""

    signed: Signed[UpdateMessage]
    contribution: Contribution
    step_losses: Tensor | None
    broken_rule: str | None


class ReplicaUpdates:
    """The updates of one replica in one round.

    Args:
        spec: The job in the class of the replica's workers.
        counter: The steps of a pipeline that count, or None with one stage.

    Attributes:
        deliveries: The well-formed updates, by stage.
        batches: The indices of the batches of all steps that the round allows.
    """

    def __init__(
        self, context: JobContext, start: RoundStart, plan: ReplicaPlan, *, spec: JobSpec, counter: StepCounter | None
    ) -> None:
        self._config = training_config(spec)
        self.deliveries: dict[int, Delivery] = {}
        self.batches = spec.remaining_batches(plan.replica, plan.cursor)[: self._config.local_steps]
        self._corpus = context.corpus
        self._session = context.session
        self._start = start
        self._plan = plan
        self._spec = spec
        self._counter = counter
        self._stages = context.process.stages_by_class[spec.compute_class.id]
        self._leases = [start.snapshot.leases[member] for member in plan.members]
        self._rows: LocalSteps | None = None

    @property
    def broken_rule(self) -> str | None:
        """The first validity rule that a delivered update breaks, or None."""
        return next(filter(None, (delivery.broken_rule for delivery in self.deliveries.values())), None)

    def find_message[M: Message](self, kind: type[M], stage: int) -> Signed[M] | None:
        """Return a stage's message about the round as a whole, if the feed has one of this kind."""
        plan = self._plan
        feed = self._session.feed
        return feed.find_step_message(kind, self._leases[stage], plan.run, replica=plan.replica, cursor=plan.cursor)

    def download(self, refused: Collection[int]) -> dict[int, Signed[UpdateMessage]]:
        """Return the new updates whose blobs are on the disk now, or are too large. Skip the refused stages."""
        arrived = {}
        for stage, model in enumerate(self._stages):
            signed = self.find_message(UpdateMessage, stage)
            if signed is None or stage in self.deliveries or stage in refused:
                continue
            with suppress(MalformedError):  # `take` meets the same error.
                if _fetch_update(self._session, signed.message.blob, model, self._config) is None:
                    continue
            arrived[stage] = signed
        return arrived

    def take(self, stage: int, signed: Signed[UpdateMessage]) -> bool:
        """Add a downloaded update to `deliveries`. Return False if it is about other steps than those that count.

        Raises:
            MalformedError: The update does not fit the verifier's weights and rows.
        """
        model, message = self._stages[stage], signed.message
        if self._counter is None:
            self._require_own_steps(message)
        elif (message.steps, message.previous) != (self._counter.num_steps, self._counter.counted[-1][stage].digest):
            return False
        batch = self.read_rows().take_steps(message.steps)
        blob = _require_update(self._session, message.blob, model, self._config)
        update = decode_update(blob, model, batch, config=self._config)
        claim = StepClaim(self._start.weights[stage], batch, update)
        require_signed_claim(
            model,
            claim,
            message.claim,
            config=self._config,
            class_id=self._spec.compute_class.id,
            weights_digest=self._start.weights_digests[stage],
        )
        _require_stated_values(message, update)
        contribution = self._to_contribution(stage, update, message.blob)
        self.deliveries[stage] = Delivery(signed, contribution, update.step_losses, find_broken_rule(model, update))
        return True

    def substitute(self, stage: int, update: Update) -> Contribution:
        """Return the merge's input for the verifier's own update of a stage."""
        return self._to_contribution(stage, update, spool_blob(self._session, encode_update(update)))

    def screen(self, check: UpdateCheck) -> dict[int, UpdateResult]:
        """Give the delivered updates to the EMA check, and return its results that have a flag, by stage."""
        flagged = {}
        for stage, delivery in self.deliveries.items():
            message = delivery.signed.message
            gradient = delivery.contribution.load()
            result = check.observe(stage, message.worker, message.cursor, gradient, message.steps, delivery.step_losses)
            if result.outlier is not None:
                flagged[stage] = result
        return flagged

    def to_signed_replica(self) -> SignedReplica:
        """Return the inputs of a replay, with what the workers have signed so far."""
        counted = [] if self._counter is None else self._counter.counted
        return SignedReplica(
            spec=self._spec,
            weights=self._start.weights,
            batch=self.read_rows(),
            steps=dict(enumerate(zip(*counted, strict=True))),
            updates={stage: delivery.signed for stage, delivery in self.deliveries.items()},
        )

    def read_rows(self) -> LocalSteps:
        """Return the rows of all steps that the round allows."""
        if self._rows is None:
            plan = self._plan
            self._rows = train_batch(self._spec, self._corpus, plan.replica, plan.cursor, position=plan.position)
        return self._rows

    def free_rows(self) -> None:
        """Free the rows, which are read again if needed."""
        self._rows = None

    def _require_own_steps(self, message: UpdateMessage) -> None:
        """Check the update of a replica with one stage."""
        if message.previous != self._plan.parent:
            if self._session.feed.has_signed_twice(self._leases[0]):
                raise MalformedError(SECOND_COPY)
            raise MalformedError("the update does not follow the previous one")
        most_steps = len(self.batches)
        if not 1 <= message.steps <= most_steps:
            raise MalformedError(f"the update states {message.steps} steps, and may have 1 to {most_steps}")

    def _to_contribution(self, stage: int, update: Update, blob: str) -> Contribution:
        plan, batch = self._plan, self.read_rows().take_steps(update.num_steps)
        # The merge reads the update and its rows from the disk, so that memory does not grow with the replicas.
        return replace(
            Contribution.for_batch(batch, update.gradient, self._config),
            load=cache(partial(_read_gradient, self._session, blob, self._stages[stage], self._config)),
            read_row=partial(read_replica_row, self._session.spec, self._corpus, plan.replica, plan.cursor),
        )


def _require_stated_values(message: UpdateMessage, update: Update) -> None:
    """Raise MalformedError unless the loss and the audit key in a message fit its update."""
    loss = update.loss
    if message.loss != (None if loss is None else to_micronats(loss)):
        raise MalformedError("the stated loss does not follow from the update")
    # No proof is owed for an update without a key, so every update is checked for a missing key.
    if message.audit_key is None and not update.gradient.is_zero():
        raise MalformedError("the update has a gradient, but states no audit key")


def _fetch_update(session: JobSession, digest: str, model: Stage, config: TrainingConfig) -> Blob | None:
    return fetch_spooled(session, digest, max_bytes=max_update_bytes(model, config))


def _require_update(session: JobSession, digest: str, model: Stage, config: TrainingConfig) -> Blob:
    blob = _fetch_update(session, digest, model, config)
    if blob is None:
        raise CoordinatorUnavailableError(f"the coordinator lacks the update {digest[:12]}")
    return blob


def _read_gradient(session: JobSession, digest: str, model: Stage, config: TrainingConfig) -> QuantizedGradient:
    # As a method, this would make a reference cycle through the contributions, which keeps the round's files open.
    return decode_gradient(_require_update(session, digest, model, config), model, config)
