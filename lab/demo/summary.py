"""The demo's summary.json, and the checks that decide whether the demo has succeeded."""

from typing import Annotated

from pydantic import BaseModel, PlainSerializer

from lab.demo.plan import JUDGE, VERIFIER, WORKERS, WorkerPlan
from sentinel_market.protocol.causes import Cause, Trigger
from sentinel_market.protocol.verdict import VerdictState
from sentinel_market.submitter.following.history import JobHistory
from testbed.network import SUBMITTER, LabNetwork

Amount = Annotated[int, PlainSerializer(str, when_used="json")]
"""Base units. JSON has them as decimal strings, because many of its readers round large numbers."""


class FindingSummary(BaseModel):
    """The first finding against a worker. `step` counts from 1, and `details` has the EMA check's figures."""

    step: int
    trigger: Trigger
    details: str
    reason: str


class PartySummary(BaseModel):
    """The verifier, the judge or a worker. Only workers have stake.

    Attributes:
        paid: Its pay according to the job's records and settlements, with the verifier's start fee.
        received: The total that the vault has credited to it: its pay, and its share of slashes.
    """

    name: str
    address: str
    stake_before: Amount
    stake_after: Amount
    paid: Amount
    received: Amount


class WorkerSummary(PartySummary):
    """A worker.

    Attributes:
        steps: The steps that it was paid for.
        unpaid_steps: Its other recorded steps.
        struck: Whether the EMA check has struck it out.
        upheld: Whether a report against it was countersigned and carried out.
        signers: The names of that report's author and of its countersigners.
        slashed: The stake that the report took.
    """

    stage: int
    attack: str | None
    first_false_step: int | None
    steps: int
    unpaid_steps: int
    struck: bool
    finding: FindingSummary | None
    dropped: bool
    upheld: bool
    signers: list[str]
    slashed: Amount
    banned: bool


class JobMoney(BaseModel):
    """The split of the budget. `paid` and `burnt` are the contract's totals, and the others are read from balances.

    `fee` is all that the coordinator has received, with the storage fee.
    """

    id: int
    budget: Amount
    paid: Amount
    burnt: Amount
    refunded: Amount
    fee: Amount


class TaskScore(BaseModel):
    """The shares of validation requests, from 0 to 1, whose answer matched exactly."""

    requests: int
    exact_before: float
    exact_after: float


class Summary(BaseModel):
    """The content of summary.json.

    Attributes:
        left_out_steps: The recorded steps that are not in the model.
        validation_loss: That of the last checkpoint.
        killed_after: The recorded steps at which the verifier was killed, or None.
        result: The model's folder.
    """

    seed: int
    steps: int
    left_out_steps: int
    verdict: VerdictState
    validation_loss: float | None
    task: TaskScore
    workers: list[WorkerSummary]
    verifiers: list[PartySummary]
    job: JobMoney
    killed_after: int | None
    result: str


def get_party_names(network: LabNetwork) -> dict[str, str]:
    """Return the name of each account."""
    return {identity.account: name for name, identity in network.identities.items()}


def read_summary(
    network: LabNetwork,
    history: JobHistory,
    *,
    task: TaskScore,
    killed_after: int | None,
    result: str,
) -> Summary:
    """Return the summary of a job that has ended and is refunded. All amounts are read from one block."""
    job = history.job
    balances = _BalanceReader(network)
    verifier_pay = job.terms.start_fee + job.recorded_steps * job.terms.verifier_price
    return Summary(
        seed=history.spec.seed,
        steps=job.recorded_steps,
        left_out_steps=history.report.left_out_steps,
        verdict=history.verdict.state,
        validation_loss=next(
            (evaluation.loss for evaluation in history.validation if evaluation.steps == job.recorded_steps), None
        ),
        task=task,
        workers=[_read_worker(balances, history, worker) for worker in WORKERS],
        verifiers=[
            balances.read_party(VERIFIER, stake_before=0, paid=verifier_pay),
            balances.read_party(JUDGE, stake_before=0, paid=0),
        ],
        job=JobMoney(
            id=job.number,
            budget=job.budget,
            paid=job.paid - history.books.burnt,
            burnt=history.books.burnt,
            refunded=balances.get_total_funds(network.identities[SUBMITTER].account) - (network.funds - job.budget),
            fee=balances.get_total_funds(network.reader.deployment.coordinator),
        ),
        killed_after=killed_after,
        result=result,
    )


