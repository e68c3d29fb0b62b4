"""A job on a network from its quote to its result, for `sentinel_market.tune` and `sentinel tune`."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Mapping
from contextlib import closing, suppress
from getpass import getpass
from pathlib import Path
from typing import Any

from sentinel_market.network.identity import choose_submitter, creating_keys
from sentinel_market.network.join import join_network
from sentinel_market.network.keys import Keystore
from sentinel_market.network.retry import retry_outages
from sentinel_market.submitter.books import describe_pool
from sentinel_market.submitter.client import Client, JobRefusedError
from sentinel_market.submitter.cost import Cost
from sentinel_market.submitter.options import Options
from sentinel_market.submitter.quoting.quote import Quote
from sentinel_market.train.data.loading.sources import Data
from sentinel_market.train.evaluation.trackers import CurveReporter
from sentinel_market.train.keywords import keyword_errors
from sentinel_market.train.terminal import ProgressPrinter, Terminal
from sentinel_market.train.tune import TuneResult, choose_folder, evaluate, require_outputs
from sentinel_market.utils.errors import ConfigError, DivergedError, RecoverableError, RewardError, SentinelError
from sentinel_market.utils.settings import Settings, load_settings


@keyword_errors(Options)
def tune_on_network(
    model: str | Path,
    data: Data,
    values: Mapping[str, Any],
    *,
    network: str | bool,
    key: str,
    out: str | Path | None,
    merge: bool,
    report_to: Collection[str],
    dry_run: bool,
) -> TuneResult | Quote:
    """Join, quote, pay, follow and evaluate without a question. See `sentinel_market.tune`."""
    options, settings, terminal = Options.from_values(values), load_settings(), Terminal()
    require_outputs(out, report_to)
    if not network:
        raise ConfigError(f"network is {network!r}; pass a join line or True, or leave out `network` and `key`")
    if options.budget is None and not (dry_run or options.crowdfund):
        raise ConfigError('a job on a network is paid without a confirmation; limit its cost, as with budget="5"')
    if isinstance(network, str):
        retry_outages(lambda: join_network(settings, network))
    with Client(key, settings) as client:
        quote = client.quote(model, data, options, dry_run=dry_run)
        if dry_run:
            return quote
        folder = choose_folder(quote, out)
        terminal.show_plan(quote, folder)
        if not key:
            _ensure_submitter(settings)
        client.request_funds(quote)
        number, _ = train_on_network(client, quote, folder, terminal=terminal, merge=merge, report_to=report_to)
        return evaluate(quote, folder, terminal, start_blobs=client.download_start(number))


def train_on_network(
    client: Client,
    quote: Quote,
    folder: Path,
    *,
    terminal: Terminal,
    merge: bool = False,
    report_to: Collection[str] = (),
    resume_flags: str = "",
) -> tuple[int, Cost | None]:
    """Post a job, follow it, and write its result. After Ctrl-C the job goes on, or in GRPO waits.

    Args:
        resume_flags: The flags for the `sentinel job continue` that is advised if the job ends early.

    Returns:
        The job's number, and its cost, or None if the network does not answer at the end.

    Raises:
        SentinelError: See `Client.post`, `Client.follow` and `Client.result`.
    """
    pool = _await_pledges(client, quote, terminal) if quote.pool else None
    with closing(CurveReporter(report_to, quote.spec, run_name=folder.name)) as curves:
        number = client.post(quote, wait=False)
        key = f"--key {client.identity.name}"
        pull_flags = f"--merge {key}" if merge else key
        pull = f"  get the model:  sentinel job pull {number} {shlex.quote(str(folder))} {pull_flags}"
        try:
            terminal.print(f"Job {number} is posted. Watch it in a browser: {client.coordinator.url}/#/job/{number}")
            if quote.spec.training.sampling:
                terminal.print(f"To answer it from another machine, move {client.answering_folder(number)}")
            with ProgressPrinter(terminal) as printer:
                for progress in client.follow(number):
                    printer.show(progress)
                    if report_to:
                        curves.report_speed(progress)
                        with suppress(RecoverableError):
                            curves.report(client.read_curves(number))
            client.result(number, folder, merge=merge)
        except KeyboardInterrupt:
            state = (
                "trains only while you follow it" if quote.spec.training.sampling else "keeps running in the background"
            )
            terminal.print(f"\nJob {number} {state}.")
            if client.is_uploading(number):
                terminal.print("Its data is not all uploaded. It waits up to a day for you to follow it again.")
            terminal.print(f"  follow it:      sentinel job watch {number} {key}\n{pull}")
            terminal.print(f"  stop it:        sentinel job close {number} {key}")
            raise
        except (JobRefusedError, RewardError):
            raise
        except SentinelError as error:
            terminal.print(f"\nIf job {number} has a checkpoint:\n{pull}")
            if not isinstance(error, DivergedError):
                flags = f"{resume_flags} {key}".strip()
                terminal.print(f"  resume it:      sentinel job continue {number} {flags}")
            raise
        finally:
            with suppress(RecoverableError):
                for sentence in client.describe_pending_refunds():
                    terminal.print_paragraph(sentence)
                if pool:
                    terminal.print_paragraph(describe_pool(client.chain.pools.get_pool(pool)))
    try:
        cost = client.cost(number)
    except RecoverableError:  # The model is saved, so an unknown cost is no reason to fail.
        return number, None
    terminal.print(f"It cost {cost}.")
    return number, cost


def _await_pledges(client: Client, quote: Quote, terminal: Terminal) -> int:
    """Open a quote's pool or take it up again, and print its funding until that is over. Return its number."""
    number = client.open_pool(quote)
    terminal.print(f"Pool {number} is open. Send backers to its page: {client.coordinator.url}/#/run/{number}")
    terminal.print_paragraph(
        "This command posts the job once the pool is full. If you stop it, run it again within a day after the pool "
        "closes, or the pledges are returned."
    )
    pledged = None
    for pool in client.follow_pool(number):
        if pool.state == "funding" and pool.pledged != pledged:
            terminal.print_paragraph(describe_pool(pool))
        pledged = pool.pledged
    return number


def _ensure_submitter(settings: Settings) -> None:
    """Create the key that pays, if the home has none. A new home gets a random password."""
    keystore = Keystore(settings.keys_dir)
    name = choose_submitter(keystore)
    if not keystore.has(name):
        with creating_keys(settings) as is_random:
            keystore.complete(name, settings.password.read() or getpass(f"Password of {name}: "), light=is_random)
