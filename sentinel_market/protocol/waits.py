"""The definition of a stall, and status lines for a job that is not training: the awaited party and the next event.

These are pure functions of the job on the chain and of its participants' statuses. The terminals and the page show
`explain_wait`. The lines round their times coarsely, so a program that prints each change prints few lines.

A stall is an overdue record, and not a late step, because every party reads the same time of a record from the chain.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from sentinel_market.protocol.costs.rates import planned_step_seconds
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.limits import STALL_TIMEOUT_SECONDS
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.rounds import max_record_seconds
from sentinel_market.protocol.status import Awaited, SeenStatus, State
from sentinel_market.utils.text import format_count, short_address

CONTACT_PERIODS_TO_LEAVE: Final = 3
"""The part of `verifier_timeout_seconds` that does not depend on the job, in contact periods."""
MAX_IDLE_RECORDS: Final = 4
"""This many records in a row without a step still count as progress. Replacing a worker takes two."""
MAX_RECORD_TIMES: Final = 50
"""A reader looks this many records back for progress. A job without any in these records counts as stalled."""
_MAX_REASONS: Final = 3
_MAX_REASON_LENGTH: Final = 300
_MINUTES: Final = (1, 2, 5, 10, 20, 30)
"""The values to which status lines round a duration of less than an hour."""
_SLOW_STEP_FACTOR: Final = 3
"""A worker that is in contact is named as awaited when its step takes this many times longer than planned."""


class Wait(NamedTuple):
    """A job's status line, and whether the job is stalled. The line is None during training and after the end.

    A job can train while some slots are vacant. `skips` then has a sentence for each reason why workers skip the job.
    """

    text: str | None = None
    is_stalled: bool = False
    skips: tuple[str, ...] = ()


def find_progress_time(record_times: Sequence[int]) -> int:
    """Return the time of the newest record that counts as progress, so that endless drops cannot hide a stall.

    Args:
        record_times: The block times of the newest record that paid steps, and of all later records, oldest first.
    """
    if len(record_times) >= MAX_RECORD_TIMES:
        return 0
    progress_times = record_times[: 1 + MAX_IDLE_RECORDS]
    return progress_times[-1]


def is_stalled(job: Job, spec: JobSpec | None, *, recorded_at: int, halt: int, contact_seconds: int) -> bool:
    """Return whether an open job's next record is overdue. That includes a record that should drop a worker.

    No record is due before a replica is complete. The first roster then has an hour, because the verifier may have to
    queue the job and download its model. A job owes no record without `min_replicas` replicas.

    Args:
        spec: The job file, or None if the file cannot be read. Every record then gets an hour.
        recorded_at: The result of `find_progress_time`.
        halt: The seconds for which the chain has stood still since `job.time`, or 0.
    """
    if job.is_closed:
        return False
    now = job.time + halt
    if spec is not None:
        claims = sorted(holder.claimed_at for holder in job.holders.values())
        if count_missing_workers(job, spec.min_replicas):
            return False
        staffed_at = claims[spec.min_replicas * job.terms.stages - 1]
        recorded_at = max(recorded_at, staffed_at)
    has_begun = job.rounds > 1  # The first record is the acceptance, and the second has the first roster.
    if has_begun:
        limit = STALL_TIMEOUT_SECONDS if spec is None else max_record_seconds(spec, contact_seconds)
        return now - recorded_at > limit
    if min(workers_by_stage(job)) == 0:
        return False
    limit = STALL_TIMEOUT_SECONDS
    if spec is not None:  # The first roster waits for workers to qualify.
        limit += max(spec.rounds.seconds, spec.rounds.timeout_seconds)
    return now - max(holder.claimed_at for holder in job.holders.values()) > limit


def explain_wait(
    job: Job,
    spec: JobSpec | None,
    statuses: Sequence[SeenStatus] | str,
    *,
    recorded_at: int,
    halt: int,
    contact_seconds: int,
) -> Wait:
    """Return whether a job `is_stalled`, and the best known reason for any wait.

    Args:
        spec, recorded_at, halt: See `is_stalled`.
        statuses: The job's statuses, or a sentence that says why the statuses cannot be read.
    """
    stalled = is_stalled(job, spec, recorded_at=recorded_at, halt=halt, contact_seconds=contact_seconds)
    reasons: list[str | None] = []
    skips: tuple[str, ...] = ()
    if isinstance(statuses, str):
        reasons = [statuses]
    elif job.has_ended:
        return Wait()
    elif halt:
        reasons = [f"The chain has had no new block {_for(halt)}."]
    elif spec is None:
        reasons = ["The job waits for a valid job file from its submitter."]
    else:
        step_seconds = _SLOW_STEP_FACTOR * planned_step_seconds(spec) * spec.training.local_steps
        reasons = [
            describe_wait(
                job,
                statuses,
                contact_seconds=contact_seconds,
                step_seconds=step_seconds,
                round_seconds=spec.rounds.seconds,
                min_replicas=spec.min_replicas,
            )
        ]
        if reasons == [None] and any(slot.vacant for slot in job.slots):
            skips = tuple(_describe_skips(job, statuses))
        verifier = find_verifier_status(job, statuses)
        if verifier is not None and verifier.status.reason and verifier.status.state in ("accepted", "working"):
            reasons.append(f"Verifier {short_address(job.terms.verifier)} says: {_reason(verifier)}.")
    text = " ".join(filter(None, reasons))
    if stalled:
        text = f"The job is stalled: its next record is overdue. {text or 'No party gives a reason.'}"
    return Wait(text or None, stalled, skips)


def describe_wait(
    job: Job,
    statuses: Sequence[SeenStatus],
    *,
    contact_seconds: int,
    step_seconds: float = 0.0,
    round_seconds: int = 0,
    min_replicas: int = 1,
) -> str | None:
    """Return a status line for a waiting job, or None if the job is training or has ended.

    Args:
        contact_seconds: The network's contact period.
        step_seconds: The line names a worker that is in contact only after a wait of this length.
        round_seconds: The job's stated time for a round.
        min_replicas: See `JobSpec`.
    """
    if job.has_ended:
        return None
    verifier = find_verifier_status(job, statuses)
    if not job.is_accepted:
        return _describe_acceptance(job, verifier, contact_seconds)
    if job.is_closed:
        return f"The job is closed. It ends with its last record, or {_within(job.ends_at - job.time)}."
    has_workers = is_staffed(job, min_replicas)
    is_absent = is_verifier_absent(job, statuses, contact_seconds=contact_seconds)
    if is_absent and (has_workers or verifier_silence(job, statuses) > contact_seconds):
        return _describe_absence(job, verifier, timeout=verifier_timeout_seconds(round_seconds, contact_seconds))
    if awaits_submitter(job, statuses, contact_seconds):
        return (
            f"Waiting for the submitter's data. Keep `sentinel job watch {job.number}` running on the machine that "
            "posted the job. Otherwise its workers leave, and it closes within a day after that."
        )
    if verifier is None or not has_workers:
        return _describe_vacancy(job, statuses, min_replicas)
    if verifier.status.state != "working":
        return _describe_unready(job, verifier)
    awaited = list(verifier.status.awaited)
    # Rounds do not wait for newcomers. So if the paid workers are enough to train, name only paid workers.
    paid = {worker for worker, lease in job.holders.items() if lease.earned}
    paid_stages = {worker.slot % job.terms.stages for worker in paid}
    if len(paid) >= min_replicas and len(paid_stages) == job.terms.stages:
        awaited = [entry for entry in awaited if entry.worker in paid]
    for entry in sorted(awaited, key=lambda entry: entry.seconds_left):
        line = _describe_awaited(job, entry, statuses, contact_seconds, step_seconds)
        if line:
            return line
    return "Waiting for the workers to qualify for the first round." if job.rounds <= 1 else None


def find_verifier_status(job: Job, statuses: Iterable[SeenStatus]) -> SeenStatus | None:
    """Return the newest status of the job's verifier, or None if it has sent none."""
    own = [seen for seen in statuses if seen.status.role == "verifier" and seen.status.account == job.terms.verifier]
    return min(own, key=lambda seen: seen.age, default=None)


