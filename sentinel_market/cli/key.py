"""`sentinel key`: create, list, rotate, back up and restore identities."""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sentinel_market.cli.common import CommandContext, subcommand
from sentinel_market.cli.output import format_table
from sentinel_market.cli.prompts import create_keys
from sentinel_market.utils.errors import KeystoreError
from sentinel_market.utils.settings import PasswordSource

if TYPE_CHECKING:
    from sentinel_market.network.keys import Identity

_password_option = click.option(
    "--password-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="File whose first line is the password of the backup. Default: ask for it.",
)


@click.group()
def key() -> None:
    """Manage identities. An identity has a cold key, which owns the money, and a hot key, which signs the work."""


@subcommand(key, "new", example="sentinel key new alice")
@click.argument("name")
@click.option("--light", is_flag=True, help="Use a fast key derivation, which suits only test money.")
def new(context: CommandContext, name: str, light: bool) -> None:
    """Create an identity, with an account key and a hot key."""
    identity = context.keystore.create(name, context.get_password(name, new=True), light=light)
    context.print_result(
        vars(identity) | {"light": light},
        f"{_describe(identity)}\n"
        "Both addresses need gas. The account also needs the money for stake or jobs.\n"
        "If you lose the cold key, you lose the stake and the pay. So run `sentinel key backup DIR`.",
    )


@subcommand(key, "list", example="sentinel key list --json")
def list_keys(context: CommandContext) -> None:
    """List the identities on this machine. No password is needed."""
    identities = context.keystore.identities()
    rows = [(identity.name, identity.account, identity.hot) for identity in identities]
    nothing = f"There are no keys in {context.keystore.directory}."
    context.print_result(identities, format_table(("NAME", "ACCOUNT", "HOT KEY"), rows) if rows else nothing)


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


@subcommand(key, "import", example="sentinel key import ../sentinel-keys/alice.json")
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--name", help="The name of the identity. The default is the one in the file.")
@_password_option
def import_keys(context: CommandContext, *, file: Path, name: str | None, password_file: Path | None) -> None:
    """Restore an identity from a file of a backup. Its keys get this machine's password, and overwrite none."""
    from sentinel_market.network.keys.transfer import decrypt_export, read_export

    exported = read_export(file)
    name = name or exported.name
    keys = decrypt_export(exported, file, _get_backup_password(file, password_file, new=False))
    create_keys(context, name, partial(context.keystore.add_identity, name, keys))
    identity = context.keystore.get(name)
    context.print_result(vars(identity), _describe(identity))


@subcommand(key, "backup", example="sentinel key backup ../sentinel-keys")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@_password_option
def backup(context: CommandContext, directory: Path, password_file: Path | None) -> None:
    """Back up all identities to a new directory, with a password of its own. This is also the way to move one."""
    from sentinel_market.network.keys.transfer import back_up

    if not context.keystore.identities():
        raise KeystoreError(f"there are no keys in {context.keystore.directory}; set SENTINEL_HOME to where they are")
    password, chosen = context.get_password("all keys"), _get_backup_password(directory, password_file, new=True)
    identities = back_up(context.keystore, directory, password=password, export_password=chosen)
    context.print_result(
        {"directory": directory, "identities": [identity.name for identity in identities]},
        f"The backup is in {directory}, with a file for each identity. `sentinel key import FILE` restores one.",
    )


def _get_backup_password(path: Path, password_file: Path | None, *, new: bool) -> str:
    if (password := PasswordSource(file=password_file).read()) is not None:
        return password
    if not sys.stdin.isatty():
        raise KeystoreError(f"{path} has its own password, and there is no terminal to ask on; add --password-file")
    return str(click.prompt(f"Password for {path}", hide_input=True, confirmation_prompt=new, err=True))


def _describe(identity: Identity) -> str:
    return f"{identity.name}\n  account  {identity.account}\n  hot key  {identity.hot}"
