"""A backer in Chromium, with the wallet of wallet.mjs and a Hardhat node."""

import secrets
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from sentinel_market.cli.main import cli
from sentinel_market.protocol.pool import POSTING_SECONDS
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.submitter import Options
from sentinel_market.utils.amounts import exact_amount, format_amount
from testbed.coordinator import RunningCoordinator
from testbed.jobs_on_chain import encode_calldata
from testbed.localnet import UNIT
from testbed.market import Market
from testbed.public_chain.contracts import install_strict_token
from tests.integration.services.test_browser import MARKUP, Browser, browser, market, share_network  # noqa: F401
from tests.integration.submitter.test_client import Submitter, sam, sentinel  # noqa: F401
from tests.support.open_runs import mining_only_on_transactions, open_pool, pledge

pytestmark = [pytest.mark.browser, pytest.mark.timeout(900)]


class Backer:
    """The owner of a new wallet on the page of pool 1. It checks every byte that it is asked to sign."""

    def __init__(self, page: Browser, running: Market, *other_wallets: str) -> None:
        self.page = page
        self.contracts = running.net.network.contracts | {"Pool": running.chain.pools.get_pool(1).account}
        self.secret = secrets.token_hex(32)
        self.account = SigningKey(bytes.fromhex(self.secret)).address
        page.run("installWallet", self.secret, ["Test wallet", *other_wallets])
        page.run("open", f"{running.coordinator.url}/#/run/1")

    def expect(self, contract: str, function: str, *arguments: object) -> None:
        data = "0x" + encode_calldata(contract, function, *arguments).hex()
        self.page.run("expectTransaction", self.contracts[contract], data)

    def approve(self, typed: str, amount: int) -> None:
        """Start a pledge, and stop when the wallet asks for its second signature."""
        self.page.run("pledge", typed)
        self.expect("Token", "approve", self.contracts["Pool"], amount)
        self.page.run("decide", True)
        self.expect("Pool", "pledge", amount)

    def pledge(self, typed: str, amount: int) -> None:
        self.approve(typed, amount)
        self.page.run("decide", True)
        self.page.run("waitForText", f"You have pledged {exact_amount(amount)}.")

    def refund(self, button: str, amount: int) -> None:
        self.page.run("clickButton", button)
        self.expect("Pool", "refund")
        self.page.run("decide", True)
        self.page.run("waitForText", f"{exact_amount(amount)} has returned to your wallet.")