def find_worker_status(statuses: Iterable[SeenStatus], key: str) -> SeenStatus | None:
    """Return the status of the worker with this hot key, or None."""
    return next((seen for seen in statuses if seen.key == key and seen.status.role == "worker"), None)


def select_for_worker(job: Job, statuses: Sequence[SeenStatus], key: str) -> list[SeenStatus]:
    """Return the statuses that the worker with this key needs. The result does not grow with the job's slots.

    These are the statuses of that worker, of the verifier, and of the workers that skip the job. Of the leases that the
    verifier turns away, only the worker's own are left. Of the awaited workers, only the one that is closest to a drop
    is left, and its status is included too.
    """
    selected = []
    keys = {key}
    verifier = find_verifier_status(job, statuses)
    if verifier is not None:
        own_leases = {lease.id for lease in job.holders.values() if lease.key == key}
        turned_away = tuple(lease for lease in verifier.status.turned_away if lease in own_leases)
        awaited = tuple(sorted(verifier.status.awaited, key=lambda entry: entry.seconds_left)[:1])
        status = verifier.status.model_copy(update={"awaited": awaited, "turned_away": turned_away})
        selected.append(verifier.model_copy(update={"status": status}))
        for entry in awaited:
            newest = job.slots[entry.worker.slot].newest if job.has_lease(entry.worker) else None
            if newest is not None:
                keys.add(newest.key)
    workers = [seen for seen in statuses if seen.status.role == "worker"]
    return selected + [seen for seen in workers if seen.key in keys or seen.status.state == "skipping"]


