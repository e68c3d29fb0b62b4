"""Each party visits the page of `sentinel network up --share` in Chromium. The records are scripted.

All tests share one network and one browser. The screenshots stay in the browser's folder.
"""

import os
import secrets
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path

import httpx
import pytest
from click.testing import CliRunner

from sentinel_market.cli.main import cli
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.manifest import load_network
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.market import NO_CHECKPOINT
from sentinel_market.protocol.messages import EmaHistory, Message, WorkerCheck, sign_message
from sentinel_market.protocol.settlement import Outcome
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.protocol.status import Status
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.text import short_address
from testbed.impersonation import ImpersonatingTransactor
from testbed.jobs_on_chain import settle, slash
from testbed.localnet import UNIT, Party, TestNetwork, new_key
from testbed.small_job import PRICE, make_listing, make_spec
from tests.integration.coordinator.support import Parties, PostedJob
from tests.integration.services.test_browser import Browser, run_browser
from tests.support.open_runs import open_pool, pledge
from tests.support.shared_network import COORDINATOR_ONLY, SharedNetwork, run_shared_network

pytestmark = [pytest.mark.browser, pytest.mark.timeout(900)]

ENDED_POOL, FULL_POOL, FUNDING_POOL = 1, 2, 3


@dataclass(frozen=True, kw_only=True)
class Past:
    """A network with three jobs and three pools.

    Job 1 has ended after 8 of 20 steps. Its first worker has one strike, and half of its pay is burnt. Its second
    worker is slashed. Job 2 is damaged. Job 3 has spent the whole budget of `ENDED_POOL`.

    Attributes:
        parties: The outsider is the organizer of all pools.
        backer_secret: The key of `backer`, which has filled `ENDED_POOL` and `FULL_POOL`.
    """

    shared: SharedNetwork
    parties: Parties
    job: PostedJob
    case_id: str
    backer: Party
    backer_secret: str


def connect(party: Party) -> closing[CoordinatorClient]:
    return closing(connect_coordinator(party.chain, party.cold_key))


def post(party: Party, *messages: Message) -> None:
    with connect(party) as client:
        for message in messages:
            client.post_message(message.job, sign_message(party.key, message).envelope)