def test_a_wallet_pledges_and_gets_refunds_and_no_mishap_costs_tokens(market: Market, browser: Browser) -> None:  # noqa: F811
    share_network(market, temporary=True)
    network, token = market.net.network, market.chain.token
    open_pool(market.net, market.submitter, market.verifier())
    backer = Backer(browser, market, f"\u202e{MARKUP}" + "W" * 5000, "\ufdfd" * 99)
    browser.run("waitForText", backer.contracts["Pool"], "no ownership", "never refunded", "cannot be compared")
    browser.run("assertHarmless")
    browser.run("checkLayout", "wallet-hostile")

    def refuse(typed: str, sentence: str) -> None:
        browser.run("pledge", typed)
        browser.run("waitForText", sentence)

    for adds_chain, text in ((False, f"(mainnet), so switch it to chain {network.chain_id}"), (True, backer.account)):
        browser.run("clickButton", "Connect Test wallet")
        browser.run("decide", adds_chain)
        browser.run("waitForText", text)
    refuse("1", "You have 0 TEST and not 1 TEST")
    browser.run("clickButton", "Get test tokens")
    browser.run("waitForText", "100 TEST")
    refuse("1,5", '"1,5" is not an amount')
    refuse("0.0001", "less than the smallest pledge")
    browser.run("chooseChain", "0x5")
    refuse("1", "on chain 5")
    browser.run("chooseChain", hex(network.chain_id))
    backer.approve("2", 2 * UNIT)
    browser.run("decide", False)
    browser.run("waitForText", "You declined")
    assert token.balance_of(backer.account) == 100 * UNIT

    backer.pledge("1.000000000000000001", UNIT + 1)
    backer.refund("Take my pledge back", UNIT + 1)
    backer.pledge("0.5", UNIT // 2)

    # Another backer fills the pool while the wallet waits for its owner.
    missing = market.chain.pools.get_pool(1).missing
    backer.approve("1000", missing)
    pledge(market.submitter, 1, missing)
    browser.run("decide", True)
    browser.run("waitForText", "The pool is already full")
    assert token.balance_of(backer.account) == 100 * UNIT - UNIT // 2

    market.net.advance_time(POSTING_SECONDS)
    backer.refund("Take my refund", UNIT // 2)
    assert token.balance_of(backer.account) == 100 * UNIT
    browser.run("assertNoProblems")

    market.coordinator.stop()
    browser.run("clickButton", "Get test tokens")
    browser.run("waitForText", "The faucet does not answer")


@pytest.mark.parametrize("mishap", ["another view", "a silent node"])
def test_a_backer_learns_that_it_has_paid(market: Market, browser: Browser, mishap: str) -> None:  # noqa: F811
    network = market.net.network
    open_pool(market.net, market.submitter, market.verifier())
    backer = Backer(browser, market)
    market.net.chain.fund(network, gas=[backer.account], amounts={backer.account: UNIT})
    browser.run("addNode", hex(network.chain_id), network.rpc[0])
    browser.run("clickButton", "Connect Test wallet")
    backer.approve("1", UNIT)

    if mishap == "another view":
        browser.run("clickLink", "Market")
        browser.run("clickLink", "A small model")
    else:
        browser.run("neverAnswer", "eth_call")
    browser.run("decide", True)

    browser.run("waitForText", "You have pledged 1 TEST.")


def test_a_backer_adds_the_chain_and_pledges_usdt_after_an_interruption(market: Market, browser: Browser) -> None:  # noqa: F811
    network = market.net.network
    open_pool(market.net, market.submitter, market.verifier())
    install_strict_token(market.net.chain.provider, network.contracts["Token"])
    backer = Backer(browser, market)
    market.net.chain.fund(network, gas=[backer.account], amounts={backer.account: 2 * UNIT})
    browser.run("clickButton", "Connect Test wallet")
    browser.run("waitForText", f"does not know chain {network.chain_id}", f"chainlist.org/chain/{network.chain_id}")
    browser.run("addNode", hex(network.chain_id), network.rpc[0])
    browser.run("clickButton", "Connect Test wallet")
    backer.approve("1", UNIT)
    browser.run("decide", False)
    browser.run("waitForText", "You declined")

    browser.run("pledge", "2")
    pool = backer.contracts["Pool"]
    for call in (("Token", "approve", pool, 0), ("Token", "approve", pool, 2 * UNIT), ("Pool", "pledge", 2 * UNIT)):
        backer.expect(*call)
        browser.run("decide", True)

    browser.run("waitForText", "You have pledged 2 TEST.")


def test_the_page_offers_a_pledge_only_once_the_opening_is_confirmed(market: Market, browser: Browser) -> None:  # noqa: F811
    network, node, verifier = market.net.network, market.net.chain, market.verifier()
    market.coordinator.stop()
    market.coordinator = RunningCoordinator(replace(network, confirmations=1), market.directory / "confirming")
    with mining_only_on_transactions(node):
        open_pool(market.net, market.submitter, verifier)
        backer = Backer(browser, market)
        browser.run("addNode", hex(network.chain_id), network.rpc[0])
        browser.run("clickButton", "Connect Test wallet")
        browser.run("waitForText", backer.account)
        browser.run("assertNoText", "Amount (the smallest pledge")
        browser.run("waitForText", "takes pledges once the chain has confirmed")

        node.rpc("evm_mine")
        browser.run("waitForText", "Amount (the smallest pledge")


@pytest.mark.soak
@pytest.mark.live
def test_the_key_of_a_wallet_pulls_the_model_that_it_has_backed(
    sam: Submitter,  # noqa: F811
    browser: Browser,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    running, network = sam.market, sam.market.net.network
    quote = sam.quote(Options(crowdfund="2d", title="Sums", model_repo="sam/sums", steps=4, audit="all"))
    sam.client.open_pool(quote)
    backer = Backer(browser, running)
    running.net.chain.fund(network, gas=[backer.account], amounts={backer.account: quote.budget})
    browser.run("addNode", hex(network.chain_id), network.rpc[0])  # As on a public chain, the page proposes no node.
    browser.run("clickButton", "Connect Test wallet")
    half = quote.budget // 2
    backer.pledge(format_amount(half), half)
    browser.run("checkLayout", "wallet-pledged")
    backer.refund("Take my pledge back", half)
    backer.pledge("1000", quote.budget)

    running.start_verifier(sam.verifier)
    running.start_worker()
    job = sam.client.post(quote).history().job
    sam.client.close()
    running.wait_for_settlement(job.id)
    browser.run("waitForText", "The pool has nothing to refund now")  # A finished job has spent its whole budget.
    donation = job.terms.price // 2  # Backers share a donation too, at once if it buys no step of a successor.
    running.net.chain.fund(network, gas=[], amounts={job.submitter: donation})
    backer.refund("Take my refund", donation)
    assert running.chain.token.balance_of(backer.account) == donation
    browser.run("assertLink", "sam/sums", "https://huggingface.co/sam/sums")
    browser.run("checkLayout", "wallet-refunded", 1)
    browser.run("assertNoProblems")

    # The page's own commands, on a machine that has never seen the network.
    monkeypatch.setenv("SENTINEL_HOME", str(Path("backer").absolute()))
    for command in ("key import backer", f"job pull 1 run-1 --network {network.join_line(running.coordinator.url)}"):
        browser.run("waitForText", f"sentinel {command}")
        result = CliRunner().invoke(cli, command.split(), input=f"0x{backer.secret}\n")
        assert result.exit_code == 0, result.output
    sentinel("model", "verify", "run-1", "--chain")
    assert backer.account in Path("run-1/README.md").read_text()
