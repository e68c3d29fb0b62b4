"""The command `sentinel`. Each subcommand has its own module, which is imported only when it is used."""

import importlib
import os
import sys
from collections.abc import Sequence
from typing import Any, Final, NoReturn

import click

from sentinel_market.cli.errors import EXIT_CODES, run_and_exit
from sentinel_market.utils.interrupts import repeat_lost_interrupts
from sentinel_market.utils.settings import VARIABLE_HELP, hide_secrets
from sentinel_market.utils.startup import fill_closed_streams, quick_exit, speed_up_imports, use_deterministic_settings
from sentinel_market.utils.version import VERSION_TEXT

CommandTable = dict[str, tuple[str, str]]
"""Each command's name, with its `module:attribute` and one line of help."""
SECTIONS: Final[dict[str, CommandTable]] = {
    "Train a model": {
        "tune": ("sentinel_market.cli.tune:tune", "Fine-tune or pretrain a model here, or post a job to a network."),
        "generate": ("sentinel_market.cli.result:generate", "Send a prompt to a trained model."),
        "evaluate": ("sentinel_market.cli.result:evaluate", "Measure a model's loss and metrics on a dataset."),
        "job": ("sentinel_market.cli.job:job_group", "Follow, download, stop, resume and fund training jobs."),
        "model": ("sentinel_market.cli.result:model", "Verify, merge, export or upload a model, or add a base model."),
    },
    "Earn with a machine": {
        "join": ("sentinel_market.cli.join:join", "Set up this machine as a worker or a verifier, and run it."),
        "fleet": ("sentinel_market.cli.fleet:fleet", "Make staked accounts for workers on rented machines."),
        "run": ("sentinel_market.cli.run:run", "Run a worker, verifier or coordinator that is set up."),
        "doctor": ("sentinel_market.cli.doctor:doctor", "Check a GPU or CPU before you stake with it."),
        "pause": ("sentinel_market.cli.pause:pause", "Finish the current work, and free this machine."),
        "unpause": ("sentinel_market.cli.pause:unpause", "Take jobs again after a pause."),
    },
    "Money and keys": {
        "status": ("sentinel_market.cli.status:status", "Show your money, stake, programs and jobs."),
        "send": ("sentinel_market.cli.send:send", "Send money to another address."),
        "stake": ("sentinel_market.cli.stake:stake", "Add and unbond stake, and withdraw pay."),
        "key": ("sentinel_market.cli.key:key", "Create, list and rotate keys."),
    },
    "Operate a network": {
        "network": (
            "sentinel_market.cli.network:network",
            "Start and inspect a network, admit verifiers, or get test tokens.",
        ),
        "case": ("sentinel_market.cli.case:case", "List violation reports, and replay their evidence."),
    },
}


class LazyGroup(click.Group):
    """A group that imports a subcommand only when it is used, so that `--help` is fast."""

    def __init__(self, *args: Any, sections: dict[str, CommandTable], **attributes: Any) -> None:
        settings = {"help_option_names": ["-h", "--help"], "max_content_width": 110}
        super().__init__(*args, context_settings=settings, **attributes)
        self.sections = sections
        self.table = {name: entry for table in sections.values() for name, entry in table.items()}

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names in the order of the table."""
        del ctx
        return list(self.table)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import a subcommand."""
        if cmd_name == "resume":
            ctx.fail("use `sentinel job continue` to resume training, or `sentinel unpause` to take jobs again")
        if cmd_name not in self.table:
            return None
        module, attribute = self.table[cmd_name][0].split(":")
        command = getattr(importlib.import_module(module), attribute)
        assert isinstance(command, click.Command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the subcommands without importing them."""
        del ctx
        width = max(map(len, self.table))
        for heading, table in self.sections.items():
            with formatter.section(heading):
                formatter.write_dl([(name.ljust(width), text) for name, (_, text) in table.items()])

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the exit codes and the settings."""
        del ctx
        with formatter.section("Exit codes"):
            formatter.write_dl([(str(code), text) for code, text in EXIT_CODES.items()])
        with formatter.section("Settings (environment)"):
            formatter.write_dl(list(VARIABLE_HELP.items()))

    def main(self, args: Sequence[str] | None = None, prog_name: str | None = None, **_: Any) -> NoReturn:  # type: ignore[override]
        """Run and exit; every error becomes a message and a documented code."""
        run_and_exit(self, args, prog_name)


@click.group("sentinel", cls=LazyGroup, sections=SECTIONS)
@click.version_option(VERSION_TEXT, prog_name="sentinel")
def cli() -> None:
    """Train language models in pipelines of untrusted GPUs, with the EMA check and bit-for-bit replays."""


def main() -> NoReturn:
    """Run the command line of this process."""
    fill_closed_streams()
    hide_secrets()
    repeat_lost_interrupts()
    speed_up_imports()
    # By default torch's threads spin while they wait for each other. If another program uses a core, generating one
    # answer then takes minutes. torch reads both variables when it is imported.
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
    # With huge pages, allocating a large tensor causes far fewer page faults.
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")
    # A local run trains in this process. It needs a worker's settings to compute the same bits.
    use_deterministic_settings()
    with quick_exit():
        cli.main()


def main_under_torchrun(role: str) -> NoReturn:
    """Run `sentinel run ROLE` once, with a device for each process that torchrun has started.

    The program starts its own ranks for each job, because torchrun would end the program when a rank crashes.
    """
    if os.environ.get("RANK", "0") != "0":
        sys.exit(0)
    sys.argv[1:1] = ["run", role, "--num-devices", os.environ.get("LOCAL_WORLD_SIZE", "1")]
    main()


if __name__ == "__main__":
    main()
