"""The real run's raw results, and the checks that decide whether it has succeeded. Steps count over both jobs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

from pydantic import BaseModel

from lab.demo.open_run.cast import VOLUNTEERS
from lab.demo.open_run.money import Money
from lab.demo.summary import Amount
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.submitter.results.cost import read_cost

SUMMARY_FILE: Final = "summary.json"
CHEAT: Final = next(volunteer.name for volunteer in VOLUNTEERS if volunteer.fate == "cheats")


class Event(BaseModel):
    """Something that happened at a Unix time. The figure marks it if it has a label."""

    time: int
    steps: int
    sentence: str
    label: str


class JobSummary(BaseModel):
    """One job of the pool.

    Attributes:
        rounds: The recorded steps of each worker in each round.
        validation: The verifier's validation losses in nats, by step.
        pay: The recorded steps, by the state of their pay.
        findings: What has triggered each failed audit, by worker.
        lost_stake: The slashes and burnt deposits, by worker.
        cost: The cost of the run up to this job's end, and its parts.
    """

    planned_steps: int
    recorded_steps: int
    verdict: str
    rounds: list[dict[str, int]]
    validation: dict[int, float]
    owed_audits: int
    proven_audits: int
    pay: dict[str, int]
    findings: dict[str, str]
    lost_stake: dict[str, Amount]
    cost: dict[str, Amount]


class Summary(BaseModel):
    """The content of summary.json. Bytes include the HTTP headers and all repeats.

    Attributes:
        uploaded_bytes, coordinator_bytes: What the workers have sent to the coordinator, and received from it.
        store_bytes: What anybody but the coordinator has downloaded from S3.
        money: None until the backers are refunded.
    """

    page_url: str = ""
    quoted_cost: dict[str, Amount] = {}
    quoted_seconds: int = 0
    uploaded_bytes: int = 0
    coordinator_bytes: int = 0
    store_bytes: int = 0
    num_cuts: int = 0
    money: Money | None = None
    jobs: list[JobSummary] = []
    events: list[Event] = []

    @property
    def steps(self) -> int:
        """The recorded steps of all jobs."""
        return sum(job.recorded_steps for job in self.jobs)


def read_job(history: JobHistory, names: Mapping[str | None, str]) -> JobSummary:
    """Return the summary of a job so far. `names` has the workers' names by account."""
    workers = {lease: names[account] for lease, account in history.accounts.items()}
    rounds = []
    for record in history.records:
        if record.work:
            rounds.append({workers[work.worker]: work.steps for work in record.work})
    lost_stake: Counter[str] = Counter()
    for lease, slash in history.slashes.items():
        lost_stake[workers[lease]] += slash.amount
    for lease, deposit in history.burnt_deposits.items():
        lost_stake[workers[lease]] += deposit
    start = history.spec.start.steps
    audits = history.audits
    return JobSummary(
        planned_steps=history.job.terms.steps,
        recorded_steps=history.job.recorded_steps,
        verdict=history.verdict.state,
        rounds=rounds,
        validation={start + point.steps: point.loss for point in history.validation if point.loss is not None},
        owed_audits=audits.owed,
        proven_audits=audits.proven,
        pay=vars(history.job.payroll.steps),
        findings={workers[finding.accused]: str(finding.trigger) for finding in history.findings},
        lost_stake=lost_stake,
        cost=vars(read_cost(history)),
    )


def find_failures(summary: Summary, money: Money) -> list[str]:
    """Return a sentence for each claim that a finished run has not met."""
    first, successor = summary.jobs
    checks = {
        "the successor is a success": successor.verdict == "success",
        "only the cheat has failed an audit": {*first.findings, *successor.findings} == {CHEAT},
        "only the cheat has lost stake": {*first.lost_stake, *successor.lost_stake} == {CHEAT},
        "every owed audit is proven": all(job.proven_audits == job.owed_audits for job in summary.jobs),
        "connections were cut": summary.num_cuts > 0,
        "pay, fees and refunds add up to the pledges": money.adds_up,
        "the bill is what the backers have paid": successor.cost["total"] == money.pledges - money.spending["refunds"],
    }
    return [f"it is not true that {statement}" for statement, holds in checks.items() if not holds]
