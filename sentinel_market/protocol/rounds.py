"""Round planning, and the record that ends a round.

The workers and the verifier each call `plan_round` on the latest record (the parent) and get the same plan, so no
scheduler is needed. The verifier ends the round with `build_roster` and `build_record`. A roster is ordered by replica,
then by stage. `job.RoundKind` has what differs between a single replica and a swarm.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import GAP, NO_CHECKPOINT, LeaseId, RoundRecord, Work
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import MalformedError

MAX_UNRECORDED_SECONDS: Final = 15 * 60
"""A worker pauses after computing this long without pay, unless the job has long rounds."""
_UNRECORDED_ROUNDS: Final = 3
"""The unpaid rounds that a worker allows: the round being checked, the round being computed, and one as a margin."""
_MIN_UNRECORDED_STEPS: Final = 16
_AWAITED_AUDITS: Final = 8
"""Time limits allow for this many extra audits in a round, because draws and flags make their number vary."""
_MAX_AUDIT_RATE: Final = 0.25
"""The highest probability that a single replica's step is drawn, unless the job audits every step."""
_UNKNOWN_COMPUTE_MS: Final = 2**32
"""The step time assumed for a worker that has reported no time. Any reported time is shorter."""


def max_unrecorded_steps(spec: JobSpec) -> int:
    """Return how many unpaid steps a worker does before pausing.

    That is a few rounds, capped at a fifth of the job, but always at least one update.
    """
    few_rounds = max(_MIN_UNRECORDED_STEPS, _UNRECORDED_ROUNDS * spec.round_kind.round_steps())
    return max(spec.training.local_steps, min(few_rounds, spec.training.steps // 5))


def max_round_steps(spec: JobSpec) -> int:
    """Return the most steps that one record pays to a replica."""
    return min(spec.round_kind.round_steps(), max_unrecorded_steps(spec))


def max_unrecorded_seconds(spec: JobSpec) -> int:
    """Return how long a worker computes unpaid steps before pausing."""
    return max(MAX_UNRECORDED_SECONDS, _UNRECORDED_ROUNDS * spec.rounds.seconds)


def max_stall_seconds(spec: JobSpec) -> int:
    """Return how long a worker stays in a job without a step or a payment, while the verifier checks a round."""
    rounds = spec.rounds
    seconds = spec.max_wait_seconds + rounds.record_seconds
    num_audits = _AWAITED_AUDITS
    if not spec.round_kind.runs_ahead:
        # The workers are idle during all audits of the round, and while a record without work waits a round's time.
        num_audits += count_round_audits(spec)
        seconds += rounds.seconds
    return seconds + num_audits * rounds.audit_seconds


def count_round_audits(spec: JobSpec) -> int:
    """Return the audits for which a usual record may wait, including one flagged or last audit of each stage."""
    if spec.round_kind.has_pay_periods:
        num_replays = spec.parallelism.replicas if spec.audits_every_step else 0
    else:
        num_replays = int(audit_rate(spec) * spec.rounds.steps)
    return spec.parallelism.stages * (1 + num_replays)


def max_record_seconds(spec: JobSpec, contact_seconds: int) -> int:
    """Return the longest normal time between two records: a round, the timeout of a worker, and the audits."""
    drop_seconds = max(spec.rounds.timeout_seconds, contact_seconds)
    num_audits = _AWAITED_AUDITS + count_round_audits(spec)
    return spec.round_kind.max_training_seconds() + drop_seconds + num_audits * spec.rounds.audit_seconds


@dataclass(frozen=True, kw_only=True)
class ReplicaPlan:
    """The assignment of one replica in a round.

    Attributes:
        run: The id of an unbroken series of steps by the same workers. A swarm starts a new run from each
            merged checkpoint. A single replica's run continues until a worker changes.
        members: The worker of each stage.
        previous: For each stage, the digest that the round's first update must name as its predecessor. That is
            the last paid update if the run continues, and else the parent record.
        cursor: The number of batches that this replica has read before the round.
        steps: The most steps that the round's record pays, at most the rest of the replica's share of the job.
        position: The steps that all replicas have done before this round, which set the learning rate.
    """

    replica: int
    run: str
    members: tuple[LeaseId, ...]
    previous: tuple[str, ...]
    cursor: int
    steps: int
    position: int = 0


@dataclass(frozen=True, kw_only=True)
class RoundPlan:
    """The workers of a round, and the checkpoint from which they start.

    Attributes:
        parent: The digest of the parent record, or the job's id before the first record.
        checkpoint: The parent's checkpoint, or None before the first roster, when nobody trains yet.
        cursors: The number of batches that each replica has read before the round.
        replicas: The plans of the replicas that have a worker for each stage, and steps to do.
        parent_steps: The steps that the parent record has added.
    """

    job: str
    parent: str
    checkpoint: str | None
    cursors: tuple[int, ...]
    replicas: tuple[ReplicaPlan, ...]
    parent_steps: int = 0

    @property
    def recorded_steps(self) -> int:
        """The steps that all replicas have done before this round."""
        return sum(self.cursors)

    def find_replica(self, worker: LeaseId) -> ReplicaPlan | None:
        """Return the replica in which a lease works, or None if the lease has no work in this round."""
        return next((replica for replica in self.replicas if worker in replica.members), None)


def plan_round(job_id: str, spec: JobSpec, record: RoundRecord | None, record_digest: str) -> RoundPlan:
    """Return the plan of the round after a record. Before the first record, pass None and the job's id.

    Raises:
        MalformedError: The record does not fit the job, so its verifier is faulty.
    """
    num_stages = spec.parallelism.stages
    num_replicas = spec.parallelism.replicas
    if record is None:
        return RoundPlan(job=job_id, parent=job_id, checkpoint=None, cursors=(0,) * num_replicas, replicas=())
    _require_fits(spec, record)

    replicas = []
    working = [] if record.last else choose_replicas(spec, record.roster, record.cursors)
    for replica in working:
        members = record.roster[replica * num_stages : (replica + 1) * num_stages]
        continues_run = spec.round_kind.runs_ahead and tuple(work.worker for work in record.work) == members
        if continues_run:
            previous = tuple(work.newest_update for work in record.work)
        else:
            previous = (record_digest,) * num_stages
        remaining = len(spec.remaining_batches(replica, record.cursors[replica]))
        run = make_run_id(job_id, "" if spec.round_kind.runs_ahead else record_digest, members)
        replicas.append(
            ReplicaPlan(
                replica=replica,
                run=run,
                members=members,
                previous=previous,
                cursor=record.cursors[replica],
                steps=min(remaining, max_round_steps(spec)),
                position=record.total_steps,
            )
        )
    return RoundPlan(
        job=job_id,
        parent=record_digest,
        checkpoint=None if record.checkpoint == NO_CHECKPOINT else record.checkpoint,
        cursors=record.cursors,
        replicas=tuple(replicas),
        parent_steps=count_paid_steps(record, num_stages),
    )


def choose_replicas(spec: JobSpec, roster: Sequence[LeaseId], cursors: Sequence[int]) -> list[int]:
    """Return the replicas that work after a record: those with a worker for each stage, and batches left to read."""
    staffed = list_staffed_replicas(spec, roster)
    return [replica for replica in staffed if spec.remaining_batches(replica, cursors[replica])]


def count_paid_steps(record: RoundRecord, num_stages: int) -> int:
    """Return the steps that a record adds. `record.work` lists each step once for each stage."""
    return sum(work.steps for work in record.work) // num_stages


def is_saved(spec: JobSpec, record: RoundRecord) -> bool:
    """Return whether `save_steps` keeps a record's checkpoint."""
    steps = record.total_steps
    previous_steps = steps - count_paid_steps(record, spec.parallelism.stages)
    return spec.count_saves(previous_steps, steps) > 0


def count_steps_by_lease(records: Iterable[RoundRecord]) -> Counter[LeaseId]:
    """Return the steps that the records pay to each lease."""
    steps: Counter[LeaseId] = Counter()
    for record in records:
        for work in record.work:
            steps[work.worker] += work.steps
    return steps


def number_step(spec: JobSpec, replica: int, cursor: int) -> int:
    """Return the number that users see for a step, or for an update's first step: the batch's number, from 1."""
    return cursor * spec.parallelism.replicas + replica + 1


def make_run_id(job_id: str, record_digest: str, members: Sequence[LeaseId]) -> str:
    """Return `ReplicaPlan.run`. A single replica's run spans several records, so its `record_digest` is empty."""
    parts = [job_id, record_digest, [vars(member) for member in members]]
    return digest_blob(json.dumps(parts).encode())


def _require_fits(spec: JobSpec, record: RoundRecord) -> None:
    """Check the record's sizes and steps, and that each worker appears once, in the stage of its own slot."""
    num_stages = spec.parallelism.stages
    num_replicas = spec.parallelism.replicas
    members = [member for member in record.roster if member != GAP]
    has_member_in_wrong_stage = any(
        member != GAP and member.slot % num_stages != index % num_stages for index, member in enumerate(record.roster)
    )
    if (
        len(record.roster) != num_stages * num_replicas
        or len(record.cursors) != num_replicas
        or record.total_steps > spec.training.steps
        or len(set(members)) != len(members)
        or has_member_in_wrong_stage
    ):
        raise MalformedError("the verifier's newest record does not fit the job; `sentinel job close` ends it")


@dataclass(frozen=True, kw_only=True)
class ReplicaResult:
    """The steps of a replica that the verifier has accepted, and the digest of each stage's newest accepted update."""

    plan: ReplicaPlan
    steps: int
    newest_updates: tuple[str, ...]


def advance_cursors(plan: RoundPlan, results: Sequence[ReplicaResult]) -> tuple[int, ...]:
    """Return the cursor of each replica after these results."""
    steps = {result.plan.replica: result.steps for result in results}
    return tuple(cursor + steps.get(replica, 0) for replica, cursor in enumerate(plan.cursors))


def measure_paces(results: Sequence[ReplicaResult], recent_records: Sequence[RoundRecord]) -> dict[LeaseId, int]:
    """Return the steps that each worker does in a round, which are usually the steps in `results`.

    A worker that has run out of batches could have done more, and so counts with its best recent round. Otherwise a
    slow worker would rank first at the job's end, and get the last unread batches.
    """
    paces: dict[LeaseId, int] = defaultdict(int)
    for record in recent_records:
        for work in record.work:
            paces[work.worker] = max(paces[work.worker], work.steps)
    for result in results:
        has_run_out = result.steps == result.plan.steps
        for member in result.plan.members:
            paces[member] = max(paces[member], result.steps) if has_run_out else result.steps
    return paces


def build_roster(
    spec: JobSpec,
    workers: Collection[LeaseId],
    *,
    cursors: Sequence[int],
    compute_ms: Mapping[LeaseId, int],
    paces: Mapping[LeaseId, int],
    late: Collection[LeaseId] = (),
    pipelines: Sequence[Sequence[LeaseId]] = (),
) -> tuple[LeaseId, ...]:
    """Return a roster in which workers of similar speed share a pipeline, as in SWARM (arXiv 2301.11913).

    The fastest pipeline becomes the replica that has read the fewest batches. So a batch that was not merged is read in
    the next round, and the cursors stay close together even if some replicas have no workers.
    A swarm that needs several replicas has an empty roster until it has `spec.min_replicas`.

    Args:
        cursors: The cursor of each replica in the record.
        compute_ms: The milliseconds that each worker takes for an update. Unlisted workers count as the slowest.
        paces: The result of `measure_paces`. With a single stage, workers are ranked by this, not by `compute_ms`.
        late: The workers whose update has missed this round's deadline. Late workers are sorted last.
        pipelines: Each of these stays together if it is complete, and none of its workers is late.
    """
    num_stages = spec.parallelism.stages

    def slowness(worker: LeaseId) -> tuple[bool, int]:
        if num_stages == 1:
            return worker in late, -paces.get(worker, 0)
        # Round the time to a power of two, so that small differences do not change the roster.
        return worker in late, compute_ms.get(worker, _UNKNOWN_COMPUTE_MS).bit_length()

    replicas = sorted(range(len(cursors)), key=cursors.__getitem__)  # The lowest cursor comes first.
    roster = [GAP] * (num_stages * len(replicas))
    counts = Counter(worker.slot % num_stages for worker in workers)
    if spec.min_replicas > 1 and any(counts[stage] < spec.min_replicas for stage in range(num_stages)):
        return tuple(roster)
    intact = [members for members in pipelines if all(worker in workers and worker not in late for worker in members)]
    intact.sort(key=lambda members: -paces.get(members[0], 0))
    for stage in range(num_stages):
        kept = [members[stage] for members in intact]
        others = sorted(worker for worker in workers if worker.slot % num_stages == stage and worker not in kept)
        for replica, worker in zip(replicas, kept + sorted(others, key=slowness), strict=False):
            roster[replica * num_stages + stage] = worker
    return tuple(roster)


def list_staffed_replicas(spec: JobSpec, roster: Sequence[LeaseId]) -> list[int]:
    """Return the replicas of a roster that have a worker for each stage."""
    size = spec.parallelism.stages
    staffed = []
    for start in range(0, len(roster), size):
        members = roster[start : start + size]
        if GAP not in members:
            staffed.append(start // size)
    return staffed


def build_record(
    plan: RoundPlan,
    results: Sequence[ReplicaResult],
    *,
    checkpoint: str,
    roster: tuple[LeaseId, ...],
    dropped: Collection[LeaseId],
    faulty: Collection[LeaseId] = (),
    last: bool,
) -> RoundRecord:
    """Return the record that pays these results."""
    work = []
    for result in results:
        if result.steps == 0:
            continue
        for member, newest in zip(result.plan.members, result.newest_updates, strict=True):
            work.append(Work(slot=member.slot, lease=member.lease, steps=result.steps, newest_update=newest))
    return RoundRecord(
        job=plan.job,
        parent=plan.parent,
        work=tuple(work),
        checkpoint=checkpoint,
        roster=(GAP,) * len(roster) if last else roster,
        cursors=advance_cursors(plan, results),
        dropped=tuple(sorted(dropped)),
        faulty=tuple(sorted(faulty)),
        last=last,
    )


def audit_rate(spec: JobSpec) -> float:
    """Return the probability that the verifier picks a given update for a random audit before its record."""
    if spec.audits_every_step:
        return 1.0
    if spec.round_kind.has_pay_periods:  # A swarm's pay periods are audited after their records.
        return 0.0
    return min(spec.verification.num_audits / spec.training.steps, _MAX_AUDIT_RATE)


def audited_share(spec: JobSpec) -> float:
    """Return the expected share of a single replica's steps that the verifier draws, with the last audit of each round.

    Qualifying steps, flagged steps and the audits of rounds that end early come on top.
    """
    rate = audit_rate(spec)
    round_steps = max_round_steps(spec)
    # The last audit adds one step to a round, unless all of its steps were drawn already.
    return rate + (1.0 - rate**round_steps) / round_steps
