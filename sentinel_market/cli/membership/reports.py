"""Collect the reports that have not led to a slash, so that a network's owner can find dishonest verifiers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.messages import CASES_TOPIC, Message, ReportMessage, RulingMessage, Signed
from sentinel_market.verification.cases import Case, collect_cases


@dataclass(frozen=True, kw_only=True)
class ReportedCase:
    """A case, with the number of its job."""

    job: int
    case: Case
    is_reporter_admitted: bool


def read_unslashed_cases(chain: ChainClient, coordinator: CoordinatorClient) -> list[ReportedCase]:
    """Return the open, undecided and refused cases of the jobs that the coordinator still stores, by job.

    Raises:
        RecoverableError: The chain or the coordinator does not answer, or the client's account may not ask.
    """
    admitted = chain.registry.list_verifiers()
    reported_cases = []
    for job in map(chain.market.get_job, coordinator.get_reported_jobs()):
        cases = collect_cases(_read_case_messages(coordinator, job.id), chain.court.list_slashes(job), chain.domain)
        reported_cases += [
            ReportedCase(job=job.number, case=case, is_reporter_admitted=case.report.reporter in admitted)
            for case in cases
            if case.outcome != "slashed"
        ]
    return sorted(reported_cases, key=lambda reported: reported.job)


def _read_case_messages(coordinator: CoordinatorClient, job_id: str) -> Iterator[Signed[Message]]:
    position = 0
    while True:
        page = coordinator.read_feed(job_id, after=position, topic=CASES_TOPIC)
        yield from (signed for signed in page.messages if isinstance(signed.message, (ReportMessage, RulingMessage)))
        if not page.more or page.position <= position:
            return
        position = page.position
