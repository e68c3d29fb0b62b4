"""Verifies that a result folder holds the output of its job. This is `sentinel model verify`.

The trainer compares the files and the weights with `run.json`. This module compares `run.json` with the receipt, checks
the proofs and the books, and compares the receipt with the chain. Only the chain exposes a wholly forged folder.
"""

from dataclasses import dataclass
from pathlib import Path

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.submitter import list_predecessors
from sentinel_market.protocol.rounds import count_steps_by_lease
from sentinel_market.protocol.verdict import describe_false_updates, is_trusted
from sentinel_market.submitter.following.ancestors import is_start
from sentinel_market.submitter.results.early_receipt import EarlyReceipt
from sentinel_market.submitter.results.receipt import RECEIPT_FILE, Receipt, list_signers, read_receipt
from sentinel_market.submitter.results.statement import Statement
from sentinel_market.train.output.record import BEST_FOLDER, RECORD_FILE, RunRecord, read_record
from sentinel_market.train.output.verify import find_changes
from sentinel_market.utils.errors import (
    ChainMismatchError,
    ChainUnavailableError,
    MalformedError,
)
from sentinel_market.utils.text import format_count


@dataclass(frozen=True, kw_only=True)
class ResultCheck:
    """The outcome of all checks. If there are no problems, `sentences` lists the checks that were made and skipped."""

    problems: tuple[str, ...] = ()
    sentences: tuple[str, ...] = ()
    confirmed_by_chain: bool = False


def verify_result(folder: Path, chain: ChainClient | None) -> ResultCheck:
    """Check a result as far as possible. The chain is skipped if it is unreachable, or the run was local.

    Args:
        chain: A client of the job's chain, or None to skip the comparison with it.

    Raises:
        UserError: The folder is not a result, or its receipt is damaged.
    """
    problems = find_changes(folder)
    if problems:
        return ResultCheck(problems=tuple(problems))
    run = read_record(folder)
    receipt = read_receipt(folder)
    matches = f"All {len(run.files)} files match {RECORD_FILE}."
    if receipt is None:
        return ResultCheck(
            sentences=(
                matches,
                f"The weights are those of its checkpoint after {run.steps} steps.",
                "NOT CHECKED: how they were trained, because a local run has no verifier and no chain.",
            )
        )
    problems = differences_from_receipt(folder, run, receipt)
    if problems:
        return ResultCheck(problems=tuple(problems))
    sentences = [
        f"{matches} Nobody signs the tokenizer, the losses or the README.",
        f"The weights are those of record {len(receipt.records)} of job {receipt.job_number}, after {run.steps} steps.",
    ]
    if isinstance(receipt, EarlyReceipt):
        unchecked = (
            "NOT CHECKED: the verdict, the pay, the audits, and that a chain has this job and these records. "
            "The receipt claims to be from release 0.28 or 0.29, whose contracts only that release can read."
        )
        return ResultCheck(sentences=(*sentences, *_describe_unknown_steps(receipt), unchecked, *run.warnings))
    sentences += [*_describe_statement(receipt), *_describe_predecessors(receipt)]
    current = None
    earlier_statements = []
    false_updates = []
    unchecked_reason = "no network can be reached"
    try:
        if chain is not None:
            problems = differences_from_chain(receipt, chain)
            problems += _compare_predecessors(receipt, chain)
            if not problems:
                earlier_statements = [(job, _read_statement(chain, job)) for job in receipt.predecessors]
            current = _read_statement(chain, receipt)
            false_updates = _describe_false_updates(chain, receipt.job_id)
            unchecked_reason = ""
    except ChainMismatchError as error:
        unchecked_reason = str(error)
    except ChainUnavailableError:
        unchecked_reason = "the chain does not answer"
    if unchecked_reason:
        sentences.append(f"NOT CHECKED: that a chain has this job and these records, because {unchecked_reason}.")
        sentences.append("For a stranger's folder, join its network first.")
    else:
        sentences.append("The chain confirms the job's settings, verifier, workers and records.")
        if receipt.predecessors:
            sentences.append("It confirms the same for the earlier jobs, and that one pool has paid for them all.")
    if current:
        if not receipt.statement.can_precede(current):
            problems.append("the job on the chain has other pay")
        sentences += _compare_statements(receipt.job_number, receipt.statement, current)
    for earlier, actual in earlier_statements:
        sentences += _compare_statements(earlier.job_number, earlier.statement, actual)
    sentences += false_updates

    if problems:
        return ResultCheck(problems=tuple(problems))
    return ResultCheck(sentences=(*sentences, *receipt.warnings()), confirmed_by_chain=not unchecked_reason)