def verifier_silence(job: Job, statuses: Iterable[SeenStatus]) -> int:
    """Return the seconds since an accepted job last heard from its verifier. One that has given up counts as silent."""
    verifier = find_verifier_status(job, statuses)
    if verifier is None or verifier.status.state == "refused":
        return job.time - job.accepted_at
    return verifier.age


def is_verifier_absent(job: Job, statuses: Iterable[SeenStatus], *, contact_seconds: int) -> bool:
    """Return whether a job's verifier has refused it, or is out of contact."""
    verifier = find_verifier_status(job, statuses)
    # The verifier is shown as absent after half a contact period, so that users are warned before workers leave.
    return verifier is None or verifier.status.state == "refused" or 2 * verifier.age > contact_seconds


def verifier_timeout_seconds(round_seconds: int, contact_seconds: int) -> int:
    """Return the `verifier_silence` after which workers leave: time to finish their update, and one more round."""
    return 2 * round_seconds + CONTACT_PERIODS_TO_LEAVE * contact_seconds


def awaits_submitter(
    job: Job, statuses: Iterable[SeenStatus], contact_seconds: int, states: Sequence[State] = ("starved", "suspended")
) -> bool:
    """Return whether the verifier is in contact, and waits for the submitter in one of `states`."""
    verifier = find_verifier_status(job, statuses)
    return verifier is not None and verifier.age <= contact_seconds and verifier.status.state in states


def workers_by_stage(job: Job) -> list[int]:
    """Return how many slots of each pipeline stage are held. The smallest count is the number of complete replicas."""
    counts = Counter(holder.slot % job.terms.stages for holder in job.holders)
    return [counts[stage] for stage in range(job.terms.stages)]


def is_staffed(job: Job, min_replicas: int = 1) -> bool:
    """Return whether steps can start: the job is open, and each pipeline stage has `min_replicas` workers."""
    return not job.is_closed and min(workers_by_stage(job)) >= min_replicas


