"""The job file, which describes a training run on a network: its `TrainSpec`, its rounds and its audits.

The submitter writes a `JobSpec` and puts its digest on the chain. Workers and verifiers read it with
`JobSpec.from_bytes`, so all of them have the same bytes. `JobSpec.round_kind` has the rules of its rounds.
A *mixed* job names the portable class beside its native class. `JobSpec.by_class` has an ordinary job for each class.

The file is public JSON. It holds no examples, no local paths and no money. Prices and the verifier are on the chain.
"""

from __future__ import annotations

import math
import operator
from abc import ABC, abstractmethod
from collections.abc import Collection
from dataclasses import dataclass, field, fields, replace
from typing import Annotated, Any, ClassVar, Final, Literal

from pydantic import Field, TypeAdapter, ValidationError, with_config

from sentinel_market.engine.config.spec import (
    MAX_SAVES,
    STRICT,
    ComputeClass,
    Digest,
    NumLocalSteps,
    Steps,
    TrainSpec,
    describe_errors,
)
from sentinel_market.protocol.limits import (
    MAX_LOCAL_ROUND_SECONDS,
    MAX_STEP_TENSORS,
    max_round_seconds,
    max_wait_seconds,
)
from sentinel_market.utils.errors import MalformedError, SpecError
from sentinel_market.utils.version import PROTOCOL_VERSION

MAX_JOB_FILE_BYTES: Final = 128 * 1024
MAX_TOKENIZER_BYTES: Final = 64 << 20
MAX_SLOWDOWN: Final = 10
"""A swarm's worker that adds this many times fewer steps than the median worker is a laggard."""

# The submitter's options share these ranges with the job file.
AuditMode = Literal["all", "sample"]
NumAudits = Annotated[int, Field(ge=0, le=1_000_000)]
RoundSteps = Annotated[int, Field(ge=1, le=100_000)]
RoundSeconds = Annotated[int, Field(ge=1, le=MAX_LOCAL_ROUND_SECONDS)]
Timeout = Annotated[int, Field(ge=1, le=86_400)]


@with_config(STRICT)
@dataclass(frozen=True, kw_only=True, slots=True)
class VerificationSection:
    """The audit policy. In an audit, the verifier replays a worker's step and compares the digests.

    Attributes:
        audit: With `all`, the verifier audits every step. With `sample`, it draws steps at random.
        num_audits: The random audits of each slot. A swarm's pay period is due once it has this fraction, one in
            `num_audits`, of a slot's steps, and 0 turns that rule off. With one replica it is an average: at most a
            quarter of the steps are drawn, and one more in each round. See `verification.draw`.
    """

    audit: AuditMode = "sample"
    num_audits: NumAudits = 20


@with_config(STRICT)
@dataclass(frozen=True, kw_only=True, slots=True)
class RoundsSection:
    """The length of a round, and the timeouts after which a silent or slow worker is dropped.

    A round is the steps between two records. It ends with a transaction that pays for them.

    Attributes:
        steps: The steps in a whole round of a single replica. In a swarm, the steps that the median worker is expected
            to do in a round, which only estimates and prices use.
        seconds: After this time a round ends early, with the steps that have arrived. A swarm's workers aim to
            deliver by then, and `verifier.rounds.swarm.is_past_deadline` ends the round.
        step_seconds: A worker may keep the verifier waiting this long for each step.
        timeout_seconds: A worker is dropped when its delays beyond `step_seconds` add up to this time.
        audit_seconds: The planned time of one audit. Workers price their waits by it, and time limits grow with it.
        record_seconds: A swarm's planned time from its last update to the next round, without the audits.
        checkpoint_steps: The checkpoint of the first record after each multiple of this many steps is uploaded.
            See also `JobSpec.checkpoint_rounds`.
        keep_history: Whether the coordinator keeps the earlier checkpoints and updates once it has that checkpoint.
    """

    steps: RoundSteps
    seconds: RoundSeconds = 300
    step_seconds: Timeout = 300
    timeout_seconds: Timeout = 120
    audit_seconds: Annotated[int, Field(ge=0, exclude_if=operator.not_)] = 0
    record_seconds: Annotated[int, Field(ge=0, exclude_if=operator.not_)] = 0
    checkpoint_steps: Steps = 100
    keep_history: bool = False


