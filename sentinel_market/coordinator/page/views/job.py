"""The JSON for a job on the public web page, and for its row in a list. `page/reader.py` calls the builders.

Amounts are text with the currency's symbol, and times are seconds of the chain's clock.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from sentinel_market.coordinator.page.views.case import Accusation
from sentinel_market.coordinator.page.views.rounds import (
    EventView,
    RoundView,
    describe_events,
    list_rounds,
    match_messages,
    measure_throughput,
)
from sentinel_market.coordinator.page.views.workers import (
    LossMarks,
    SuspectView,
    WorkerView,
    build_worker_view,
    count_strikes,
    find_suspects,
    format_worker_id,
    list_marks,
)
from sentinel_market.coordinator.services.audits import JobAudits
from sentinel_market.protocol.history import AccountHistory, Event, Round
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.market import Job, Lease, LeaseId, RoundRecord, Terms
from sentinel_market.protocol.messages import RoundMessage
from sentinel_market.protocol.pool import Pool
from sentinel_market.protocol.status import Status
from sentinel_market.protocol.verdict import Replays, TrustedCheckpoint, Verdict
from sentinel_market.protocol.waits import Wait, warn_of_deadline
from sentinel_market.utils.amounts import show_amount, show_sum
from sentinel_market.utils.text import format_count
from sentinel_market.verification.ledger import AuditTally
from sentinel_market.verification.report import JobReport


@dataclass(frozen=True, kw_only=True)
class JobSummary:
    """A job in a list. `name` and `model` are empty without the job file. `spent` includes all fees.

    `state` is "unaccepted", "waiting", "training", "stalled", "closing" or "settling". In the end it is "finished"
    for a success, "tainted" after a failed replay, "ended" before the last step, "untrained", "damaged", or "failed"
    if too little pay was released.

    `spent`, `refunded` and `in_escrow` add up to `budget`. `refunded` is None before the first refund.
    """

    number: int
    name: str
    model: str
    state: str
    steps: int
    recorded_steps: int
    budget: str
    spent: str
    refunded: str | None
    in_escrow: str


@dataclass(frozen=True, kw_only=True)
class JobListView:
    """One page of all jobs, the newest first. Pages count from 1."""

    jobs: list[JobSummary]
    page: int
    num_pages: int
    num_jobs: int


@dataclass(frozen=True, kw_only=True)
class SlotView:
    """A slot of a job.

    Attributes:
        state: "training", "waiting" (for another stage, or with the whole job), "joining" (claimed, but not in the
            roster yet, as while a newcomer catches up), "vacant" or "ended".
        worker: The account that holds the slot, or that held it last in a job that has ended.
        worker_id: The `id` of that account's lease.
    """

    slot: int
    state: str
    worker: str | None = None
    worker_id: str | None = None


@dataclass(frozen=True, kw_only=True)
class PayView:
    """Workers' pay in one state. A step of one pipeline stage counts as one."""

    amount: str
    steps: int


@dataclass(frozen=True, kw_only=True)
class AccusationSummary:
    """A finding or a case. A case without a finding has no step or cause."""

    id: str
    worker: str
    step: int | None
    cause: str | None
    status: str


