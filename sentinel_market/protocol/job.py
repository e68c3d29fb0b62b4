"""The job file, which describes a training run on a network: its `TrainSpec`, its rounds and its audits.

The submitter writes a `JobSpec` and puts its digest on the chain. Workers and verifiers read it with
`JobSpec.from_bytes`, so all of them have the same bytes.
A *mixed* job names the portable class beside its native class. `JobSpec.by_class` has an ordinary job for each class.

The file is public JSON. It holds no examples, no local paths and no money. Prices and the verifier are on the chain.
"""

import math
import operator
from collections.abc import Collection
from dataclasses import dataclass, field, fields, replace
from typing import Annotated, Any, Final, Literal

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
    MAX_ROUND_SECONDS,
    MAX_STEP_TENSORS,
    max_wait_seconds,
)
from sentinel_market.protocol.settlement import PERIODS_PER_SLOT
from sentinel_market.utils.errors import MalformedError, SpecError
from sentinel_market.utils.version import PROTOCOL_VERSION

MAX_JOB_FILE_BYTES: Final = 128 * 1024
MAX_TOKENIZER_BYTES: Final = 64 << 20
MAX_REPLAY_WAIT_SECONDS: Final = 365 * 86_400
MAX_SLOWDOWN: Final = 10
"""A worker that adds this many times fewer steps than the median worker is a laggard."""

# The submitter's options share these ranges with the job file.
AuditMode = Literal["all", "sample"]
NumAudits = Annotated[int, Field(ge=0, le=1_000_000)]
RoundSteps = Annotated[int, Field(ge=1, le=100_000)]
RoundSeconds = Annotated[int, Field(ge=1, le=MAX_ROUND_SECONDS)]
Timeout = Annotated[int, Field(ge=1, le=86_400)]


@with_config(STRICT)
@dataclass(frozen=True, kw_only=True, slots=True)
class VerificationSection:
    """The audit policy. In an audit, the verifier replays a replica's round and compares the digests.

    Attributes:
        audit: With `all`, the verifier replays every update before its record. With `sample`, it draws at random.
            The default is that of stored files. The submitter's option has its own.
        num_audits: The settlements of each slot, which under `sample` follow a random audit. Pay is due once it covers
            one in `num_audits` of a slot's steps, and 0 turns that rule off. See `verification.periods`.
    """

    audit: AuditMode = "sample"
    num_audits: NumAudits = PERIODS_PER_SLOT


