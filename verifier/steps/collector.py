"""Collect the messages of one step of one replica from the feed, in causal order, and download the tensors.

In that order, the first missing or malformed message belongs to a stage that had all its inputs, so the verifier knows
which worker to blame. `verifier.steps.tracker` makes a `StepCollector` for each step, to build the step's claims.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final, Literal

from torch import Tensor

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.payloads import decode_update, load_output, max_output_bytes, max_update_bytes
from sentinel_market.engine.steps.stage import Stage
from sentinel_market.engine.steps.step import Update
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.node.session import JobSession
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Lease
from sentinel_market.protocol.messages import (
    ClaimDigests,
    DivergedMessage,
    LocalStepMessage,
    M,
    Signed,
    TensorMessage,
    UpdateMessage,
    to_micronats,
)
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.utils.errors import MalformedError
from sentinel_market.utils.mapped import Blob
from sentinel_market.verification.claims import StepClaim, digest_weights
from sentinel_market.verification.evidence import encode_evidence
from sentinel_market.verification.rules import require_signed_claim

SECOND_COPY: Final = "its key has signed two versions of one step, so a second copy of the key is running"
SignedPart = Signed[UpdateMessage] | Signed[TensorMessage]


@dataclass(frozen=True)
class SignedStepClaim:
    """A well-formed step claim, and the message in which the worker has signed that claim."""

    stage: int
    claim: StepClaim
    signed: SignedPart

    @property
    def class_id(self) -> str:
        """The id of the compute class in which the claim is replayed."""
        return self.signed.message.claim.compute_class

    def encode_evidence(self) -> Blob:
        """Return the tensors with which a judge replays the claim."""
        return encode_evidence(self.claim)


@dataclass(frozen=True, kw_only=True)
class SignedOutput:
    """A stage's signed message about a local step, or its update. The fields are those of `SignedStepClaim`."""

    stage: int
    signed: Signed[LocalStepMessage | UpdateMessage]
    class_id: str
    encode_evidence: Callable[[], Blob]


@dataclass(frozen=True, kw_only=True)
class SignedStep:
    """A complete step of one replica.

    Attributes:
        updates: The claim of each stage about the whole step.
        tensors: The claims about single microbatches, in causal order. These claims show which stage has lied first.
    """

    replica: int
    cursor: int
    updates: Sequence[SignedStepClaim]
    tensors: Sequence[SignedStepClaim]


@dataclass(frozen=True)
class ExpectedMessage:
    """One of the messages of a step: a stage's update, or its tensor for one microbatch in one direction."""

    stage: int
    kind: Literal["forward", "backward", "update"]
    microbatch: int = 0


class StepSource:
    """The messages and blobs of one step, as stored in the feed and at the coordinator.

    Attributes:
        plan: The replica's plan for the round.
        members: The worker of each stage.
        cursor: The number of batches that the replica has read before this step.
    """

    def __init__(self, session: JobSession, plan: ReplicaPlan, members: Sequence[Lease], cursor: int) -> None:
        self.plan = plan
        self.members = members
        self.cursor = cursor
        self._session = session

    def find(self, expected: ExpectedMessage) -> SignedPart | None:
        """Return a message, or None if it has not arrived."""
        if expected.kind == "update":
            return self._find(UpdateMessage, expected.stage)
        return self._find(TensorMessage, expected.stage, (expected.kind, expected.microbatch))

    def find_failure(self, stage: int) -> Signed[DivergedMessage] | None:
        """Return a stage's report that this step gave NaN or Inf."""
        return self._find(DivergedMessage, stage)

    def fetch(self, digest: str, max_bytes: int) -> Blob | None:
        """Return a blob, as `JobSession.fetch_blob` does."""
        return self._session.fetch_blob(digest, max_bytes=max_bytes)

    def choose_awaited(self, missing: Sequence[ExpectedMessage]) -> int | None:
        """Return the stage of the first missing message, or None.

        A stage that has flooded the feed is blamed instead, because the flood may have evicted that stage's tensor
        messages from the neighbours' caches.
        """
        if not missing:
            return None
        for stage, member in enumerate(self.members):
            if self._session.feed.has_overflowed(member, self.cursor):
                return stage
        return missing[0].stage

    def _find(self, kind: type[M], stage: int, part: tuple[str, int] | None = None) -> Signed[M] | None:
        feed = self._session.feed
        worker = self.members[stage]
        plan = self.plan
        return feed.find_step_message(kind, worker, plan.run, replica=plan.replica, cursor=self.cursor, part=part)


