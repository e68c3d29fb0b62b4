"""`sentinel key`: create, list, rotate, export, import and back up identities."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from sentinel_market.cli.common import CommandContext, subcommand
from sentinel_market.cli.output import format_table

if TYPE_CHECKING:
    from sentinel_market.network.keys import Identity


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
        "If you lose the cold key, you lose the stake and the pay. So run\n"
        "`sentinel key backup DIR`, and keep the password safe.",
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


@subcommand(key, "export", example="sentinel key export alice alice.json")
@click.argument("name")
@click.argument("file", type=click.Path(path_type=Path))
def export(context: CommandContext, name: str, file: Path) -> None:
    """Export an identity's encrypted keys to a file. Never use a hot key on two machines at once."""
    from sentinel_market.network.keys.transfer import export_identity, write_private

    write_private(file, export_identity(context.keystore, name))
    context.print_result(
        vars(context.keystore.get(name)) | {"file": file}, f"{name} is in {file}. It opens with the same password."
    )


@subcommand(key, "import", example="sentinel key import alice.json")
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--name", help="The name of the identity. The default is the one in the file.")
def import_keys(context: CommandContext, *, file: Path, name: str | None) -> None:
    """Import an exported identity, without overwriting existing keys. Your password must decrypt all its keys."""
    from sentinel_market.network.keys.transfer import import_identity, read_export

    exported = read_export(file)
    name = name or exported.name
    identity = import_identity(context.keystore, exported, name=name, password=context.get_password(name))
    context.print_result(vars(identity), _describe(identity))


@subcommand(key, "backup", example="sentinel key backup ../sentinel-keys")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
def backup(context: CommandContext, directory: Path) -> None:
    """Back up all identities to a new directory, and check that each key can be decrypted."""
    from sentinel_market.network.keys.transfer import back_up

    identities = back_up(context.keystore, directory, context.get_password("all keys"))
    context.print_result(
        {"directory": directory, "identities": [identity.name for identity in identities]},
        f"{len(identities)} identities are in {directory}. `sentinel key import FILE` restores each of them.",
    )


def _describe(identity: Identity) -> str:
    return f"{identity.name}\n  account  {identity.account}\n  hot key  {identity.hot}"
