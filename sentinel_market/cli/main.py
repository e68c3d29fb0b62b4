"""The command ``sentinel``: a table of nouns, each in a module of its own that is imported only when it is used."""

from __future__ import annotations

import importlib
import os
from collections.abc import Sequence
from typing import Any, Final, NoReturn

import click

from sentinel_market import __version__
from sentinel_market.cli.common import EXIT_CODES, run_cli
from sentinel_market.config import SETTINGS

Nouns = dict[str, tuple[str, str]]
"""Name -> (module:command, one line of help)."""
NOUNS: Final[Nouns] = {
    "tune": ("sentinel_market.cli.tune:tune", "Train a public model on your data."),
    "demo": ("sentinel_market.demo.command:demo", "The whole market on this machine: train, cheat, catch, pay."),
    "generate": ("sentinel_market.cli.result:generate", "Ask a trained model."),
    "model": ("sentinel_market.cli.result:model", "Check a trained model; add a base model to this machine."),
    "net": ("sentinel_market.cli.net:net", "Start, stop and look at a local network."),
    "network": ("sentinel_market.cli.network:network", "Join a network, choose which one is used."),
    "deploy": ("sentinel_market.cli.deploy:deploy", "Put the contracts on any EVM chain."),
    "govern": ("sentinel_market.cli.govern:govern", "Pause the market; change parameters after a notice."),
    "key": ("sentinel_market.cli.key:key", "Make and show identities: a cold account and a hot key each."),
    "faucet": ("sentinel_market.cli.faucet:faucet", "Play money on a local network."),
    "stake": ("sentinel_market.cli.stake:stake", "Deposit, unbond, withdraw and show stake."),
    "slot": ("sentinel_market.cli.slot:slot", "The workers' places in a job."),
    "seat": ("sentinel_market.cli.seat:seat", "The verifiers' places in a job."),
    "worker": ("sentinel_market.cli.worker:worker", "Compute a stage of a job."),
    "verifier": ("sentinel_market.cli.verifier:verifier", "Relay and check a job."),
    "job": ("sentinel_market.cli.job:job", "Describe, price, post, watch and collect a training job."),
    "evidence": ("sentinel_market.cli.evidence:evidence", "Look at a verdict's evidence and re-derive it."),
    "explain": ("sentinel_market.cli.explain:explain", "Why a worker was banned or cleared, in words."),
    "case": ("sentinel_market.cli.case:case", "Accusations: where they stand, appeals, verdicts, bonds."),
    "arbitrate": ("sentinel_market.cli.arbitrate:arbitrate", "Rule on appeals as a member of the committee."),
    "ledger": ("sentinel_market.cli.ledger:ledger", "Who earned, may claim, drew and lost what."),
    "pay": ("sentinel_market.cli.pay:pay", "Claim what the chain owes an account."),
    "coordinator": ("sentinel_market.cli.coordinator:coordinator", "Run a coordinator."),
    "doctor": ("sentinel_market.cli.doctor:doctor", "Check this machine, the chain, the keys; say what to mend."),
}


class Root(click.Group):
    """Imports a noun's module only when it is asked for, so that ``--help`` takes no time."""

    def __init__(self, *args: Any, nouns: Nouns, **attributes: Any) -> None:
        settings = {"help_option_names": ["-h", "--help"], "max_content_width": 110}
        super().__init__(*args, context_settings=settings, **attributes)
        self.nouns = nouns

    def list_commands(self, ctx: click.Context) -> list[str]:
        """The nouns, in the order of the table."""
        del ctx
        return list(self.nouns)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """A noun's command."""
        del ctx
        if cmd_name not in self.nouns:
            return None
        module, attribute = self.nouns[cmd_name][0].split(":")
        command = getattr(importlib.import_module(module), attribute)
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the nouns without importing them."""
        del ctx
        with formatter.section("Commands"):
            formatter.write_dl([(name, text) for name, (_, text) in self.nouns.items()])

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Exit codes and settings."""
        del ctx
        with formatter.section("Exit codes"):
            formatter.write_dl([(str(code), text) for code, text in EXIT_CODES.items()])
        with formatter.section("Settings (environment)"):
            formatter.write_dl([(s.name, f"{s.meaning} (default: {s.default})") for s in SETTINGS])

    def main(self, args: Sequence[str] | None = None, prog_name: str | None = None, **_: Any) -> NoReturn:  # type: ignore[override]
        """Run and exit; every error becomes a message and a documented code."""
        run_cli(self, args, prog_name)


@click.group("sentinel", cls=Root, nouns=NOUNS)
@click.version_option(__version__, prog_name="sentinel")
def cli() -> None:
    """An open market for training neural networks on machines that nobody has to trust."""


def main() -> NoReturn:
    """Entry point of the command."""
    # By default torch's threads spin while they wait for each other. If another program uses a core, an answer then
    # takes minutes. torch reads this when it is imported.
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    cli.main()


if __name__ == "__main__":
    main()