class StepCollector:
    """The received parts of one step. Each step claim is built from the verifier's own weights and batch.

    Args:
        spec: The job in the class of the replica's workers. See `JobSpec.by_class`.
        weights: The trained weights of each stage before this step.
        previous: For each stage, the digest that the stage's update must name as its predecessor.
        weights_digests: A cache of each stage's `digest_weights`, which the replicas of a swarm share in a round.

    Attributes:
        missing: The messages that are not decoded yet, in causal order.
        tensors: The claims about single microbatches that one stage has sent to another.
        compute_ms: The milliseconds that each stage's worker states for the step.
    """

    def __init__(
        self,
        session: JobSession,
        stages: Sequence[Stage],
        source: StepSource,
        *,
        spec: JobSpec,
        batch: Batch,
        weights: Sequence[Tensor],
        previous: Sequence[str],
        weights_digests: dict[int, str] | None = None,
    ) -> None:
        self.batch = batch
        self.tensors: list[SignedStepClaim] = []
        self._updates: dict[int, SignedStepClaim] = {}
        self.compute_ms: dict[int, int] = {}
        self._session = session
        self._stages = stages
        self._source = source
        self._weights = weights
        self._previous = previous
        self._config = training_config(spec)
        self._class_id = spec.compute_class.id
        self._weights_digests = {} if weights_digests is None else weights_digests
        # Both are indexed by stage and then by microbatch. They are filled in as the tensors arrive.
        self._inputs = [list(batch.microbatches) for _ in stages]
        self._outputs = [[MicrobatchOutput()] * len(batch.microbatches) for _ in stages]
        self.missing = list_messages(len(stages), len(batch.microbatches))

    @property
    def awaited_stage(self) -> int | None:
        """The stage whose message is due next, or None if the step is complete."""
        return self._source.choose_awaited(self.missing)

    def complete_step(self) -> SignedStep:
        """Return the step, once no stage is awaited."""
        updates = [self._updates[model.stage] for model in self._stages]
        source = self._source
        return SignedStep(replica=source.plan.replica, cursor=source.cursor, updates=updates, tensors=self.tensors)

    def awaited_stage_has_failed(self) -> bool:
        """Return whether the awaited worker has said that this step gave NaN or Inf."""
        return self._source.find_failure(self.missing[0].stage) is not None

    def collect(self) -> None:
        """Download and decode the messages that have arrived.

        Raises:
            MalformedError: The message of the awaited stage does not match the plan.
            CoordinatorUnavailableError: The coordinator does not answer.
        """
        while self.missing:
            expected = self.missing[0]
            signed = self._source.find(expected)
            if signed is None:
                return
            take = self._take_update if expected.kind == "update" else self._take_tensor
            if not take(expected, signed):
                return
            self.missing.pop(0)

    def _take_tensor(self, expected: ExpectedMessage, signed: SignedPart) -> bool:
        """Check and store a tensor that one stage sent to another. Return False if the tensor's blob is missing."""
        stage, index = expected.stage, expected.microbatch
        model = self._stages[stage]
        microbatch = self._inputs[stage][index]
        blob = self._source.fetch(signed.message.blob, max_output_bytes(model, self._config))
        if blob is None:
            return False

        output = load_output(blob, model, self._config)
        if expected.kind == "backward":
            # The signed claim also covers the activation, which was sent earlier and is not in this blob.
            output = replace(output, activation=self._outputs[stage][index].activation)
        claim = StepClaim(
            self._weights[stage], replace(self.batch, microbatches=(microbatch,)), Update((output,), None)
        )
        self._require_signed(stage, claim, signed.message.claim)

        self.tensors.append(SignedStepClaim(stage, claim, signed))
        self._outputs[stage][index] = output
        if expected.kind == "forward":
            self._inputs[stage + 1][index] = replace(self._inputs[stage + 1][index], activation=output.activation)
        else:
            previous_input = self._inputs[stage - 1][index]
            self._inputs[stage - 1][index] = replace(previous_input, output_gradient=output.input_gradient)
        return True

    def _take_update(self, expected: ExpectedMessage, signed: SignedPart) -> bool:
        """Check a stage's update against the signed digests, and store it. Return False if the blob is missing."""
        stage = expected.stage
        message = signed.message
        source = self._source
        assert isinstance(message, UpdateMessage)
        model = self._stages[stage]
        if message.previous != self._previous[stage]:
            if self._session.feed.has_signed_twice(source.members[stage]):
                raise MalformedError(SECOND_COPY)
            raise MalformedError("the update does not follow the previous one")
        if message.steps != 1:
            raise MalformedError(f"the update states {message.steps} steps, but the job has no local steps")
        blob = source.fetch(message.blob, max_update_bytes(model, self._config))
        if blob is None:
            return False

        update = decode_update(blob, model, self.batch, config=self._config)
        # The blob has only the losses and the gradient. The other outputs came in the messages between the stages.
        pairs = zip(self._outputs[stage], update.outputs, strict=True)
        outputs = tuple(replace(sent, losses=published.losses) for sent, published in pairs)
        batch = replace(self.batch, microbatches=tuple(self._inputs[stage]))
        claim = StepClaim(self._weights[stage], batch, replace(update, outputs=outputs))
        self._require_signed(stage, claim, message.claim)
        require_stated_values(message, claim.update)

        self._updates[stage] = SignedStepClaim(stage, claim, signed)
        self.compute_ms[stage] = message.compute_ms
        return True

    def _require_signed(self, stage: int, claim: StepClaim, signed: ClaimDigests) -> None:
        if stage not in self._weights_digests:
            self._weights_digests[stage] = digest_weights(claim.weights)
        require_signed_claim(
            self._stages[stage],
            claim,
            signed,
            config=self._config,
            class_id=self._class_id,
            weights_digest=self._weights_digests[stage],
        )


def require_stated_values(message: UpdateMessage, update: Update) -> None:
    """Raise MalformedError unless the loss and the audit key in a message fit its update."""
    loss = update.loss
    if message.loss != (None if loss is None else to_micronats(loss)):
        raise MalformedError("the stated loss does not follow from the update")
    # No proof is owed for an update without a key, so every update is checked for a missing key.
    if message.audit_key is None and update.gradient is not None and not update.gradient.is_zero():
        raise MalformedError("the update has a gradient, but states no audit key")


def list_messages(num_stages: int, num_microbatches: int) -> list[ExpectedMessage]:
    """Return all messages of a step: the activations forward, their gradients backward, and then the updates."""
    messages = []
    for stage in range(num_stages - 1):
        messages += [ExpectedMessage(stage, "forward", index) for index in range(num_microbatches)]
    for stage in reversed(range(1, num_stages)):
        messages += [ExpectedMessage(stage, "backward", index) for index in range(num_microbatches)]
    messages += [ExpectedMessage(stage, "update") for stage in reversed(range(num_stages))]
    return messages
