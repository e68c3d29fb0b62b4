"""The real run's raw results, and the checks that decide whether it has succeeded."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final

from pydantic import BaseModel

from lab.demo.open_run.money import Money
from lab.demo.real_run.inputs import STAGES, STEP_TOKENS
from lab.demo.summary import Amount
from sentinel_market.protocol.messages import RoundMessage
from sentinel_market.submitter.following.history import JobHistory, read_pages
from sentinel_market.submitter.results.cost import read_cost
from testbed.cutting_proxy import Exchange

SUMMARY_FILE: Final = "summary.json"


class Event(BaseModel):
    """Something that happened at a Unix time. The figure marks it if it has a label."""

    time: int
    steps: int
    sentence: str
    label: str


class Round(BaseModel):
    """A round record.

    Attributes:
        total_steps: The job's recorded steps at its end.
        slots: The slot of each worker that it has paid.
        left_out: The paid workers whose updates are not in the model.
        dropped: The reason for each worker that it has dropped.
        strikes: The strikes of each worker that has some at its end.
    """

    total_steps: int
    slots: dict[str, int]
    left_out: list[str]
    dropped: dict[str, str]
    strikes: dict[str, int]


class JobSummary(BaseModel):
    """The pool's job.

    Attributes:
        validation: The verifier's validation losses in nats, by step.
        pay: The recorded steps of all stages, by the state of their pay.
        findings: What has triggered each failed audit, by worker.
        lost_stake: The slashes and burnt deposits, by worker.
        cost: The job's cost, and its parts.
    """

    planned_steps: int
    recorded_steps: int
    verdict: str
    rounds: list[Round]
    validation: dict[int, float]
    owed_audits: int
    proven_audits: int
    pay: dict[str, int]
    findings: dict[str, str]
    lost_stake: dict[str, Amount]
    cost: dict[str, Amount]

    @property
    def tokens(self) -> int:
        """The tokens of all recorded steps."""
        return self.recorded_steps * STEP_TOKENS

    @property
    def num_updates(self) -> int:
        """The recorded updates of all stages."""
        return sum(len(round_.slots) for round_ in self.rounds)

    @property
    def mean_update_steps(self) -> float:
        """The mean of the local steps in an update."""
        return STAGES * self.recorded_steps / self.num_updates


class Summary(BaseModel):
    """The content of summary.json.

    Attributes:
        cheat: The worker that was told to lie.
        sent_bytes, received_bytes: The traffic of all workers by its kind, with the HTTP headers and all repeats.
        job, money: None until the backers are refunded.
    """

    page_url: str = ""
    cheat: str = ""
    quoted_cost: dict[str, Amount] = {}
    quoted_seconds: int = 0
    sent_bytes: dict[str, int] = {}
    received_bytes: dict[str, int] = {}
    num_cuts: int = 0
    job: JobSummary | None = None
    money: Money | None = None
    events: list[Event] = []


def count_traffic(exchanges: Iterable[Exchange]) -> tuple[Counter[str], Counter[str]]:
    """Return the bytes that the clients have sent, and those that they have received, by their kind."""
    sent: Counter[str] = Counter()
    received: Counter[str] = Counter()
    for exchange in exchanges:
        if "/relay/" in exchange.target:
            kind = "tensors between stages"
        elif "/blobs/" in exchange.target or "/uploads/" in exchange.target:
            kind = "updates, checkpoints and data"
        else:
            kind = "messages, chain and speed tests"
        sent[kind] += exchange.sent
        received[kind] += exchange.received
    return sent, received


def read_job(history: JobHistory, names: Mapping[str, str]) -> JobSummary:
    """Return the summary of a job. `names` has the workers' names by account."""
    workers = {lease: names[account] for lease, account in history.accounts.items()}
    lost_stake: Counter[str] = Counter()
    for lease, slash in history.slashes.items():
        lost_stake[workers[lease]] += slash.amount
    for lease, deposit in history.burnt_deposits.items():
        lost_stake[workers[lease]] += deposit

    messages = {}
    for page in read_pages(history.coordinator, history.job):
        for signed in page.messages:
            if isinstance(signed.message, RoundMessage):
                messages[signed.message.record.digest()] = signed.message
    rounds = []
    for record in history.records:
        message = messages[record.digest()]
        left_out = [work for work in record.work if work.slot // history.job.terms.stages in message.left_out]
        rounds.append(
            Round(
                total_steps=record.total_steps,
                slots={workers[work.worker]: work.slot for work in record.work},
                left_out=[workers[work.worker] for work in left_out],
                dropped={workers[lease]: history.drop_reason(lease) or "" for lease in record.dropped},
                strikes={workers[check.worker]: check.strikes for check in message.checks if check.strikes},
            )
        )
    return JobSummary(
        planned_steps=history.job.terms.steps,
        recorded_steps=history.job.recorded_steps,
        verdict=history.verdict.state,
        rounds=rounds,
        validation={point.steps: point.loss for point in history.validation if point.loss is not None},
        owed_audits=history.audits.owed,
        proven_audits=history.audits.proven,
        pay=vars(history.job.payroll.steps),
        findings={workers[finding.accused]: str(finding.trigger) for finding in history.findings},
        lost_stake=lost_stake,
        cost=vars(read_cost(history)),
    )


def find_failures(summary: Summary) -> list[str]:
    """Return a sentence for each claim that a finished run has not met."""
    job, money = summary.job, summary.money
    assert job is not None
    assert money is not None
    last_round = [round_ for round_ in job.rounds if summary.cheat in round_.slots][-1]
    checks = {
        # The job is tainted if the cheat's pay was still held for earlier updates, although those were true.
        "the job has finished": job.verdict in {"success", "tainted"},
        "the cheat's last round is not in the model": summary.cheat in last_round.left_out,
        "only the cheat has failed an audit": set(job.findings) == {summary.cheat},
        "only the cheat has lost stake": set(job.lost_stake) == {summary.cheat},
        "every owed audit is proven": job.proven_audits == job.owed_audits,
        "connections were cut": summary.num_cuts > 0,
        "pay, fees and refunds add up to the pledges": money.adds_up,
        "the bill is what the backers have paid": job.cost["total"] == money.pledges - money.spending["refunds"],
    }
    return [f"it is not true that {statement}" for statement, holds in checks.items() if not holds]
