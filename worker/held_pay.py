"""Follow a worker's held pay, also after the worker has left a job, and stop working for a job that never settles."""

import logging
from contextlib import suppress

from sentinel_market.network.chain.vault import Account
from sentinel_market.network.pay import JobPay, read_pay
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.held_pay import is_overdue
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.settlement import StepTotals
from sentinel_market.utils.errors import CoordinatorUnavailableError
from sentinel_market.utils.text import format_duration
from worker.pay_tracker import JobNotWorthwhileError

log = logging.getLogger(__name__)


def require_settlements(pay: JobPay) -> None:
    """Raise JobNotWorthwhileError if the job's verifier records this account's work, but does not settle the pay."""
    if is_overdue(pay.job, pay.position):
        duration = format_duration(pay.job.time - pay.position.held_since)
        raise JobNotWorthwhileError(f"its verifier has settled none of this worker's held pay for {duration}")


class HeldPayLog:
    """Logs the account's pay in each job when an amount changes, and the reason for late pay."""

    def __init__(self, participant: Participant) -> None:
        self._participant = participant
        self._logged: dict[str, tuple[str, str]] = {}

    def update_all(self, account: Account) -> None:
        """Log the changes in all jobs that reserve stake, or did so at the last call. Raises RecoverableError."""
        if not account.reserved_stake and not self._logged:
            return
        chain = self._participant.chain
        block = chain.confirmed_block()
        positions = chain.market.list_positions(self._participant.account, block=block)
        job_ids = {position.job for position in positions if position.steps != StepTotals()}
        for job_id in sorted(job_ids | self._logged.keys()):
            job = chain.market.find_job(job_id, block=block)
            if job is not None:
                self.update(job)
            if job_id not in job_ids:
                del self._logged[job_id]

    def update(self, job: Job) -> JobPay:
        """Read the pay in one job, and log a change. Raises RecoverableError."""
        participant = self._participant
        pay = read_pay(participant.chain, job, participant.account)
        late_pay = {}
        if pay.position.steps.held:
            with suppress(CoordinatorUnavailableError):
                late_pay = participant.coordinator.get_late_pay(participant.account)
        wait = pay.explain(late_pay)
        amounts = pay.describe()
        delay = wait.text if wait is not None and wait.is_late else ""
        last_amounts, last_delay = self._logged.get(job.id, ("", ""))
        self._logged[job.id] = amounts, delay
        has_new_amounts = pay.has_steps and amounts != last_amounts
        if delay != last_delay or has_new_amounts:
            outlook = "" if wait is None else f" {wait.text}"
            log.log(logging.WARNING if delay else logging.INFO, "Job %d: %s.%s", job.number, amounts, outlook)
        return pay