def differences_from_receipt(folder: Path, run: RunRecord, receipt: Receipt | EarlyReceipt) -> list[str]:
    """Return one sentence for each difference between a result's record and its receipt. It needs no chain."""
    differences = []
    if run.spec != receipt.train_spec:
        differences.append(f"{RECORD_FILE} has other settings than the job in {RECEIPT_FILE}")
    if run.end != receipt.end:
        differences.append(f"{RECORD_FILE} has another checkpoint than the last record in {RECEIPT_FILE}")
    differences += _find_contradictions(receipt)
    start = receipt.spec.start
    for earlier in receipt.predecessors[::-1]:
        differences += [f"for job {earlier.job_number}, {problem}" for problem in _find_contradictions(earlier)]
        if earlier.steps:
            if not is_start(start, earlier.end):
                differences.append(f"the run does not go on from the last record of job {earlier.job_number}")
            start = earlier.spec.start
    if run.has_best:
        recorded = [receipt.spec.checkpoint_after(record.cursors, record.checkpoint) for record in receipt.records]
        if read_record(folder / BEST_FOLDER).end not in recorded:
            differences.append(f"{BEST_FOLDER} is not the checkpoint of any record")
    return differences


def _find_contradictions(receipt: Receipt | EarlyReceipt) -> list[str]:
    """Return one sentence for each part of one job's receipt that does not follow from its other parts."""
    if isinstance(receipt, EarlyReceipt):
        return receipt.find_contradictions()
    differences = []
    try:
        for round_ in receipt.rounds():
            if (round_.record.job, round_.record.parent) != (receipt.job_id, round_.plan.parent):
                differences.append(f"record {round_.number} does not follow the record before it")
        counted = receipt.with_proofs(receipt.proofs)
        has_true_counts = counted.audits == receipt.audits and receipt.replays in (counted.replays, None)
        if counted.proofs != receipt.proofs or not has_true_counts:
            differences.append(f"{RECEIPT_FILE} states other audits than the proofs of its paid updates show")
    except MalformedError as error:
        differences.append(f"{RECEIPT_FILE} is invalid: {error}")
    contradictions = receipt.statement.find_contradictions(receipt.spec)
    if receipt.statement.recorded_steps < receipt.steps:
        contradictions.append("the pay of fewer steps than the model has")
    trusted = receipt.trusted_record
    if trusted > len(receipt.records) or (trusted and not is_trusted(receipt.statement.payroll, trusted)):
        contradictions.append("a trusted checkpoint that its payroll does not allow")
    return differences + [f"{RECEIPT_FILE} states {contradiction}" for contradiction in contradictions]


def differences_from_chain(receipt: Receipt, chain: ChainClient) -> list[str]:
    """Return one sentence for each difference between a receipt and the chain. A forger can invent a whole receipt.

    Raises:
        ChainMismatchError: This chain does not have the job.
        ChainUnavailableError: The chain does not answer.
    """
    if chain.domain != receipt.domain or chain.market.find_job_id(receipt.job_number) != receipt.job_id:
        raise ChainMismatchError("the network in use does not have this job")
    job = chain.market.get_job(receipt.job_id)
    differences = []
    if job.terms.job_file != receipt.spec.digest() or job.terms.allowed_workers != receipt.allowed_workers:
        differences.append("the job on the chain has other settings")
    if job.terms.verifier != receipt.verifier:
        differences.append("the job on the chain has another verifier")
    if tuple(chain.market.list_records(job)[: len(receipt.records)]) != receipt.records:
        return [*differences, "the job on the chain has other records"]
    leases = [chain.market.get_lease(job.id, worker) for worker in count_steps_by_lease(receipt.records)]
    if list_signers(leases) != receipt.signers:
        differences.append("the job on the chain has other workers")
    return differences