@dataclass(frozen=True, kw_only=True)
class JobDetailView:
    """The page of a job.

    Attributes:
        submitter: The account that has paid. In an open run, that is the contract of the pool.
        pool: The number and the organizer of that pool.
        waits_for: The reason for a wait, a stall or an early end, or "".
        outcome: The verdict and the count of replays, in the sentences that the commands print.
        doubts: Sentences on the model's false updates and on the steps that were left out of it.
        left_out_steps: The recorded steps that the merge has left out.
        struck_steps: Those of them that belong to stopped pipelines. The others have raised the loss.
        lost_flags: The flags that the verifier has dropped without a replay.
        replays: The recorded updates, and how many were replayed. It is None until they are counted.
        trusted: In a tainted job, the last kept checkpoint before the first suspect update.
        best_steps: The steps of the best checkpoint that precedes all suspect updates.
        pay: The workers' held, released, frozen, burnt and returned pay.
        late_pay: Why the oldest held pay is late, or "".
        unruled_reports: The number of reports without a ruling.
        money_left: The money in escrow, with the held and the frozen pay. If `is_refunded`, the sum of the refunds.
        skip_reasons: Why workers leave slots vacant while the job trains, or "".
        seconds_left: The remaining time, at the pace of `tokens_per_second`. The submitter's terminal shows it too.
        deadline_warning: A sentence if `seconds_left` passes the deadline, or "".
        settings: Pairs of a title and a value, like `terms`.
        grid: The slots, with a row for each replica and a column for each stage.
        strikes: The strikes at the newest record of each worker that has any, by its `id`. Only the recent
            rounds count.
        suspects: The workers that have lied or may have, beginning with the slashed ones.
        inspected: The worker that the request names, or else the first suspect.
        slot_times: By slot, the milliseconds that its newest worker says it has computed, and the rest of the time
            for which it has held the slot. A worker without an update is left out.
        training_curve: Pairs of a step and a loss in nats, like `validation_curve`. The loss is the mean over the
            updates that a round has recorded.
        validation_coverage: The sequences on which each validation loss is measured. See `describe_coverage`.
        tokens_per_second: The throughput of the last few rounds, over all replicas.
        throughput: Pairs of a round's last step and its tokens per second.
        tally: The verifier's owed and proven audits. It is None from a week after the job's end.
        replayed_steps: The recorded steps with a proof of their replay, summed over the stages. None without `replays`.
        rounds: The newest rounds, oldest first.
        pull_command: The shell command that downloads the model.
        names: The display names from the machines' listings, by account.
    """

    summary: JobSummary
    submitter: str
    pool: tuple[int, str] | None
    verifier: str
    waits_for: str
    verdict: Verdict
    outcome: str
    doubts: list[str]
    left_out_steps: int
    struck_steps: int | None
    lost_flags: int
    replays: Replays | None
    trusted: TrustedCheckpoint | None
    best_steps: int | None
    pay: dict[str, PayView]
    late_pay: str
    unruled_reports: int
    skip_reasons: str
    posted_at: int
    deadline: int
    ended_at: int | None
    seconds_to_deadline: int
    seconds_left: int | None
    deadline_warning: str
    money_left: str
    is_refunded: bool
    settings: list[tuple[str, str]]
    terms: list[tuple[str, str]]
    grid: list[list[SlotView]]
    strikes: dict[str, int]
    suspects: list[SuspectView]
    inspected: WorkerView | None
    slot_times: dict[int, tuple[int, int]]
    training_curve: list[tuple[int, float]]
    validation_curve: list[tuple[int, float]]
    validation_coverage: str
    tokens_per_second: float | None
    throughput: list[tuple[int, float]]
    tally: AuditTally | None
    replayed_steps: int | None
    rounds: list[RoundView]
    marks: LossMarks
    findings: list[AccusationSummary]
    events: list[EventView]
    pull_command: str
    names: dict[str, str]


@dataclass(frozen=True, kw_only=True)
class FeedProgress:
    """A job's progress, from its newest round record and its feed.

    Attributes:
        audits: None if the job's audits are not counted.
        training_curve: Pairs of a step and a loss.
        rounds: The newest rounds, oldest first.
        events: The newest events, newest first.
        accounts: The account of each lease.
        read_totals: Returns an account's totals in this job.
    """

    record: RoundRecord | None
    wait: Wait
    report: JobReport
    late_pay: str
    slot_times: dict[int, tuple[int, int]]
    training_curve: Sequence[tuple[int, float]]
    validation_curve: Sequence[tuple[int, float]]
    accusations: Sequence[Accusation]
    rounds: Sequence[Round]
    audits: JobAudits | None
    messages: Sequence[RoundMessage]
    events: Sequence[Event]
    accounts: dict[LeaseId, str]
    read_totals: Callable[[str], AccountHistory]
    names: dict[str, str]


def explain_end(job: Job, statuses: Sequence[Status]) -> str:
    """Return the reason for a job's early end, or "" after a normal one."""
    if job.lacks_verifier and job.recorded_steps < job.terms.steps:
        return "The job has ended, because the network's owner has removed its verifier."
    if job.is_accepted:
        return ""
    refusals = [f"Refused: {status.reason.rstrip('.')}." for status in statuses if status.state == "refused"]
    return " ".join(["The job was not accepted.", *refusals])


def _show_books(job: Job, fee_bps: int) -> list[str]:
    """Return a job's budget, and its parts that are spent, refunded and in escrow."""
    cost = job.spent(fee_bps)
    return show_sum(cost, job.refund, job.budget - cost - job.refund)


def build_amount_format(jobs: Sequence[Job], fee_bps: int) -> Callable[[int], str]:
    """Return a `show_amount` that gives these jobs' refunds the digits of their rows, which must add up."""
    refunds = {job.refund: _show_books(job, fee_bps)[2] for job in jobs if job.refund}
    return lambda amount: refunds.get(amount) or show_amount(amount)


def summarize_job(job: Job, spec: JobSpec | None, wait: Wait, *, verdict: Verdict, fee_bps: int) -> JobSummary:
    """Return the row of a job in a list."""
    budget, spent, refunded, in_escrow = _show_books(job, fee_bps)
    return JobSummary(
        number=job.number,
        name="" if spec is None else spec.name,
        model="" if spec is None else spec.model.name[:100],
        state=_get_state(job, wait, verdict),
        steps=job.terms.steps,
        recorded_steps=job.recorded_steps,
        budget=budget,
        spent=spent,
        refunded=refunded if job.refund or job.refunded else None,
        in_escrow=in_escrow,
    )


