"""Assertions 10 to 13 of `assertions`, about a job with `--audit all`. Each function yields its violations."""

from collections.abc import Iterator

from sentinel_market.protocol.settlement import Outcome
from testbed.simulation.job import SimulatedJob
from testbed.simulation.periods import list_forfeited, list_replicas, list_shares


def check_merges(job: SimulatedJob) -> Iterator[str]:
    """Check that only true updates are recorded and merged, and that no replica is kept out for its strikes."""
    machine = job.machine
    for replica in list_replicas(job):
        name = f"replica {replica.message.replica} of record {replica.number} of job {job.on_chain.number}"
        if not replica.is_true or machine.true_merges.get(replica.message.run) is not True:
            yield f"10: {name} is false, or lacks a stage"
        if replica.message.run not in machine.replayed:
            yield f"10: {name} is recorded without a replay"
        if replica.message.replica in machine.rounds[replica.record].struck:
            yield f"10: {name} is true, and left out for its strikes"


def check_pay(job: SimulatedJob, *, is_stranded: bool) -> Iterator[str]:
    """Check that every account has got exactly its proven pay, after all slashes and before the owner helps."""
    shares, forfeited = list_shares(job), list_forfeited(job)
    for account in dict.fromkeys((*shares, *forfeited)):
        steps = job.chain.get_position(job.id, account).steps
        proven, unearned = (sum(share.steps for share in own[account]) for own in (shares, forfeited))
        name = f"{account} of job {job.on_chain.number}, with {proven} proven steps and {unearned} others,"
        # A verifier that has lost its disk does not know whom it has reported.
        is_forgotten = any(
            report.account == account and report.num_disk_losses < job.machine.num_disk_losses
            for report in job.machine.reports
        )
        has_lost_pay = (steps.returned and not is_forgotten) or steps.frozen or (steps.held and not is_stranded)
        if has_lost_pay or steps.released > proven or steps.burnt > unearned:
            yield f"11: {name} has {steps}"
    if any(seen.settlement.outcome is Outcome.FAILED for seen in job.machine.settlements):
        yield f"11: job {job.on_chain.number} has a failed settlement"


def check_reports(job: SimulatedJob, *, is_stranded: bool) -> Iterator[str]:
    """Check that an account is reported unless its only false output is one update that no check has flagged."""
    machine = job.machine
    reported = {report.account for report in machine.reports}
    for account in dict.fromkeys(failure.account for failure in machine.failed):
        failures = [failure for failure in machine.failed if failure.account == account]
        has_false_tensor = any(not failure.is_update for failure in failures)
        is_repeated = len({failure.number for failure in failures}) > 1
        is_flagged = any(failure.run in machine.flagged[account] for failure in failures)
        name = f"{account} of job {job.on_chain.number}"
        if account in reported and not (has_false_tensor or is_repeated or is_flagged):
            yield f"12: {name} is reported for its first glitch"

        # A round can end without the result of a replay, if the verifier is killed or the round's time is up.
        blamed = [failure for failure in failures if failure.number <= len(job.records)]
        blamed = [failure for failure in blamed if failure.worker in job.records[failure.number - 1].faulty]
        is_guilty = any(not failure.is_update for failure in blamed) or len({item.number for item in blamed}) > 1
        if is_guilty and account not in reported and not is_stranded and not machine.num_disk_losses:
            yield f"12: {name} is never reported"


def check_bars(job: SimulatedJob) -> Iterator[str]:
    """Check that no record pays an account after its report, or a lease that follows its account's false NaN."""
    machine = job.machine
    if machine.num_disk_losses:
        return
    for replica in list_replicas(job):
        for work, account in zip(replica.work, replica.list_accounts(job), strict=True):
            is_reported = any(item.account == account and item.num_records < replica.number for item in machine.reports)
            barred_at = machine.false_nans.get(account, len(job.records))
            if is_reported or barred_at < job.claimed_after[work.worker]:
                yield f"13: record {replica.number} of job {job.on_chain.number} pays the barred account {account}"
