"""`sentinel key`: create, import, list and rotate identities."""

import sys
from dataclasses import replace
from typing import Final

import click

from sentinel_market.cli.common import CommandContext, subcommand
from sentinel_market.cli.output import format_table
from sentinel_market.cli.prompts import describe_backup
from sentinel_market.utils.errors import KeystoreError
from sentinel_market.utils.settings import PasswordSource

_MAX_INPUT_BYTES: Final = 1024


@click.group()
def key() -> None:
    """Manage identities. An identity has a cold key, which owns the money, and a hot key, which signs the work.

    To back up or move your identities, copy the folder `keys` and the file `password` from ~/.sentinel.
    """


@subcommand(key, "new", example="sentinel key new alice")
@click.argument("name")
@click.option("--light", is_flag=True, help="Use a fast key derivation, which suits only test tokens.")
def new(context: CommandContext, name: str, light: bool) -> None:
    """Create an identity, with a cold key and a hot key."""
    identity = context.keystore.create(name, context.get_password(name, new=True), light=light)
    context.print_result(
        vars(identity) | {"light": light},
        f"{name}\n  account  {identity.account}\n  hot key  {identity.hot}\n"
        "Both addresses need gas. The account also needs the money for stake or jobs.\n"
        f"If you lose the cold key, you lose the stake and the pay. {describe_backup(context)}",
    )


@subcommand(key, "import", example="sentinel key import wallet")
@click.argument("name")
def import_key(context: CommandContext, name: str) -> None:
    """Create an identity from a wallet's private key, for example to pull a model that the wallet has backed.

    The command asks for the key without showing it, or reads it from the standard input. The key gets a password of
    its own, and never the one that is stored in the home.
    """
    if click.get_current_context().args:
        raise KeystoreError("give only a name, and if you have typed the key too, delete it from your shell's history")
    context.keystore.require_unused(name)
    if sys.stdin.isatty():
        private_key = click.prompt("Private key", hide_input=True, err=True)
    else:
        private_key = sys.stdin.buffer.read(_MAX_INPUT_BYTES).decode("utf-8-sig", errors="replace")
    identity = context.keystore.import_key(name, private_key, _choose_own_password(context, name))
    context.print_result(
        vars(identity),
        f"{name}\n  account  {identity.account}\n"
        f"Whoever has {context.keystore.path(name, 'cold')} and its password controls this account on every chain.",
    )


def _choose_own_password(context: CommandContext, name: str) -> str:
    """Return a password that the home does not store, so that a copy of the home does not give the wallet away."""
    settings = context.settings
    source = settings.password
    context.settings = replace(settings, password=replace(source, default_file=None))
    password = context.get_password(name, new=True)
    is_file_in_home = source.file is not None and source.file.resolve().is_relative_to(settings.home.resolve())
    if is_file_in_home or password == PasswordSource(default_file=settings.home_password_file).read():
        raise KeystoreError(
            f"that password is stored in {settings.home}, beside the keys; give the wallet another one, which you "
            "type or set in SENTINEL_PASSWORD"
        )
    return password


import_key.allow_extra_args = True  # click's own error would repeat the extra argument, which may be the key.


@subcommand(key, "list", example="sentinel key list --json")
def list_keys(context: CommandContext) -> None:
    """List the identities on this machine. No password is needed."""
    identities = context.keystore.identities()
    rows = [(identity.name, identity.account, identity.hot) for identity in identities]
    nothing = f"There are no keys in {context.keystore.directory}."
    text = format_table(("NAME", "ACCOUNT", "HOT KEY"), rows) if rows else nothing
    context.print_result(identities, text)


@subcommand(key, "rotate", example="sentinel key rotate alice")
@click.argument("name")
def rotate(context: CommandContext, name: str) -> None:
    """Replace the hot key, for example if it was stolen. If this is interrupted, run it again.

    Stop the identity's worker or verifier first. The old key can still sign for the slots that it has claimed.
    """
    from sentinel_market.network.identity import rotate_hot_key

    retired = context.keystore.get(name)
    chain = context.cold_client(name)
    file = rotate_hot_key(chain, context.keystore, name, password=context.get_password(name))
    identity = context.keystore.get(name)
    context.print_result(
        vars(identity) | {"retired": retired.hot, "file": file},
        f"The hot key of {name} is {identity.hot} now. Send it gas, and make a new backup.\n"
        f"The retired key {retired.hot} is in {file}.",
    )
