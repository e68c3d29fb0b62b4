"""The open run from start to end. Every person runs the real commands, and the demo watches the chain."""

import shutil
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from inspect import GEN_CLOSED, getgeneratorstate
from pathlib import Path
from typing import Final

from lab.demo.open_run.cast import BACKERS, JOB_OPTIONS, ORGANIZER, POOL, SLOTS, VOLUNTEERS
from lab.demo.open_run.fates import play_fate
from lab.demo.open_run.money import BackerSummary
from lab.demo.open_run.people import NUM_PEERS, People
from lab.demo.open_run.summary import describe_summary, find_failures, read_summary
from lab.demo.run import conclude
from sentinel_market.cli.common import CommandContext
from sentinel_market.cli.tuning import open_terminal
from sentinel_market.protocol.market import Job
from sentinel_market.protocol.pool import CONTINUING_SECONDS, Pool
from sentinel_market.submitter.following.history import JobHistory
from sentinel_market.train.planning.tiny_model import tiny_model
from sentinel_market.utils.amounts import format_amount, show_amount
from sentinel_market.utils.files import write_atomically
from testbed.network import LabNetwork

_DATA: Final = Path(__file__).parents[3] / "docs" / "*.md"
_NETWORK_OPTIONS: Final = {"faucet_cap": "3"}
"""With Hardhat's gas price, the default cap does not suffice for all people."""
_NUM_VERIFIERS: Final = 2
"""One verifies the job, and the other countersigns the report against the cheat."""
_STEPS_BETWEEN_LINES: Final = 200

Tell = Callable[[str], None]


def run_open_run(context: CommandContext, folder: Path) -> None:
    """Play the open run in an empty folder, and print its events.

    Raises:
        FatalError: A command has failed, or the chain does not show what the demo promises.
    """
    terminal, began_at = open_terminal(context), time.monotonic()

    def tell(sentence: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - began_at), 60)
        terminal.print(f"{minutes:2}:{seconds:02}  {sentence}")

    tell("Starting a network on this machine, with a verifier, a judge and two workers ...")
    network = LabNetwork(folder, verifiers=_NUM_VERIFIERS, workers=NUM_PEERS, min_pay=None, options=_NETWORK_OPTIONS)
    with network, closing(People(network)) as people, ExitStack() as stack:
        fund_pool(people, _open_pool(people, tell), tell)
        coordinator = stack.enter_context(people.connect(next(iter(BACKERS))))
        history = JobHistory(network.reader, coordinator, _post_job(people, tell).id)
        _train(people, history, tell)
        _close_job(people, history, tell)
        model = _pull_model(people, history.job, tell)
        network.chain.advance_time(CONTINUING_SECONDS)
        tell("The chain skips the three days in which the organizer could have continued the run.")
        summary = read_summary(people, history, refund_backers(people, tell))
    write_atomically(folder / "summary.json", summary.model_dump_json(indent=2) + "\n")

    terminal.print(f"\n{describe_summary(summary)}\n\nThe model is in {model}")
    terminal.print(f"The summary, and the output of every command, are in {folder}")
    conclude(context, folder, summary, failures=find_failures(summary))
    terminal.print("The chain confirms it: pay, fees and refunds add up to the pledges.")


def _open_pool(people: People, tell: Tell) -> Pool:
    network = people.network
    network.start_verifiers()
    early = [volunteer for volunteer in VOLUNTEERS if volunteer.is_early]
    for volunteer in early:
        people.join(volunteer)
    people.wait_for(lambda: people.count_listings() == _NUM_VERIFIERS + len(early), "the first listings")

    home = people.get_home(ORGANIZER)
    config = shutil.copytree(tiny_model(), home / "tiny-llama")
    options = [f"--{name}={value}" for name, value in JOB_OPTIONS.items()]
    people.start(
        ORGANIZER, "tune", config, _DATA, *options, "--network", people.join_line, "--out", home / "out", "--yes"
    )
    people.wait_for(network.reader.pools.pool_count, "the pool")
    pool = network.reader.pools.get_pool(POOL)
    tell(f"The organizer asks for {show_amount(pool.target)} to train a tiny model in {SLOTS} slots.")
    tell(f"Watch the run in a browser: {network.url}/#/run/{POOL}")
    return pool