def build_job_view(
    job: Job,
    spec: JobSpec | None,
    progress: FeedProgress,
    *,
    pool: Pool | None,
    fee_bps: int,
    chain_id: int,
    worker: LeaseId | None,
) -> JobDetailView:
    """Return the view of a job.

    Args:
        pool: The pool that has paid for the job, if any.
        worker: The worker whose metrics the visitor has asked for, if any.
    """
    report = progress.report
    summary = summarize_job(job, spec, progress.wait, verdict=report.verdict, fee_bps=fee_bps)
    explained = match_messages(progress.rounds, progress.messages)
    throughput, tokens_per_second = ([], None) if spec is None else measure_throughput(spec, progress.rounds)
    seconds_left = None
    if summary.state == "training" and spec is not None and tokens_per_second:
        newest = progress.rounds[-1]
        tokens_left = (job.terms.steps - newest.steps) * spec.step_tokens
        expected_end = newest.time + round(tokens_left / tokens_per_second)
        if expected_end > job.time:
            seconds_left = expected_end - job.time
    totals = {accusation.worker: progress.read_totals(accusation.worker) for accusation in progress.accusations}
    suspects = find_suspects(
        job.terms, spec, explained, accusations=progress.accusations, accounts=progress.accounts, totals=totals
    )
    worker = worker or next(iter(suspects), None)
    inspected = None
    if worker is not None and worker in progress.accounts:
        account = progress.accounts[worker]
        steps = progress.read_totals(account).steps
        inspected = build_worker_view(job, explained, progress.accusations, worker=worker, account=account, steps=steps)
    show = build_amount_format([job], fee_bps)
    return JobDetailView(
        summary=summary,
        submitter=job.submitter,
        pool=(pool.number, pool.organizer) if pool else None,
        verifier=job.terms.verifier,
        waits_for=progress.wait.text or "",
        verdict=report.verdict,
        outcome=report.describe_outcome(),
        doubts=report.describe_doubts(),
        left_out_steps=report.left_out_steps,
        struck_steps=report.struck_steps,
        lost_flags=report.lost_flags,
        replays=report.replays,
        trusted=report.trusted if report.own_false_updates else None,
        best_steps=report.best_steps,
        pay=sum_pay([job], job.terms.price),
        late_pay=progress.late_pay,
        unruled_reports=progress.audits.unruled_reports if progress.audits else 0,
        skip_reasons=" ".join(progress.wait.skips),
        posted_at=job.posted_at,
        deadline=job.closes_at,
        ended_at=job.ends_at if job.has_ended else None,
        seconds_to_deadline=max(0, job.closes_at - job.time),
        seconds_left=seconds_left,
        deadline_warning=warn_of_deadline(job, seconds_left),
        money_left=(job.refunded and summary.refunded) or summary.in_escrow,
        is_refunded=job.refunded,
        settings=[] if spec is None else list_training_settings(spec),
        terms=list_terms(job.terms),
        grid=_build_grid(job, progress),
        strikes=count_strikes(explained),
        suspects=list(suspects.values()),
        inspected=inspected,
        slot_times=progress.slot_times,
        training_curve=list(progress.training_curve),
        validation_curve=list(progress.validation_curve),
        validation_coverage=describe_coverage(spec),
        tokens_per_second=tokens_per_second,
        throughput=throughput,
        tally=progress.audits.tally if progress.audits else None,
        replayed_steps=progress.audits.replayed_steps if progress.audits else None,
        rounds=[] if spec is None else list_rounds(spec, explained, progress.accusations, progress.audits),
        marks=list_marks(spec, explained, progress.accusations),
        events=describe_events(progress.events, explained, chain_id, show=show, refunds_to_pool=pool is not None),
        pull_command=f"sentinel job pull {job.number} {summary.name.replace(' ', '-') or 'my-model'}",
        names=progress.names,
        findings=[_summarize_accusation(accusation, spec) for accusation in progress.accusations],
    )


def sum_pay(jobs: Sequence[Job], price: int) -> dict[str, PayView]:
    """Return the workers' pay in each state, over jobs with the same price."""
    totals: Counter[str] = Counter()
    for job in jobs:
        totals.update(vars(job.payroll.steps))
    return {state: PayView(amount=show_amount(steps * price), steps=steps) for state, steps in totals.items()}