def count_missing_workers(job: Job, num_replicas: int) -> int:
    """Return how many more workers this many complete replicas need."""
    return sum(max(0, num_replicas - count) for count in workers_by_stage(job))


def warn_of_deadline(job: Job, seconds_left: float | None) -> str:
    """Return a warning if the job's remaining time at its measured pace passes its deadline, or else ""."""
    if seconds_left is None or job.time + seconds_left <= job.closes_at:
        return ""
    return "At its present pace, the job reaches its deadline before its last step, and then ends unfinished."


def describe_admission_wait(account: str) -> str:
    """Return the admission instructions for a new verifier."""
    return f"Waiting for admission. Ask the network's owner to run: sentinel network admit {account}"


def describe_removal(account: str) -> str:
    """Return the error of a verifier that the network's owner has removed."""
    return f"the network's owner has removed the verifier {short_address(account)} for good; join with another --key"


def shorten_reason(reason: str) -> str:
    """Return a participant's reason as a part of a status line."""
    return reason[:_MAX_REASON_LENGTH].rstrip(". ") or "it gives no reason"


def _describe_acceptance(job: Job, verifier: SeenStatus | None, contact_seconds: int) -> str:
    name = short_address(job.terms.verifier)
    if verifier is not None and verifier.status.state == "refused":
        refusal = f"Verifier {name} refuses the job: {_reason(verifier)}."
        return f"{refusal} The job cannot start. Closing it costs none of its budget."
    activity = "checking" if verifier is not None and verifier.age <= contact_seconds else "no answer yet"
    waiting = f"Waiting for verifier {name} ({activity}) to accept the job, so far {_for(job.time - job.posted_at)}."
    outlook = f"Without acceptance {_within(job.closes_at - job.time)}, the job ends, and none of its budget is spent."
    return f"{waiting} {outlook}"


def _describe_absence(job: Job, verifier: SeenStatus | None, *, timeout: int) -> str:
    name = short_address(job.terms.verifier)
    leaving = f"workers leave {_within(timeout)}" if job.holders else "no worker takes the job"
    if verifier is not None and verifier.status.state == "refused":
        return (
            f"Verifier {name} has given up the job: {_reason(verifier)}. No step is recorded, and {leaving}. "
            "Its submitter can continue it with another verifier."
        )
    seconds = job.time - job.accepted_at if verifier is None else verifier.age
    return (
        f"Verifier {name} has been out of contact {_for(seconds)}. No step is recorded meanwhile, and {leaving}. "
        "Training resumes once the verifier is back."
    )


def _describe_vacancy(job: Job, statuses: Sequence[SeenStatus], min_replicas: int) -> str:
    stages = job.terms.stages
    empty = [stage for stage, count in enumerate(workers_by_stage(job)) if count < min_replicas]
    slots = [slot for number, slot in enumerate(job.slots) if number % stages in empty and slot.vacant]
    departures = [slot.newest.ends_at for slot in slots if slot.newest is not None]
    since = max([job.accepted_at, *departures])
    wanted = "a worker" if stages == 1 else f"workers in {len(empty)} of {stages} pipeline stages"
    if min_replicas > 1:
        missing = count_missing_workers(job, min_replicas)
        wanted = f"{missing} more of the {min_replicas * stages} workers that the job needs"
    sentences = [f"Waiting for {wanted}, so far {_for(job.time - since)}."]
    if not job.holders:
        sentences.append(f"If none comes, the job closes {_within(job.closes_at - job.time)}, with a refund.")
    return " ".join([*sentences, *_describe_skips(job, statuses)])


