"""The open run's summary.json, and the checks that decide whether the demo has succeeded."""

from functools import partial

from pydantic import BaseModel

from lab.demo.open_run.cast import BACKERS, SLOTS, STAKE, VOLUNTEERS, Volunteer
from lab.demo.open_run.money import BackerSummary, Money, read_money
from lab.demo.open_run.people import People
from lab.demo.summary import Amount
from sentinel_market.cli.output import format_table
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.utils.amounts import currency_symbol, parse_amount, show_amount


class WorkerSummary(BaseModel):
    """A volunteer, as the chain and the job's feed show it.

    Attributes:
        classes: The kinds of compute class that its updates have stated.
        paid_leases: How many of its leases were paid. It has come back if there are several.
        best_update: The most steps that one record has paid it.
        stays_to_end: Whether the job's end has ended its last lease.
        lost_stake: Its slash and its burnt deposits.
    """

    name: str
    fate: str
    classes: list[str]
    paid_leases: int
    steps: int
    best_update: int
    stays_to_end: bool
    lost_stake: Amount
    slashed: bool
    banned: bool


class Summary(BaseModel):
    """The content of summary.json.

    Attributes:
        first_workers: How many workers the first paid round had on its roster.
        losses: The training loss of the first and of the last round.
        price: The pay for one step.
    """

    slots: int
    steps: int
    recorded_steps: int
    rounds: int
    first_workers: int
    losses: tuple[float, float]
    price: Amount
    workers: list[WorkerSummary]
    money: Money


def read_summary(people: People, history: JobHistory, backers: list[BackerSummary]) -> Summary:
    """Return the summary of a job that is settled, and whose backers are refunded."""
    job = history.job
    losses = [metrics["loss"] for _, metrics in sorted(history.metrics.items())]
    return Summary(
        slots=len(job.slots),
        steps=job.terms.steps,
        recorded_steps=job.recorded_steps,
        rounds=sum(bool(record.work) for record in history.records),
        first_workers=next(len(item.plan.replicas) for item in history.rounds if item.record.work),
        losses=(losses[0], losses[-1]),
        price=job.terms.price,
        workers=[_read_worker(people, history, volunteer) for volunteer in VOLUNTEERS],
        money=read_money(people, [volunteer.name for volunteer in VOLUNTEERS], backers),
    )


def find_failures(summary: Summary) -> list[str]:
    """Return a sentence for each claim of the demo that this run has not met."""
    workers = summary.workers
    speeds = [worker.best_update for worker in workers]
    money = summary.money
    checks = {
        f"the job has {SLOTS} slots, and has started with two workers": (summary.slots, summary.first_workers)
        == (SLOTS, 2),
        "the loss has fallen": summary.losses[1] < summary.losses[0],
        "both compute classes have trained": {kind for worker in workers for kind in worker.classes}
        == {"native", "portable"},
        "the fastest worker has been twice as fast as the slowest": max(speeds) >= 2 * min(speeds),
        "pay, fees and refunds add up to the pledges": money.adds_up,
    }
    for worker in workers:
        name = worker.name
        pay = money.workers[name]
        recorded = worker.steps * summary.price
        checks[f"all pay of {name} is released or returned"] = pay["released"] + pay["returned"] == recorded
        if worker.fate == "cheats":
            checks[f"{name} is slashed and banned"] = worker.slashed and worker.banned and worker.lost_stake > 0
            checks[f"{name} has lost its held pay"] = pay["returned"] > 0
            continue
        checks[f"{name} was paid the one price for each step"] = 0 < pay["released"] == recorded
        checks[f"{name} is honest, and keeps its stake"] = not (worker.lost_stake or worker.banned)
        if worker.fate == "leaves":
            checks[f"{name} has left before the end"] = not worker.stays_to_end
        elif worker.fate != "stays":
            checks[f"{name} has come back"] = worker.paid_leases > 1
    for backer in money.backers:
        # A share is rounded down, and later shares get the difference.
        rounding = backer.refund - money.spending["refunds"] * backer.pledge // money.pledges
        checks[f"{backer.name} has got its share back"] = backer.refund > 0 and 0 <= rounding < len(BACKERS)
    return [f"it is not true that {statement}" for statement, holds in checks.items() if not holds]


def describe_summary(summary: Summary) -> str:
    """Return a table of the workers, one of the backers, and the sum of the money."""
    number = partial(show_amount, unit=False)
    workers = []
    for item in summary.workers:
        pay = summary.money.workers[item.name]
        amounts = map(number, (pay["released"], pay["held"] + pay["frozen"], pay["returned"], item.lost_stake))
        workers.append((item.name, " ".join(item.classes), item.fate, item.steps, *amounts))
    backers = [(item.name, number(item.pledge), number(item.refund)) for item in summary.money.backers]
    return "\n\n".join(
        [
            format_table(("WORKER", "CLASS", "FATE", "STEPS", "RELEASED", "HELD", "RETURNED", "STAKE LOST"), workers),
            format_table(("BACKER", "PLEDGE", "REFUND"), backers),
            f"All in {currency_symbol()}. The price of a step is {number(summary.price)}.",
            summary.money.describe(),
        ]
    )


def _read_worker(people: People, history: JobHistory, volunteer: Volunteer) -> WorkerSummary:
    address = people.get_account(volunteer.name)
    leases = {lease.id: lease for lease in history.leases.values() if lease.worker == address}
    updates = [work.steps for record in history.records for work in record.work if work.worker in leases]
    classes = {item for lease in leases for item in history.classes[lease]}
    account = people.network.reader.vault.get_account(address)
    return WorkerSummary(
        name=volunteer.name,
        fate=volunteer.fate,
        classes=sorted("portable" if item.is_portable else "native" for item in classes),
        paid_leases=sum(lease.earned > 0 for lease in leases.values()),
        steps=sum(updates),
        best_update=max(updates, default=0),
        stays_to_end=any(lease.ends_at >= history.job.ends_at for lease in leases.values()),
        lost_stake=parse_amount(STAKE) - account.stake,
        slashed=any(lease.slashed for lease in leases.values()),
        banned=account.banned,
    )