def _get_state(job: Job, wait: Wait, verdict: Verdict) -> str:
    if verdict.state in ("damaged", "untrained"):
        return verdict.state
    if job.is_over and not job.is_settled:
        return "settling"
    if verdict.state == "unreleased":
        return "failed"
    if verdict.state == "success":
        return "finished"
    if verdict.state == "tainted":
        return "tainted"
    if job.has_ended:
        return "ended"
    if job.is_closed:
        return "closing"
    if not job.is_accepted:
        return "unaccepted"
    if wait.is_stalled:
        return "stalled"
    return "waiting" if wait.text else "training"


def describe_coverage(spec: JobSpec | None) -> str:
    """Return what a validation loss is measured on. The job file states a limit, and not the size of the set."""
    if spec is None:
        return "an unknown number of sequences"
    return f"at most {format_count(spec.training.eval_sequences, 'sequence')}"


def list_training_settings(spec: JobSpec) -> list[tuple[str, str]]:
    """Return a job's recipe, as pairs of a title and a value."""
    model = spec.model
    training = spec.training
    return [
        ("Method", f"LoRA, rank {model.lora_rank}" if model.is_lora else "All weights"),
        ("Task", "Fine-tuning" if model.is_pretrained else "Pretraining"),
        ("Batch size", f"{training.batch_size:,}"),
        ("Sequence length", f"{model.seq_len:,} tokens"),
        ("Learning rate", f"{training.learning_rate:.3g}"),
        ("Compute class", spec.describe_classes()),
        ("Precision", " and ".join(dict.fromkeys(in_class.training.precision for in_class in spec.by_class))),
        ("Update quantization", f"{training.bits}-bit"),
        ("Steps per round", f"{training.local_steps:,} per replica"),
        ("Audits", "Every update" if spec.audits_every_step else "One update in each pay period"),
    ]


def list_terms(terms: Terms) -> list[tuple[str, str]]:
    """Return a job's terms, as pairs of a title and a value."""
    return [
        ("Workers", f"{len(terms.allowed_workers)} invited" if terms.allowed_workers else "Permissionless"),
        ("Stake per slot", show_amount(terms.stake)),
        ("Deposit per claim", show_amount(terms.deposit)),
        ("Worker pay per step", show_amount(terms.price)),
        ("Verifier pay per step", show_amount(terms.verifier_price)),
        ("Verifier start fee", show_amount(terms.start_fee)),
        ("Storage fee", show_amount(terms.storage_fee)),
    ]


def _summarize_accusation(accusation: Accusation, spec: JobSpec | None) -> AccusationSummary:
    return AccusationSummary(
        id=accusation.id,
        worker=accusation.worker,
        step=accusation.find_step(spec),
        cause=None if accusation.finding is None else accusation.finding.trigger,
        status=accusation.status,
    )


def _build_grid(job: Job, progress: FeedProgress) -> list[list[SlotView]]:
    """Return the slots by replica and stage. The roster decides who shares a pipeline."""
    stages = job.terms.stages
    holders = job.holders
    roster = progress.record.roster[: len(job.slots)] if progress.record is not None else ()
    # A cell's index is `replica * stages + stage`, as in the roster. Workers that have left are skipped.
    roster_index_by_slot = {}
    for index, worker in enumerate(roster):
        is_in_own_stage = worker.slot % stages == index % stages
        if worker in holders and is_in_own_stage:
            roster_index_by_slot[worker.slot] = index
    cells = {}
    for index in roster_index_by_slot.values():
        holder = holders[roster[index]]
        replica_start = index - index % stages
        is_complete = all(member in holders for member in roster[replica_start : replica_start + stages])
        state = "training" if is_complete and not progress.wait.text else "waiting"
        cells[index] = _build_held_slot(holder, state)
    for stage in range(stages):  # The slots that are not in the roster fill the remaining cells of their stage.
        indices = range(stage, len(job.slots), stages)
        free_indices = [index for index in indices if index not in cells]
        other_slots = [slot for slot in indices if slot not in roster_index_by_slot]
        for index, slot in zip(free_indices, other_slots, strict=True):
            cells[index] = _build_idle_slot(job, slot, is_stalled=progress.wait.is_stalled)
    return [[cells[replica * stages + stage] for stage in range(stages)] for replica in range(job.terms.replicas)]


def _build_idle_slot(job: Job, number: int, *, is_stalled: bool) -> SlotView:
    slot = job.slots[number]
    if job.has_ended:
        state = "ended"
    elif slot.vacant:
        state = "vacant"
    else:
        state = "waiting" if is_stalled else "joining"
    if slot.newest is None or state == "vacant":
        return SlotView(slot=number, state=state)
    return _build_held_slot(slot.newest, state)


def _build_held_slot(lease: Lease, state: str) -> SlotView:
    return SlotView(slot=lease.id.slot, state=state, worker=lease.worker, worker_id=format_worker_id(lease.id))