def find_failures(summary: Summary) -> list[str]:
    """Return a sentence for each check of the demo that this run has failed."""
    job = summary.job
    parties = [*summary.workers, *summary.verifiers]
    merged_steps = summary.steps - summary.left_out_steps
    checks = {
        "the budget is what was paid, burnt, refunded and kept as a fee": job.budget
        == job.paid + job.burnt + job.refunded + job.fee,
        "the chain has paid what the records say": job.paid == sum(party.paid for party in parties),
        "the job is a success": summary.verdict == "success",
        "each stage is paid for exactly the steps in the model": all(
            sum(worker.steps for worker in summary.workers if worker.stage == stage) == merged_steps
            for stage in {worker.stage for worker in summary.workers}
        ),
        "the verifier was killed, and has recorded further steps": 0 < (summary.killed_after or 0) < summary.steps,
    }
    for worker in summary.workers:
        checks[f"{worker.name} has received its pay"] = worker.received == worker.paid
        if worker.first_false_step is None:
            is_untouched = not (worker.dropped or worker.banned) and worker.stake_after == worker.stake_before
            checks[f"{worker.name} is honest, and keeps its slot and its stake"] = is_untouched
        else:
            is_punished = worker.upheld and worker.banned and worker.slashed > 0
            checks[f"{worker.name} cheats, and is slashed and banned"] = is_punished
            checks[f"the EMA check has struck out {worker.name}"] = worker.struck
            checks[f"the false steps of {worker.name} are not merged"] = worker.unpaid_steps == summary.left_out_steps
            checks[f"the judge has signed the report against {worker.name}"] = worker.signers == [VERIFIER, JUDGE]
            loss = worker.stake_before - worker.stake_after
            checks[f"{worker.name} loses only its slash"] = loss == worker.slashed
            checks[f"{worker.name} is paid for no false step"] = worker.steps < worker.first_false_step
    for verifier in summary.verifiers:
        checks[f"{verifier.name} has received its pay, and a share of the slash"] = verifier.received > verifier.paid
    return [f"it is not true that {statement}" for statement, holds in checks.items() if not holds]


class _BalanceReader:
    """Reads all balances at one block. Programs withdraw at any time, so mixing blocks could count money twice."""

    def __init__(self, network: LabNetwork) -> None:
        self.network = network
        self.block = network.reader.block_number()

    def get_total_funds(self, account: str) -> int:
        reader = self.network.reader
        in_vault = reader.vault.get_account(account, block=self.block).balance
        return in_vault + reader.token.balance_of(account, block=self.block)

    def read_party(self, name: str, *, stake_before: int, paid: int) -> PartySummary:
        address = self.network.identities[name].account
        account = self.network.reader.vault.get_account(address, block=self.block)
        return PartySummary(
            name=name,
            address=address,
            stake_before=stake_before,
            stake_after=account.stake,
            paid=paid,
            received=self.get_total_funds(address),
        )


def _read_worker(balances: _BalanceReader, history: JobHistory, plan: WorkerPlan) -> WorkerSummary:
    address = balances.network.identities[plan.name].account
    leases = {lease.id: lease for lease in history.leases.values() if lease.worker == address}
    recorded_steps = sum(work.steps for record in history.records for work in record.work if work.worker in leases)
    paid_steps = sum(position.steps.released for position in history.positions if position.worker == address)
    drops = [reason for notes in history.notes.values() for lease, reason in notes.drops.items() if lease in leases]
    findings = [
        FindingSummary(step=finding.cursor + 1, trigger=finding.trigger, details=finding.details, reason=finding.reason)
        for finding in history.findings
        if finding.accused in leases
    ]
    slashes = [slash for slash in history.slashes.values() if slash.worker == address]
    signers = [account for slash in slashes for account in (slash.report.reporter, *slash.countersigners)]
    names = get_party_names(balances.network)
    paid = paid_steps * history.job.terms.price
    party = balances.read_party(plan.name, stake_before=balances.network.stake, paid=paid)
    return WorkerSummary(
        **dict(party),
        stage=plan.slot,
        attack=plan.attack,
        first_false_step=plan.first_false_step,
        steps=paid_steps,
        unpaid_steps=recorded_steps - paid_steps,
        struck=any(reason.cause is Cause.STRUCK for reason in drops),
        finding=findings[0] if findings else None,
        dropped=bool(drops),
        upheld=bool(slashes),
        signers=[names[account] for account in signers],
        slashed=sum(slash.amount for slash in slashes),
        banned=balances.network.reader.vault.get_account(address, block=balances.block).banned,
    )