def _compare_predecessors(receipt: Receipt, chain: ChainClient) -> list[str]:
    """Return one sentence for each difference between a receipt's earlier jobs and those of its pool on the chain."""
    if not receipt.predecessors:
        return []
    jobs = list_predecessors(chain, chain.market.get_job(receipt.job_id))
    actual = [(chain.domain, job.id, job.number) for job in jobs]
    stated = [(earlier.domain, earlier.job_id, earlier.job_number) for earlier in receipt.predecessors]
    if stated != actual[-len(stated) :]:  # The oldest jobs may have been deleted before the result was written.
        return ["the job on the chain has other predecessors"]
    differences = []
    for earlier in receipt.predecessors:
        problems = differences_from_chain(earlier, chain)
        if not earlier.statement.can_precede(_read_statement(chain, earlier)):
            problems.append("the job on the chain has other pay")
        differences += [f"for job {earlier.job_number}, {problem}" for problem in problems]
    return differences


def _describe_predecessors(receipt: Receipt) -> list[str]:
    sentences = []
    for earlier in receipt.predecessors:
        # A forger can cut off a job's records, so the model may have more of its steps.
        sentences.append(f"The receipt covers {format_count(earlier.steps, 'step')} of job {earlier.job_number}.")
        sentences += _describe_statement(earlier)
    return sentences + _describe_unknown_steps(receipt)


def _describe_unknown_steps(receipt: Receipt | EarlyReceipt) -> list[str]:
    num_unknown = receipt.spec.start.steps - sum(earlier.steps for earlier in receipt.predecessors)
    if not num_unknown:
        return []
    return [f"NOT CHECKED: the first {format_count(num_unknown, 'step')}, which this receipt leaves out."]


def _read_statement(chain: ChainClient, receipt: Receipt) -> Statement:
    """Return the statement of a receipt's job as of now."""
    job = chain.market.get_job(receipt.job_id)
    positions = chain.market.list_job_positions(job)
    return Statement.from_job(job, receipt.spec, positions, fee_bps=chain.deployment.coordinator_fee_bps)


def _describe_false_updates(chain: ChainClient, job_id: str) -> list[str]:
    """Count the false updates of a job and its predecessors. A forger can leave out a job, or state it too early."""
    job = chain.market.get_job(job_id)
    return [
        f"By the chain, {describe_false_updates(other.payroll.false_updates)} in job {other.number}. "
        f"Only checkpoints before its record {other.payroll.first_suspect_round} precede all suspect updates."
        for other in (*list_predecessors(chain, job), job)
        if other.payroll.false_updates
    ]


def _describe_statement(receipt: Receipt) -> list[str]:
    sentences = [
        f"By its receipt, job {receipt.job_number} is {receipt.verdict.describe()}.",
        receipt.count_replays().describe(),
        f"Its books balance. The workers' pay: {receipt.statement.books}.",
    ]
    if receipt.audits is None:
        sentences.append(
            "NOT CHECKED: that its verifier has proven its audits, which only its newest checkpoint shows."
        )
    elif not receipt.audits.overdue:  # Otherwise there is a warning.
        sentences.append(receipt.audits.describe())
    return sentences


def _compare_statements(job_number: int, stated: Statement, current: Statement) -> list[str]:
    """Say how far the chain confirms a receipt's statement, and what has happened since."""
    if stated.is_as_recent_as(current):
        sentences = [f"The chain confirms the pay of job {job_number}."]
    else:
        sentences = [f"Job {job_number} has moved on since this result. The workers' pay is now: {current.books}."]
    if current.verdict.has_failed and current.verdict != stated.verdict:
        sentences.append(f"By the chain, job {job_number} is {current.verdict.describe()}.")
    return sentences