def post_job(parties: Parties, **shape: int) -> PostedJob:
    """Post a job with fees that are no whole cents."""
    job = parties.post_job(terms={"start_fee": UNIT // 500, "storage_fee": UNIT * 1005 // 1000}, **shape)
    with connect(parties.submitter) as client:
        client.put_job_file(job.id, job.spec.to_bytes())
    return job


def play_job_with_a_cheat(parties: Parties) -> tuple[PostedJob, str]:
    """Return the job, and the id of its case."""
    job, verifier, (honest, cheat, _) = post_job(parties, stages=2), parties.verifier, parties.workers
    roster = [job.claim(honest, 0), job.claim(cheat, 1)]
    job.close_round(roster=roster)
    points = ((1, 900_000, 0, 1_000_000), (2, -900_000, 0, 1_000_000))
    curve = EmaHistory(stage=0, tensor="activation", metric="input_cosine", is_logarithm=False, points=points)
    check = WorkerCheck(worker=roster[0], strikes=1, curves=(curve,))
    record = job.build_record(cursor=8, roster=roster, checkpoint=NO_CHECKPOINT)
    post(verifier, job.round_message(record, flagged=(0,), checks=(check,)), job.validation(), job.validation(steps=8))
    parties.net.advance_time(600)
    verifier.chain.market.close_round(record)
    settle(job.id, verifier, honest.account, steps=4)
    settle(job.id, verifier, honest.account, Outcome.SPOILED)
    settle(job.id, verifier, cheat.account, Outcome.FAILED)
    with connect(verifier) as client:
        report = job.report(roster[1], evidence=client.put_blob(job.id, b"evidence"))
    post(verifier, report)
    post(parties.judge, job.ruling(report.report, "upheld"))
    case_id = slash(report.report, verifier, [parties.judge])
    job.close_round(cursor=8, roster=roster, last=True)
    parties.submitter.cold_chain.market.refund_job(job.id)
    honest.chain.vault.withdraw(honest.account)
    return job, case_id


def play_damaged_job(parties: Parties) -> None:
    job, worker = post_job(parties), parties.workers[2]
    job.close_round(cursor=4, roster=[job.claim(worker, 0)], last=True)
    settle(job.id, parties.verifier, worker.account, Outcome.DAMAGED, first_merged_round=2)


def play_pools(parties: Parties, backer: Party) -> None:
    organizer = parties.outsider
    for _ in range(3):
        open_pool(parties.net, organizer, parties.verifier)
    for number in (ENDED_POOL, FULL_POOL):
        pledge(backer, number, 10 * UNIT)
    job = PostedJob(parties, organizer.cold_chain.pools.post_job(ENDED_POOL), make_spec())
    job.accept()
    job.close_round(cursor=20, roster=[job.claim(parties.workers[2], 0)], last=True)


@pytest.fixture(scope="module")
def past(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Past]:
    options = (*COORDINATOR_ONLY, "--chain", "hardhat", "--countersignatures", "1", "--fee-bps", "0")
    with run_shared_network(tmp_path_factory.mktemp("network"), *options) as shared:
        network = replace(shared.network, rpc=load_network(shared.folder / "coordinator.json").rpc)
        net = TestNetwork(shared.chain, network, new_key(), ImpersonatingTransactor)
        parties = Parties(
            net=net,
            submitter=net.party(),
            verifier=net.verifier(),
            judge=net.verifier(),
            workers=(net.party(UNIT), net.party(UNIT), net.party(5 * UNIT)),
            outsider=net.party(),
        )
        secret = secrets.token_hex(32)
        backer = net.party(cold_key=SigningKey(bytes.fromhex(secret)))
        job, case_id = play_job_with_a_cheat(parties)
        play_damaged_job(parties)
        play_pools(parties, backer)
        with connect(parties.workers[0]) as client:
            client.put_listing(make_listing(parties.workers[0].account).model_copy(update={"name": "attic-rig"}))
        yield Past(shared=shared, parties=parties, job=job, case_id=case_id, backer=backer, backer_secret=secret)


@pytest.fixture(scope="module")
def browser(past: Past, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with run_browser(tmp_path_factory.mktemp("browser")) as running:
        network = past.parties.net.network
        running.run("installWallet", past.backer_secret, ["Test wallet"])
        running.run("addNode", hex(network.chain_id), network.rpc[0])
        running.run("chooseChain", hex(network.chain_id))
        running.run("open", past.shared.url)
        yield running
        running.run("ignoreFailedRequests")  # On a loaded machine, the coordinator asks the page to try again.
        running.run("assertNoProblems")


def visit(browser: Browser, past: Past, path: str, *texts: str) -> None:
    browser.run("open", f"{past.shared.url}/#/{path}")
    browser.run("waitForText", *texts)


def test_the_install_command_runs_where_pip_needs_a_virtual_environment(
    browser: Browser, past: Past, tmp_path: Path
) -> None:
    visit(browser, past, "", "asks before it starts to work or stakes your own money", "This is a testnet")
    (tmp_path / "python3.14").symlink_to(Path(sys.executable).resolve())
    environment = {"HOME": str(tmp_path), "PATH": f"{tmp_path}:{os.defpath}"}
    environment |= dict.fromkeys(("PIP_REQUIRE_VIRTUALENV", "PIP_NO_INDEX", "PIP_NO_DEPS", "PIP_DRY_RUN"), "1")
    command = ["sh", "-c", browser.run("readCopy", "Install the client")]

    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    assert "Would install sentinel" in result.stdout, result.stderr


def test_the_commands_name_the_network_and_have_no_placeholder(
    browser: Browser, past: Past, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    line, verifier = past.shared.join_line, past.parties.verifier
    visit(browser, past, "", "Get started")
    browser.run("copy", "Join as a worker", f"sentinel join {line}")
    browser.run("clickButton", "Train")
    browser.run("waitForText", "save your conversations in train.jsonl")
    tune = f"sentinel tune HuggingFaceTB/SmolLM2-135M-Instruct train.jsonl --network {line}"
    browser.run("copy", "Submit a job", tune)
    visit(browser, past, "job/3", "Any backer can pull", "--key backer")
    browser.run("copy", "downloads the model", f"sentinel job pull 3 my-model --network {line}")

    visit(browser, past, f"run/{FUNDING_POOL}", "unless you add --allow-high-prices")
    with connect(verifier) as client:
        client.put_listing(make_listing(verifier.account, "verifier").model_copy(update={"hourly_price": 10**6 * UNIT}))
    browser.run("waitForText", "This run, at most")
    browser.run("assertNoText", "--allow-high-prices")
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path))
    for name, outcome in (("Copy Pledge", "Pledged 0.022 TEST"), ("Get a refund", "0.022 TEST has returned")):
        _, *arguments = shlex.split(browser.run("readCopy", name))
        assert outcome in CliRunner().invoke(cli, arguments, input="y\n").output


def test_a_damaged_job_says_so_and_from_where_training_goes_on(browser: Browser, past: Past) -> None:
    visit(browser, past, "job/2", "Damaged", "Job 2 is no success", "no longer train", "sentinel job continue 2")


def test_the_figures_of_a_job_are_true(browser: Browser, past: Past) -> None:
    # Rounded to cents, these amounts would be 1.04, 0.56 and 1.61.
    visit(browser, past, "job/1/worker/0-1", "Refunded\n1.043 TEST\n0.564 TEST spent of 1.607 TEST")
    browser.run("waitForText", "returned 0.080 TEST of its pay to the submitter", "was refunded to the submitter")
    assert browser.run("readMarks", "Flag") == [3]

    job = past.job.read()
    seconds = job.ends_at - job.slots[0].newest.claimed_at
    browser.run("waitForText", f"{show_amount(4 * PRICE * 3600 // seconds)} an hour")  # 4 more steps are burnt.

    browser.run("waitForText", "1 strike", "Honest workers get a strike now and then")
    assert browser.run("readStyle", "a.worker:has(.strikes)", "backgroundColor") == "rgba(0, 0, 0, 0)"
    browser.run("checkLayout", "job", 2)


def test_a_job_says_that_it_waits_for_a_worker_that_catches_up(browser: Browser, past: Past) -> None:
    parties = past.parties
    job, verifier = post_job(parties), parties.verifier
    lease = job.claim(parties.workers[2], 0)
    job.close_round(cursor=4, roster=[lease], dropped=[lease])
    job.claim(parties.workers[2], 0)
    with connect(verifier) as client:
        client.put_status(job.id, Status(role="verifier", account=verifier.account, state="preparing"))

    visit(browser, past, f"job/{job.read().number}", "Waiting for 1 worker to catch up", "Catching up")


def test_each_party_finds_its_money(browser: Browser, past: Past) -> None:
    parties = past.parties

    def visit_account(party: Party, *texts: str) -> None:
        visit(browser, past, f"account/{party.account}", party.account, *texts)
        browser.run("assertNoText", "has not taken part")

    row = "1.607 TEST\t0.564 TEST\t0.000 TEST\t1.043 TEST"
    visit_account(parties.submitter, row, "Refunds of its jobs\n1.043 TEST", "1.043 TEST was refunded")
    browser.run("checkLayout", "account-submitter")
    visit_account(parties.workers[0], "Withdrawn\n0.040 TEST", "Its own wallet", "10000.04 TEST", "0.040 TEST burnt")
    browser.run("checkLayout", "account-worker", 1)
    visit_account(parties.workers[1], "0.080 TEST returned", "returned 0.080 TEST of its pay")
    visit_account(parties.verifier, "Verifier, reporter", f"Case {past.case_id[:8]}", "Withdrawn\n0.00 TEST")
    visit_account(parties.judge, f"Case {past.case_id[:8]}", "This account", "for its countersignature")
    visit_account(parties.outsider, "Pool 1 Finished\tOrganizer\t2.20 TEST", "Pool 3 Funding\tOrganizer")
    visit_account(past.backer, "Pool 2 Full\tBacker\t2.20 TEST\t2.20 TEST\t0.00 TEST")
    browser.run("assertNoText", "Pool 3")


def test_unbonding_stake_is_a_key_figure(browser: Browser, past: Past) -> None:
    worker = past.parties.net.party(UNIT)
    worker.cold_chain.vault.unbond(worker.account, UNIT)
    visit(browser, past, f"account/{worker.account}", "Unbonding\n1.00 TEST\nUntil", "Withdrawable\n0.00 TEST")
    browser.run("checkLayout", "account-unbonding")


def test_a_pools_contract_leads_to_its_run(browser: Browser, past: Past) -> None:
    browser.run("search", past.parties.net.reader.pools.get_pool(FULL_POOL).account)
    browser.run("waitForText", f"This contract holds the pledges of Pool {FULL_POOL}.")


def test_an_account_is_shown_while_its_pools_cannot_be_loaded(browser: Browser, past: Past) -> None:
    browser.run("failRequests", "/pools")
    visit(browser, past, f"account/{past.parties.outsider.account}", "In its wallet", "pools of this account cannot be")
    browser.run("assertNoText", "has not taken part")
    browser.run("failRequests", None)
    browser.run("waitForText", "Pool 3 Funding\tOrganizer")
    browser.run("ignoreFailedRequests")


def test_a_name_that_looks_like_an_id_is_found_too(browser: Browser, past: Past) -> None:
    worker, name = past.parties.workers[2], f"rig {past.case_id[:4]}"
    with connect(worker) as client:
        client.put_listing(make_listing(worker.account).model_copy(update={"name": name}))
    visit(browser, past, "job/1", "Event log")
    browser.run("search", name)
    browser.run("waitForText", "Matches", past.case_id[:8], worker.account[:6])


def test_the_search_takes_what_the_product_prints(browser: Browser, past: Past) -> None:
    worker, organizer = past.parties.workers[0].account, past.parties.outsider.account
    url = f"{past.shared.url}/api/cases/{past.case_id}"
    transaction = httpx.get(url, verify=False, trust_env=False, timeout=60).json()["transaction"]["hash"]
    case = f"case/{past.case_id}"
    for query, path in (  # Neighbours lead to different pages.
        (past.case_id[:8], case),
        (short_address(worker), f"account/{worker}"),
        (f"Case {past.case_id[:8]}", case),
        (f"{organizer[:8]}..{organizer[-4:]}", f"account/{organizer}"),
        (transaction, "job/1"),
        (f"{worker[:6]}…{worker[-4:]}", f"account/{worker}"),
        (f"{transaction[:6]}…{transaction[-4:]}", "job/1"),
        ("Attic-Rig", f"account/{worker}"),
        (past.job.id, "job/1"),
        ("job 2", "job/2"),
        ("Finding 1-1", "case/1-1"),
        ("Job 1 · commands", "job/1"),
        (f"{past.shared.url}/#/{case}", case),
        ("2", "job/2"),
    ):
        browser.run("search", query)
        browser.run("waitForHash", f"#/{path}")

    browser.run("search", "a small model")
    browser.run("waitForText", "Pool 3 · A small model\nPool 2 · A small model\nPool 1 · A small model")
    browser.run("checkLayout", "search")
    browser.run("search", "commands")
    browser.run("waitForText", "Job 2 · commands\nJob 1 · commands")
    browser.run("search", "100% & <more>")
    browser.run("waitForText", "100% & <more>", "Nothing has this id or name")


def test_the_install_link_leads_to_the_install_line(browser: Browser, past: Past) -> None:
    visit(browser, past, f"run/{FUNDING_POOL}", "Back this run")
    browser.run("clickLink", "install the client")
    browser.run("waitForScrollTo", "#install")


def test_the_keyboard_and_the_back_button_keep_the_focus_and_the_position(browser: Browser, past: Past) -> None:
    visit(browser, past, "job/1", "Event log")
    browser.run("pressEnter", "link", "1 strike")
    browser.run("waitForText", "Stage 0, slot 0")
    assert "1 strike" in browser.run("readPlace")[0]
    browser.run("pressEnter", "button", "events")
    assert browser.run("readPlace")[0] == "Show fewer events"

    top = browser.run("pressEnter", "link", past.parties.submitter.account[:6])
    assert top > 0
    browser.run("waitForText", "Submitted jobs")
    assert browser.run("readPlace")[1] == 0
    browser.run("goBack")
    browser.run("waitForText", "Show fewer events")
    account = past.parties.submitter.account
    assert browser.run("readPlace") == [f"{account[:6]}…{account[-4:]}", top]


def test_enter_pledges_an_amount_without_a_leading_zero(browser: Browser, past: Past) -> None:
    visit(browser, past, f"run/{FUNDING_POOL}", "Back this run")
    browser.run("clickButton", "Connect Test wallet")
    browser.run("enterAmount", ".")
    browser.run("waitForText", '"." is not an amount')
    browser.run("enterAmount", ".1")
    for step in ("Step 1 of 2", "Step 2 of 2"):
        browser.run("waitForText", step)
        browser.run("decide", True)
    browser.run("waitForText", "You have pledged 0.1 TEST.")
    browser.run("clickButton", "Take my pledge back")
    browser.run("decide", True)
    browser.run("waitForText", "0.1 TEST has returned to your wallet.")
    visit(browser, past, f"account/{past.backer.account}", "Pool 3 Funding\tBacker\t0.00 TEST\t–\t–\t0.10 TEST")


def test_a_pool_explains_its_refunds_throughout_and_offers_none_of_zero(browser: Browser, past: Past) -> None:
    net = past.parties.net
    visit(browser, past, f"run/{FULL_POOL}", "Pledges and refunds", "the pledges stay in it")
    browser.run("assertNoText", "sentinel job refund")
    visit(browser, past, f"run/{ENDED_POOL}", "The pool has nothing to refund now")
    browser.run("assertNoText", "sentinel job refund")
    browser.run("clickButton", "Connect Test wallet")
    browser.run("waitForText", "Your pledge\n2.2 TEST")
    browser.run("assertNoText", "Take my refund")

    # Backers share a donation too, at once if it buys no step of a successor.
    net.chain.fund(net.network, gas=[], amounts={net.reader.pools.get_pool(ENDED_POOL).account: UNIT // 20})
    browser.run("waitForText", "You can take back\n0.05 TEST")
    visit(browser, past, f"account/{past.backer.account}", "0.050 TEST is due", f"sentinel job refund {ENDED_POOL}")
    browser.run("checkLayout", "account-refund-due")
    visit(browser, past, f"run/{ENDED_POOL}", "You can take back\n0.05 TEST")
    browser.run("checkLayout", "run-refund")
    browser.run("clickButton", "Take my refund")
    browser.run("decide", True)
    browser.run("waitForText", "0.05 TEST has returned to your wallet.")
    visit(browser, past, f"account/{past.backer.account}", "Pool 1 Finished\tBacker\t2.20 TEST\t2.20 TEST\t0.050 TEST")
    browser.run("checkLayout", "account-backer")
