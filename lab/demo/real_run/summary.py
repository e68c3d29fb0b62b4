"""The real run's raw results, and the checks that decide whether it has succeeded."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Final, cast

from hexbytes import HexBytes
from pydantic import BaseModel
from web3 import Web3

from lab.demo.open_run.money import Money
from lab.demo.real_run.inputs import STAGES, STEP_TOKENS
from lab.demo.summary import Amount
from sentinel_market.protocol.costs.fees import divide_up
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import RoundMessage
from sentinel_market.submitter.following.history import JobHistory, read_pages
from sentinel_market.submitter.results.cost import read_cost
from testbed.cutting_proxy import Exchange
from testbed.network import LabNetwork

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
        stages: The stage of each worker that it has paid.
        left_out: The paid workers whose updates are not in the model.
        dropped: The reason for each worker that it has dropped.
        strikes: The strikes of each worker that has some at its end.
    """

    total_steps: int
    stages: dict[str, int]
    left_out: list[str]
    dropped: dict[str, str]
    strikes: dict[str, int]


class JobSummary(BaseModel):
    """The pool's job.

    Attributes:
        pay: The recorded steps of all stages, by the state of their pay.
        findings: What has triggered each failed audit, by worker.
        lost_stake: The slashes and burnt deposits, by worker.
        cost: The job's cost, and its parts.
    """

    planned_steps: int
    recorded_steps: int
    verdict: str
    rounds: list[Round]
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
        return sum(len(round_.stages) for round_ in self.rounds)

    @property
    def mean_update_steps(self) -> float:
        """The mean of the local steps in an update."""
        return STAGES * self.recorded_steps / self.num_updates


class Summary(BaseModel):
    """The content of summary.json.

    Attributes:
        cheat: The worker that was told to lie.
        honest_steps: The job's steps at the end of the cheat's last honest round.
        slowdowns: How many times as long each worker computes as this CPU.
        busy_seconds: The time in which each worker has computed for the job, at its own speed.
        gas_cost: The measured gas of the verifier's calls of the market, at the price in the network's manifest.
        sent_bytes, received_bytes: The traffic of all workers by its kind, with the HTTP headers and all repeats.
        job: None until the job is settled.
        money: None until the backers are refunded.
    """

    page_url: str = ""
    cheat: str = ""
    honest_steps: int = 0
    slowdowns: dict[str, int] = {}
    busy_seconds: dict[str, float] = {}
    gas_cost: Amount = 0
    quoted_cost: dict[str, Amount] = {}
    quoted_seconds: int = 0
    sent_bytes: dict[str, int] = {}
    received_bytes: dict[str, int] = {}
    num_cuts: int = 0
    job: JobSummary | None = None
    money: Money | None = None
    events: list[Event] = []


class FinalSummary(Summary):
    """The summary of a run that has finished."""

    job: JobSummary
    money: Money

    @property
    def training_seconds(self) -> int:
        """The time from the job's acceptance to the record of its last step."""
        accepted_at = max(event.time for event in self.events if event.steps == 0)
        trained_at = min(event.time for event in self.events if event.steps == self.job.recorded_steps)
        return trained_at - accepted_at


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


def read_gas_cost(network: LabNetwork, verifier: str) -> int:
    """Return the price in base units of the gas that a verifier's calls of the market have used, by their receipts."""
    hot_key = next(identity.hot for identity in network.identities.values() if identity.account == verifier)
    eth = Web3(Web3.HTTPProvider(network.network.rpc[0])).eth  # The product's client drops most fields.
    gas = 0
    for number in range(eth.block_number + 1):
        for transaction in eth.get_block(number)["transactions"]:
            receipt = eth.get_transaction_receipt(cast(HexBytes, transaction))
            if receipt["from"] == hot_key and receipt["to"] == network.network.contracts["Market"]:
                gas += receipt["gasUsed"]
    return divide_up(gas * network.network.gas_price, 1_000_000)


def read_job(history: JobHistory, names: Mapping[str, str]) -> JobSummary:
    """Return the summary of a job. `names` has the workers' names by account."""
    workers = {lease: names[account] for lease, account in history.accounts.items()}
    lost_stake: Counter[str] = Counter()
    for lease, slash in history.slashes.items():
        lost_stake[workers[lease]] += slash.amount
    for lease, deposit in history.burnt_deposits.items():
        lost_stake[workers[lease]] += deposit

    return JobSummary(
        planned_steps=history.job.terms.steps,
        recorded_steps=history.job.recorded_steps,
        verdict=history.verdict.state,
        rounds=_read_rounds(history, workers),
        owed_audits=history.audits.owed,
        proven_audits=history.audits.proven,
        pay=vars(history.job.payroll.steps),
        findings={workers[finding.accused]: str(finding.trigger) for finding in history.findings},
        lost_stake=lost_stake,
        cost=vars(read_cost(history)),
    )


def _read_rounds(history: JobHistory, workers: Mapping[LeaseId, str]) -> list[Round]:
    strikes = {}  # by the digest of a record
    for page in read_pages(history.coordinator, history.job):
        for signed in page.messages:
            if isinstance(signed.message, RoundMessage):
                checks = [check for check in signed.message.checks if check.strikes]
                strikes[signed.message.record.digest()] = {workers[check.worker]: check.strikes for check in checks}
    rounds = []
    for round_ in history.rounds:
        record = round_.record
        left_out = []
        for replica in round_.paid_replicas:
            if replica.replica in history.list_left_out(round_):
                left_out += [workers[lease] for lease in replica.members]
        rounds.append(
            Round(
                total_steps=record.total_steps,
                stages={workers[work.worker]: work.slot % STAGES for work in record.work},
                left_out=left_out,
                dropped={workers[lease]: history.drop_reason(lease) or "" for lease in record.dropped},
                strikes=strikes.get(record.digest(), {}),  # The job's acceptance has no message.
            )
        )
    return rounds


def find_failures(summary: FinalSummary) -> list[str]:
    """Return a sentence for each claim that a finished run has not met."""
    job, money = summary.job, summary.money
    is_lie_merged = any(
        summary.cheat in round_.stages and summary.cheat not in round_.left_out
        for round_ in job.rounds
        if round_.total_steps > summary.honest_steps
    )
    checks = {
        # The job is tainted if the cheat's pay was still held for earlier updates, although those were true.
        "the job has finished": job.verdict in {"success", "tainted"},
        "no lie is in the model": not is_lie_merged,
        "only the cheat has failed an audit": set(job.findings) == {summary.cheat},
        "only the cheat has lost stake": set(job.lost_stake) == {summary.cheat},
        "every owed audit is proven": job.proven_audits == job.owed_audits,
        "connections were cut": summary.num_cuts > 0,
        "pay, fees and refunds add up to the pledges": money.adds_up,
        "the bill is what the backers have paid": job.cost["total"] == money.pledges - money.spending["refunds"],
    }
    return [f"it is not true that {statement}" for statement, holds in checks.items() if not holds]