def _describe_skips(job: Job, statuses: Sequence[SeenStatus]) -> Iterator[str]:
    holder_keys = {holder.key for holder in job.holders.values()}
    workers = [seen for seen in statuses if seen.status.role == "worker" and seen.key not in holder_keys]
    skipping = [seen for seen in workers if seen.status.state == "skipping"]
    accounts = {_reason(seen): seen.status.account for seen in skipping}
    reasons = Counter(sorted(map(_reason, skipping)))
    for reason, count in reasons.most_common(_MAX_REASONS):
        subject = f"Worker {short_address(accounts[reason])}" if count == 1 else f"Each of {count} workers"
        if reason.startswith("this worker "):
            sentence = f"{subject} {reason.removeprefix('this worker ')}."
        else:
            sentence = f"{subject} skips the job: {reason}."
        # Other workers log this sentence too, where "this worker" would mean themselves.
        yield sentence.replace("this worker", "that worker").replace("this machine", "that machine")


def _describe_unready(job: Job, verifier: SeenStatus) -> str:
    name = short_address(verifier.status.account)
    if verifier.status.state == "queued":
        return f"Queued at verifier {name}: {_reason(verifier)}. Training starts when it has room."
    awaited = f"verifier {name} to load the model and the data"
    newcomers = [lease for lease in job.holders.values() if not lease.earned]
    if newcomers and job.recorded_steps:
        awaited = f"{format_count(len(newcomers), 'worker')} to catch up, and for {awaited}"
    return f"Waiting for {awaited}. Then training starts."


def _describe_awaited(
    job: Job,
    awaited: Awaited,
    statuses: Sequence[SeenStatus],
    contact_seconds: int,
    step_seconds: float,
) -> str | None:
    """Return a line about a worker that the verifier waits for, or None if a normal step takes this long."""
    slot = awaited.worker.slot
    lease = job.slots[slot].newest if slot < len(job.slots) else None
    if lease is None or lease.id != awaited.worker:
        return None
    seen = find_worker_status(statuses, lease.key)
    silence = awaited.seconds if seen is None else seen.age
    deadline = f"{_within(awaited.seconds_left)} (sooner if it loses contact)"
    if 2 * silence > contact_seconds:
        activity = f"has been out of contact {_for(silence)}"
        # The verifier may have written its status before it noticed the silence, with the deadline for slow workers.
        deadline = _within(min(awaited.seconds_left, contact_seconds))
    elif awaited.seconds <= max(step_seconds, contact_seconds / 2):
        return None
    elif seen is not None and seen.status.reason:
        activity = f"says: {_reason(seen)}"
    elif seen is not None and seen.status.state == "preparing":
        activity = f"has been loading the model and the data {_for(awaited.seconds)}"
    elif not lease.earned:
        activity = f"has been catching up or computing its first update {_for(awaited.seconds)}"
    else:
        activity = f"has sent nothing {_for(awaited.seconds)}"
    if awaited.seconds_left == 0:  # Only a record drops a worker, and the record waits for the other replicas.
        deadline = "before that record"
    outlook = ""
    if job.terms.replicas > 1 and lease.earned:
        outlook = " If another replica delivers, the round ends at its deadline."
    return (
        f"Waiting for worker {short_address(lease.worker)} in slot {slot}, which {activity}. "
        f"The record that ends this round drops it and offers its slot again, unless it answers {deadline}.{outlook}"
    )


def _reason(seen: SeenStatus) -> str:
    return shorten_reason(seen.status.reason)


def _for(seconds: int) -> str:
    """Format a duration, rounded down ever more coarsely, as in "for over 5 minutes"."""
    if seconds < 60:
        return "for under a minute"
    if seconds >= 3600:
        return f"for over {format_count(seconds // 3600, 'hour')}"
    rounded = max(minutes for minutes in _MINUTES if 60 * minutes <= seconds)
    return f"for over {format_count(rounded, 'minute')}"


def _within(seconds: int) -> str:
    """Format a duration, rounded up, as in "within 5 minutes"."""
    for minutes in _MINUTES:
        if seconds <= 60 * minutes:
            return f"within {format_count(minutes, 'minute')}"
    return f"within {format_count(math.ceil(seconds / 3600), 'hour')}"