@with_config(STRICT)
@dataclass(frozen=True, kw_only=True, slots=True)
class PortableSection:
    """The second class of a mixed job, for the workers that lack its native class. They compute in fp32.

    Attributes:
        local_steps: The most steps in an update of such a worker. A step in this class takes longer to replay.
    """

    compute_class: ComputeClass
    local_steps: NumLocalSteps


@with_config(STRICT)
@dataclass(frozen=True, kw_only=True, slots=True)
class TokenizerSection:
    """The digest and the size in bytes of a `submitter.tokenizer.SharedTokenizer`. Training does not read it."""

    digest: Digest
    size: Annotated[int, Field(ge=1, le=MAX_TOKENIZER_BYTES)]


@with_config(STRICT)
@dataclass(frozen=True, kw_only=True, slots=True)
class JobSpec(TrainSpec):
    """The content of a job file. Its `digest` is stored on the chain with the job's terms.

    Attributes:
        portable: The second class of a mixed job. The loss check and the evaluations use `compute_class`.
        tokenizer: In a pool's job, the blob with which a backer turns a checkpoint into a model.
    """

    version: int = PROTOCOL_VERSION
    rounds: RoundsSection
    verification: VerificationSection = field(default_factory=VerificationSection)
    portable: Annotated[PortableSection | None, Field(exclude_if=operator.not_)] = None
    tokenizer: Annotated[TokenizerSection | None, Field(exclude_if=operator.not_)] = None

    @classmethod
    def from_train_spec(cls, spec: TrainSpec, *, rounds: RoundsSection, verification: VerificationSection) -> JobSpec:
        """Return the job that trains `spec` with these rounds and audits."""
        return cls(**_train_fields(spec), rounds=rounds, verification=verification)

    @property
    def train_spec(self) -> TrainSpec:
        """The job without its rounds and audits."""
        return TrainSpec(**_train_fields(self))

    @classmethod
    def from_bytes(cls, data: bytes) -> JobSpec:
        """Read an untrusted job file. It must have exactly the bytes that `to_bytes` gives.

        A file of an earlier protocol version is read too if it has the same fields. Then the job's history and result
        outlive an upgrade.

        Raises:
            SpecError: The job file is invalid. The message lists all problems.
        """
        if len(data) > MAX_JOB_FILE_BYTES:
            raise SpecError([f"the job file has {len(data):,} bytes, and the limit is {MAX_JOB_FILE_BYTES:,}"])
        version = PROTOCOL_VERSION
        try:
            version = _VERSION.validate_json(data).version
            spec = _JOB_FILE.validate_json(data)
            problems = spec.find_contradictions() + spec._find_excess_times()
            if spec.training.bits == 32:
                problems.append("bits is 32; the verifier can prove its audits only with 8, 4 or 2")
            if not problems and spec.to_bytes() != data:
                problems = ["the job file is not in the form that this program writes"]
        except ValidationError as error:
            problems = describe_errors(error)
        if problems and version < PROTOCOL_VERSION:
            advice = "use the release that posted it, such as release 0.29 for version 33"
            problems = [f"the job has protocol version {version}, whose files this program cannot read; {advice}"]
        if version > PROTOCOL_VERSION:
            require_current_version(version)
        if problems:
            raise SpecError(problems)
        return spec

    def _find_excess_times(self) -> list[str]:
        limits = {
            "seconds": max_round_seconds(self.training.local_steps),
            "audit_seconds": self.max_wait_seconds,
            "record_seconds": self.max_wait_seconds,
        }
        return [
            f"rounds.{name} is {getattr(self.rounds, name)}; over {limit} needs long rounds of --local-steps"
            for name, limit in limits.items()
            if getattr(self.rounds, name) > limit
        ]

    @classmethod
    def from_archive(cls, data: bytes) -> JobSpec | None:
        """Read a stored job file of any protocol version, for display only. Return None if it cannot be understood."""
        try:
            return _JOB_FILE.validate_json(data, extra="ignore")
        except ValidationError:
            return None

    def checked(self) -> JobSpec:
        """Validate the spec by writing and reading it, and return it as workers and verifiers will read it.

        Raises:
            SpecError: The job file is invalid. The message lists all problems.
        """
        return self.from_bytes(self.to_bytes())

    def find_contradictions(self) -> list[str]:
        problems = TrainSpec.find_contradictions(self)
        if self.parallelism.devices > 1:
            problems.append(f"devices is {self.parallelism.devices}; only a local run has several")
        if self.num_saves > MAX_SAVES:
            save_steps = self.training.save_steps
            problems.append(f"save_steps is {save_steps}; raise it, to keep at most {MAX_SAVES} checkpoints")
        portable, local_steps = self.portable, self.training.local_steps
        num_tensors = 2 * (self.parallelism.stages - 1) * self.training.num_microbatches
        if self.training.has_local_steps and num_tensors > MAX_STEP_TENSORS:
            problems.append(f"a step sends {num_tensors:,} tensors, over {MAX_STEP_TENSORS:,}; use larger microbatches")
        if portable is None:
            return problems
        second = portable.compute_class
        if self.compute_class.is_portable or not second.is_portable or second.id == self.compute_class.id:
            problems.append(f"the classes are {self.compute_class} and {second}; name a native and the portable class")
        if self.parallelism.stages > 1:
            problems.append(f"stages is {self.parallelism.stages}; only a job of one stage can name two classes")
        fewest = min_portable_steps(local_steps)
        if not self.training.has_local_steps:
            problems.append("local_steps is 1; only a job with local steps can name two classes")
        elif not fewest <= portable.local_steps <= local_steps:
            problems.append(f"portable.local_steps is {portable.local_steps}; it must be {fewest} to {local_steps}")
        return problems

    @property
    def by_class(self) -> tuple[JobSpec, ...]:
        """The job as the workers of each named class compute it, the main class first. Each has only that class.

        In the portable class of a mixed job, a round has fewer steps, and a step may take longer by the same factor.
        """
        if self.portable is None:
            return (self,)
        native = replace(self, portable=None)
        native_steps, portable_steps = self.training.local_steps, self.portable.local_steps
        rounds = replace(
            self.rounds,
            steps=max(1, self.rounds.steps * portable_steps // native_steps),
            step_seconds=self.rounds.step_seconds * native_steps // portable_steps,
        )
        training = replace(self.training, precision="fp32", local_steps=portable_steps)
        return native, replace(native, compute_class=self.portable.compute_class, training=training, rounds=rounds)

    def in_class(self, class_id: str) -> JobSpec:
        """Return the entry of `by_class` for a class. Raises MalformedError if the job does not name the class."""
        for spec in self.by_class:
            if spec.compute_class.id == class_id:
                return spec
        raise MalformedError(f"it was computed in the class {class_id[:8]}, which the job does not name")

    @property
    def classes(self) -> list[ComputeClass]:
        """The classes that the job names, the main class first."""
        return [spec.compute_class for spec in self.by_class]

    def describe_classes(self) -> str:
        """Return the names of the job's classes, for display."""
        return " and ".join(map(str, self.classes))

    @property
    def round_kind(self) -> RoundKind:
        """This job's kind of round."""
        if not self.is_swarm:
            return SoloKind(self)
        if self.training.has_local_steps:
            return LocalStepsKind(self)
        return SynchronousKind(self)

    @property
    def num_slots(self) -> int:
        """The most workers that the job has at a time."""
        return self.parallelism.stages * self.parallelism.replicas

    @property
    def min_replicas(self) -> int:
        """The fewest replicas with which the job trains."""
        return self.round_kind.min_replicas()

    @property
    def update_seconds(self) -> int:
        """The time for which a worker may keep the verifier waiting for an update, with all its local steps."""
        rounds = self.rounds
        # A worker stops its local steps in time for the round's end. Three rounds leave room for a crowded link.
        return min(rounds.step_seconds * self.training.local_steps, rounds.step_seconds + 3 * rounds.seconds)

    @property
    def max_wait_seconds(self) -> int:
        """The longest time that this job may plan for one audit, or for the merge and the record of a round."""
        return max_wait_seconds(self.rounds.seconds, self.training.local_steps)

    @property
    def checkpoint_rounds(self) -> int:
        """With local steps, a checkpoint is also uploaded after this many records, however few steps they have.

        That is one more than a full swarm needs for `checkpoint_steps`. It bounds the merged updates that the
        coordinator keeps, and that a newcomer downloads.
        """
        return 1 + math.ceil(self.rounds.checkpoint_steps / (self.parallelism.replicas * self.usual_update_steps))

    @property
    def usual_update_steps(self) -> int:
        """The planned steps in an update of the median worker. It is 1 without local steps."""
        return min(self.rounds.steps, self.training.local_steps)

    @property
    def tokenizer_bytes(self) -> int:
        """The size of the job's tokenizer, or 0 if the job shares none."""
        return self.tokenizer.size if self.tokenizer else 0

    @property
    def audits_every_step(self) -> bool:
        """Whether the verifier replays every step."""
        return self.verification.audit == "all"

    @property
    def audits_only_after_records(self) -> bool:
        """Whether no audit comes before a record, because the replay of local steps takes as long as a round."""
        return self.round_kind.replay_takes_a_round and not self.audits_every_step


@dataclass(frozen=True)
class RoundKind(ABC):
    """What differs between the three kinds of round. `protocol.rounds` derives plans and limits from them.

    | kind              | replicas | an update is                                      |
    |-------------------|----------|---------------------------------------------------|
    | `SoloKind`        | one      | the gradient of one step                          |
    | `SynchronousKind` | several  | the gradient of one step                          |
    | `LocalStepsKind`  | any      | the change of the weights over many steps         |

    The engine knows no rounds. Code that depends only on what an update is asks `TrainingSection.has_local_steps`.
    """

    spec: JobSpec

    runs_ahead: ClassVar[bool]
    """Whether workers train on without waiting for a record. If not, each record starts a new run of one update."""
    merges_updates: ClassVar[bool]
    """Whether the optimizer applies one merged update per round. The workers' own updates are then obsolete."""
    qualifies_newcomers: ClassVar[bool]
    """Whether a new worker catches up and passes a qualifying step before a record puts it on the roster."""
    finishes_round_after_close: ClassVar[bool]
    """Whether workers finish the current round when the job is closed, because the last record pays for it."""
    has_pay_periods: ClassVar[bool]
    """Whether pay is held until its pay period has passed. If not, the audits precede the record and its settlement."""
    missed_percent: ClassVar[int]
    """The steps that an honest worker may lose to deadlines, as a percentage of its paid steps."""
    starts_with_all_replicas: ClassVar[bool]
    """Whether the first round waits until all replicas are staffed, or the missing ones have had time to join."""
    replay_takes_a_round: ClassVar[bool]
    """Whether the replay of one update takes about as long as a round."""
    checkpoints_by_rounds: ClassVar[bool]
    """Whether a checkpoint is also due after `JobSpec.checkpoint_rounds` records, however few steps they have."""

    def min_replicas(self) -> int:
        """Return the fewest replicas with which the job trains."""
        return 1

    def priced_replicas(self) -> int:
        """Return the number of working replicas that a verifier's price assumes. Fewer replicas need more records."""
        return self.min_replicas()

    @abstractmethod
    def round_steps(self) -> int:
        """Return the steps of one replica in a whole round."""

    @abstractmethod
    def max_training_seconds(self) -> int:
        """Return the longest normal duration of a round, without its audits."""


class SoloKind(RoundKind):
    """A single replica trains on while its steps are checked, and one record pays several steps."""

    runs_ahead = True
    merges_updates = False
    qualifies_newcomers = False
    finishes_round_after_close = False
    has_pay_periods = False
    missed_percent = 0
    starts_with_all_replicas = True
    replay_takes_a_round = False
    checkpoints_by_rounds = False

    def round_steps(self) -> int:
        return self.spec.rounds.steps

    def max_training_seconds(self) -> int:
        rounds = self.spec.rounds
        return min(rounds.seconds, rounds.steps * rounds.step_seconds) + rounds.step_seconds


class SwarmKind(RoundKind):
    """The rules that both kinds of swarm share.

    Each replica computes one update from the same weights, and waits for the record of the merged update.
    """

    runs_ahead = False
    merges_updates = True
    qualifies_newcomers = True
    finishes_round_after_close = True
    has_pay_periods = True
    missed_percent = 5

    def round_steps(self) -> int:
        return self.spec.training.local_steps

    def max_training_seconds(self) -> int:
        rounds = self.spec.rounds
        return rounds.seconds + self.spec.update_seconds + 2 * rounds.record_seconds


class SynchronousKind(SwarmKind):
    """A swarm that averages its gradients after each step, as in distributed data parallelism."""

    starts_with_all_replicas = True
    replay_takes_a_round = False
    checkpoints_by_rounds = False

    def priced_replicas(self) -> int:
        return math.ceil(self.spec.parallelism.replicas / 2)


class LocalStepsKind(SwarmKind):
    """A swarm whose replicas train on their own for a whole round, as in DiLoCo. It may have just one."""

    starts_with_all_replicas = False
    replay_takes_a_round = True
    checkpoints_by_rounds = True

    def min_replicas(self) -> int:
        """Return an eighth of the replicas, rounded up. A run for 64 workers starts when 8 have joined."""
        return math.ceil(self.spec.parallelism.replicas / 8)


@dataclass(frozen=True)
class _Versioned:
    """Only the version of a job file. It is read first, because another version may have other fields."""

    version: Annotated[int, Field(ge=0, le=2**31)]


_JOB_FILE = TypeAdapter(JobSpec)


_VERSION = TypeAdapter(_Versioned)


def _train_fields(spec: TrainSpec) -> dict[str, Any]:
    return {item.name: getattr(spec, item.name) for item in fields(TrainSpec)}


def min_portable_steps(local_steps: int) -> int:
    """Return the lowest `PortableSection.local_steps`. With it, a worker that takes all its steps is no laggard."""
    return max(2, math.ceil(local_steps / MAX_SLOWDOWN))


def is_slashable(compute_class: ComputeClass, named_ids: Collection[str], *, test_token: bool) -> bool:
    """Return whether a false step in a class costs stake on a network. Otherwise its worker is only dropped.

    A CPU class always slashes, and so does the portable class on a network with a test token. Any other class slashes
    only if its id is among `named_ids`.
    """
    if compute_class.is_portable and test_token:
        return True
    return compute_class.kind == "cpu" or compute_class.id in named_ids


def require_current_version(version: int) -> None:
    """Raise SpecError unless a job has this program's protocol version. No other job is trained or judged."""
    if version != PROTOCOL_VERSION:
        advice = "update this program" if version > PROTOCOL_VERSION else "resume it with `sentinel job continue`"
        raise SpecError([f"the job has protocol version {version}, not {PROTOCOL_VERSION}; {advice}"])