def fund_pool(people: People, pool: Pool, tell: Tell) -> None:
    """Let the backers fill the pool."""

    def pledge(*names: str) -> None:
        for name in names:
            amount = format_amount(pool.target * BACKERS[name] // 100)
            # A tiny model mostly waits, so its steps can cost many times the network's price.
            people.start(
                name, "job", "pledge", POOL, amount, "--network", people.join_line, "--allow-high-prices", "--yes"
            )
        for name in names:
            people.finish(name)
            tell(f"{name} pledges {show_amount(_get_pledge(people, name))}.")

    *others, last = BACKERS
    pledge(*others)
    pledge(last)


def _post_job(people: People, tell: Tell) -> Job:
    """Wait until the job is accepted, and take the organizer offline."""

    def find_accepted() -> Job | None:
        job = people.network.reader.pools.get_pool(POOL).last_posted
        return job if job and job.is_accepted else None

    job = people.wait_for(find_accepted, "the job's acceptance")
    tell(f"The pool is full, and has paid for job {job.number}. The verifier accepts it.")
    people.network.kill(ORGANIZER)
    tell("The organizer goes offline.")
    return job


def _train(people: People, history: JobHistory, tell: Tell) -> None:
    """Follow the job until every volunteer has met its fate, or until the job has ended."""
    fates = [play_fate(volunteer, people, history) for volunteer in VOLUNTEERS]

    def follow_until(num_steps: int) -> None:
        def advance() -> bool:
            history.refresh()
            for fate in fates:
                while sentence := next(fate, None):
                    tell(sentence)
            return is_over() or history.job.recorded_steps >= num_steps

        people.wait_for(advance, f"step {num_steps}")

    def is_over() -> bool:
        return history.job.has_ended or all(getgeneratorstate(fate) == GEN_CLOSED for fate in fates)

    follow_until(1)
    latecomers = [volunteer for volunteer in VOLUNTEERS if not volunteer.is_early]
    tell(f"{len(latecomers)} more volunteers join.")
    for volunteer in latecomers:
        people.join(volunteer)
    while not is_over():
        follow_until(history.job.recorded_steps + _STEPS_BETWEEN_LINES)
        loss = history.metrics[max(history.metrics)]["loss"]
        job = history.job
        tell(f"Step {job.recorded_steps:,} of {job.terms.steps:,}, loss {loss:.2f}. {_describe_pay(job)}")


def _describe_pay(job: Job) -> str:
    held = show_amount(job.payroll.steps.held * job.terms.price)
    released = show_amount(job.payroll.steps.released * job.terms.price)
    return f"Pay: {held} held, {released} released."


def _close_job(people: People, history: JobHistory, tell: Tell) -> None:
    """End the job early, because a swarm that trains all its steps at its one price leaves nothing to refund."""

    def is_settled() -> bool:
        history.refresh()
        return history.job.is_settled

    people.start(ORGANIZER, "job", "close", history.job.number)
    people.finish(ORGANIZER)
    shutil.rmtree(people.get_home(ORGANIZER))
    tell("The organizer returns to close the job early. Then its machine is wiped.")
    people.wait_for(is_settled, "the last settlement")
    tell(f"The verifier has replayed the last pay periods. {_describe_pay(history.job)}")


def _pull_model(people: People, job: Job, tell: Tell) -> Path:
    backer = next(reversed(BACKERS))
    model = people.get_home(backer) / "model"
    for words in (("job", "pull", job.number, model), ("model", "verify", model, "--chain")):
        people.start(backer, *words)
        people.finish(backer)
    tell(f"{backer} pulls the model, and verifies it against the chain.")
    return model


def refund_backers(people: People, tell: Tell) -> list[BackerSummary]:
    """Let each backer take its refund, and return what has arrived."""

    def get_wallet(name: str) -> int:
        return people.network.reader.token.balance_of(people.get_account(name))

    wallets = {name: get_wallet(name) for name in BACKERS}
    for name in BACKERS:
        people.start(name, "job", "refund", POOL)
    for name in BACKERS:
        people.finish(name)
    tell("Every backer takes its share of the unspent budget.")
    return [
        BackerSummary(name=name, pledge=_get_pledge(people, name), refund=get_wallet(name) - wallets[name])
        for name in BACKERS
    ]


def _get_pledge(people: People, name: str) -> int:
    return people.network.reader.pools.get_pledge(POOL, people.get_account(name)).amount