@with_config(STRICT)
@dataclass(frozen=True, kw_only=True, slots=True)
class RoundsSection:
    """The length of a round, and the timeouts after which a silent or slow worker is dropped.

    A round is the steps between two records. Each record holds the pay for the steps of its round.

    Attributes:
        steps: The steps that the median worker is expected to do in a round. Prices, the rule for laggards, and
            the number of evaluations follow from it.
        seconds: The stated time of a round. The workers stop their steps so that they deliver by then.
        step_seconds: A worker may keep the verifier waiting this long for each step.
        timeout_seconds: A worker is dropped when its delays beyond `step_seconds` add up to this time.
        audit_seconds: The planned time of one audit. The verifier's price and the time limits grow with it.
        record_seconds: The planned time from the last update to the next round, without the audits.
        replay_wait_seconds: With the audit mode `all`, the planned time for which the replays go on after the last
            update, if all replicas work. Only estimates use it, and no time limit does.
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
    replay_wait_seconds: Annotated[int, Field(ge=0, le=MAX_REPLAY_WAIT_SECONDS, exclude_if=operator.not_)] = 0
    checkpoint_steps: Steps = 100
    keep_history: bool = False

    @property
    def wait_seconds(self) -> int:
        """The planned time from the last update to the next round."""
        return self.replay_wait_seconds + self.record_seconds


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
    """The digest and the size in bytes of the submitter's `SharedTokenizer`, which training does not read."""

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
                problems.append("bits is 32; the verifier can prove its audits only with 8 or fewer")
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
        times = {"audit_seconds": self.rounds.audit_seconds, "record_seconds": self.rounds.record_seconds}
        return [
            f"rounds.{name} is {seconds}; over {self.max_wait_seconds} needs a longer --round-seconds"
            for name, seconds in times.items()
            if seconds > self.max_wait_seconds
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
        if not self.training.has_local_steps:
            problems.append("local_steps is 0; a job trains in rounds of at least 1 step")
        if self.parallelism.devices > 1:
            problems.append(f"devices is {self.parallelism.devices}; only a local run has several")
        if self.num_saves > MAX_SAVES:
            save_steps = self.training.save_steps
            problems.append(f"save_steps is {save_steps}; raise it, to keep at most {MAX_SAVES} checkpoints")
        portable, local_steps = self.portable, self.training.local_steps
        num_tensors = 2 * (self.parallelism.stages - 1) * self.training.num_microbatches
        if num_tensors > MAX_STEP_TENSORS:
            problems.append(f"a step sends {num_tensors:,} tensors, over {MAX_STEP_TENSORS:,}; use larger microbatches")
        if portable is None:
            return problems
        second = portable.compute_class
        if self.compute_class.is_portable or not second.is_portable or second.id == self.compute_class.id:
            problems.append(f"the classes are {self.compute_class} and {second}; name a native and the portable class")
        if self.parallelism.stages > 1:
            problems.append(f"stages is {self.parallelism.stages}; only a job of one stage can name two classes")
        if self.compute_class.tensor_parallel > 1:
            problems.append(f"{self.compute_class} has tensor parallelism; such a job can name no second class")
        fewest = min_portable_steps(local_steps)
        if not fewest <= portable.local_steps <= local_steps:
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
    def num_slots(self) -> int:
        """The most workers that the job has at a time."""
        return self.parallelism.stages * self.parallelism.replicas

    @property
    def min_replicas(self) -> int:
        """The fewest replicas with which the job trains: an eighth, so a run for 64 starts with 8."""
        return math.ceil(self.parallelism.replicas / 8)

    @property
    def update_seconds(self) -> int:
        """The time for which a worker may keep the verifier waiting for an update, with all its local steps."""
        rounds = self.rounds
        # A worker stops its local steps in time for the round's end. Three rounds leave room for a crowded link.
        return min(rounds.step_seconds * self.training.local_steps, rounds.step_seconds + 3 * rounds.seconds)

    @property
    def max_wait_seconds(self) -> int:
        """The longest time that this job may plan for one audit, or for the merge and the record of a round."""
        return max_wait_seconds(self.rounds.seconds)

    @property
    def checkpoint_rounds(self) -> int:
        """A checkpoint is also uploaded after this many records, however few steps they have.

        That is one more than a full job needs for `checkpoint_steps`. It bounds the merged updates that the
        coordinator keeps, and that a newcomer downloads.
        """
        return 1 + math.ceil(self.rounds.checkpoint_steps / (self.parallelism.replicas * self.usual_update_steps))

    @property
    def usual_update_steps(self) -> int:
        """The planned steps in an update of the median worker."""
        return min(self.rounds.steps, self.training.local_steps)

    @property
    def evaluation_interval(self) -> int:
        """The recorded steps for which the verifier owes one evaluation, however short the rounds turn out to be."""
        return max(self.training.eval_steps, self.usual_update_steps)

    @property
    def tokenizer_bytes(self) -> int:
        """The size of the job's tokenizer, or 0 if the job shares none."""
        return self.tokenizer.size if self.tokenizer else 0

    @property
    def audits_every_step(self) -> bool:
        """Whether the verifier replays every update."""
        return self.verification.audit == "all"

    @property
    def states_progress(self) -> bool:
        """Whether the workers state their progress in their statuses. A pipeline's progress is in its messages."""
        return self.audits_every_step and self.parallelism.stages == 1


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
    return math.ceil(local_steps / MAX_SLOWDOWN)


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
