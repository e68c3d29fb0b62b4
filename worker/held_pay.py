"""Follow a worker's held pay in swarms, also after it has left them, and stop working for a job that never settles."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Final

from sentinel_market.network.chain.vault import Account
from sentinel_market.network.pay import JobPay, read_pay
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.held_pay import is_overdue
from sentinel_market.protocol.market import Job
from sentinel_market.utils.errors import CoordinatorUnavailableError
from worker.pay_tracker import JobNotWorthwhileError

log = logging.getLogger(__name__)

MAX_OVERDUE_SAMPLES: Final = 1
"""An honest verifier can lose a sample with its disk. With more overdue samples, a worker stays out of the job."""


def require_settlements(pay: JobPay) -> None:
    """Raise JobNotWorthwhileError if the job's verifiers record this account's work, but do not settle it."""
    num_overdue = sum(is_overdue(pay.job, sample) for sample in pay.pending)
    if num_overdue > MAX_OVERDUE_SAMPLES:
        raise JobNotWorthwhileError(f"its verifiers have left {num_overdue} samples of this worker unsettled")


class HeldPayLog:
    """Logs the account's pay in each swarm when an amount changes, or a reason for late pay."""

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
        job_ids = {position.job for position in positions if position.newest_sample}
        for job_id in sorted(job_ids | self._logged.keys()):
            job = chain.market.find_job(job_id, block=block)
            if job is not None:
                self.update(job)
            if job_id not in job_ids:
                del self._logged[job_id]

    def update(self, job: Job) -> JobPay:
        """Read the pay in one job, and log it if it has changed. Raises RecoverableError."""
        participant = self._participant
        pay = read_pay(participant.chain, job, participant.account)
        late_pay = {}
        if pay.pending:
            with suppress(CoordinatorUnavailableError):
                late_pay = participant.coordinator.get_late_pay(participant.account)
        wait = pay.explain(late_pay)
        amounts = pay.describe()
        delay = wait.text if wait is not None and wait.is_late else ""
        if pay.position.newest_sample and self._logged.get(job.id) != (amounts, delay):
            self._logged[job.id] = amounts, delay
            outlook = "" if wait is None else f" {wait.text}"
            log.log(logging.WARNING if delay else logging.INFO, "Job %d: %s.%s", job.number, amounts, outlook)
        return pay
