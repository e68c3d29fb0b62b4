"""``sentinel key``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Literal

import click

from sentinel_market.cli.common import App, table, verb
from sentinel_market.errors import ConfigError

if TYPE_CHECKING:
    from sentinel_market.chain.client import ChainClient

LOSSES = (
    "Losing the hot key costs nothing but a new grant; losing the cold key loses the stake and all future pay. "
    "Back the cold file up, with its password. `sentinel stake show` says what a stolen hot key can cost."
)


@click.group()
def key() -> None:
    """Identities. Each has a cold account, which owns stake and receives pay, and a hot key, which signs the work."""


def _is_local(app: App) -> bool:
    try:
        return app.network.local
    except ConfigError:
        return False


@verb(key, "new", example="sentinel key new alice")
@click.argument("name")
@click.option("--strong/--light", default=None, help="Key derivation: strong by default, light on a local network.")
def new(app: App, name: str, strong: bool | None) -> None:
    """Make the two keys of a new identity and say what each must hold."""
    light = _is_local(app) if strong is None else not strong
    made = app.keystore.create(name, app.password(name, new=True), light=light)
    files = [str(app.keystore.path(name, "cold")), str(app.keystore.path(name, "hot"))]
    app.emit(
        {"name": name, "account": made.account, "hot": made.hot, "light": light, "files": files},
        f"{name}\n"
        f"  account (cold)  {made.account}  needs the stake in tokens, and gas for deposits and withdrawals\n"
        f"  hot key         {made.hot}  needs gas for claims and reports; can lock stake, not withdraw it\n"
        f"  files           {files[0]}\n                  {files[1]}\n{LOSSES}",
    )


@verb(key, "list", example="sentinel key list --json")
def list_keys(app: App) -> None:
    """List the identities of this home."""
    found = app.keystore.identities()
    rows = [(one.name, one.account, one.hot) for one in found]
    app.emit(
        [{"name": one.name, "account": one.account, "hot": one.hot} for one in found],
        table(("NAME", "ACCOUNT", "HOT KEY"), rows) if found else f"no keys in {app.keystore.directory}",
    )


@verb(key, "show", example="sentinel key show alice")
@click.argument("name")
def show(app: App, name: str) -> None:
    """Show the addresses and files of an identity; needs no password and shows no key."""
    found = app.keystore.get(name)
    paths = [str(app.keystore.path(name, "cold")), str(app.keystore.path(name, "hot"))]
    app.emit(
        {"name": name, "account": found.account, "hot": found.hot, "files": paths},
        f"{name}\n  account  {found.account}  {paths[0]}\n  hot key  {found.hot}  {paths[1]}",
    )


@verb(key, "rotate", example="sentinel key rotate alice --dry-run\nsentinel key rotate alice", sends=True)
@click.argument("name")
def rotate(app: App, name: str) -> None:
    """Replace the hot key: the new one is written down, granted on chain by the cold account, then put in place. Cut
    short anywhere, the same command goes on. The old key stays here: slots and seats that were taken with it, and a
    worker or verifier that runs in one, go on under it."""
    from sentinel_market.chain.signing import HotKey

    identity = app.keystore.get(name)
    if app.dry_run:
        import secrets

        app.cold(name).vault.register_signer(HotKey(secrets.token_bytes(32)))
        return
    client = app.cold(name)
    fresh = app.keystore.next_hot(name, app.password(name), light=_is_local(app))
    receipt = None
    if client.vault.hot_key_of(identity.account) != fresh.address:
        receipt = client.vault.register_signer(fresh)
    old = app.keystore.rotate(name)
    bound = _bound(client, identity.hot)
    data = {
        "name": name,
        "account": identity.account,
        "hot": fresh.address,
        "retired": identity.hot,
        "file": str(old),
        "bound": bound,
        "tx": receipt.hash if receipt is not None else None,
    }
    app.emit(
        data,
        f"the hot key of {name} is {fresh.address} now; send it gas\n"
        f"the old one, {identity.hot}, is in {old}"
        + (f"; it goes on signing in {', '.join(bound)}" if bound else "; nothing is bound to it"),
    )


@verb(key, "revoke", example="sentinel key revoke alice", sends=True)
@click.argument("name")
def revoke(app: App, name: str) -> None:
    """Take the hot key off the account, after a loss or a theft. It can claim and apply for nothing any more. Slots and
    seats that were taken with it keep its name, and whoever has it can still sign in them: leave those."""
    identity = app.keystore.get(name)
    client = app.cold(name)
    hot = app.reader.vault.hot_key_of(identity.account)
    if hot is None:
        raise ConfigError(f"{name} has no hot key on chain; `sentinel key rotate {name}` grants a new one")
    receipt = client.vault.revoke_signer()
    bound = _bound(app.reader, hot)
    ways = f"; it still signs in {', '.join(bound)}: leave with `sentinel slot exit {name} JOB`" if bound else ""
    app.emit(
        {"name": name, "account": identity.account, "revoked": hot, "bound": bound, "tx": receipt.hash},
        f"{hot} acts for {name} no more{ways}\n`sentinel key rotate {name}` grants a new one",
    )


def _bound(client: ChainClient, hot: str) -> list[str]:
    """Slots and seats that name a hot key."""
    found = []
    for job_id in range(1, client.market.job_count() + 1):
        if client.market.job(job_id).state in ("settled", "cancelled"):
            continue
        found += [
            f"slot {slot.slot} of job {job_id}"
            for slot in client.market.slots(job_id)
            if slot.hot_key == hot and slot.state in ("claimed", "active", "exiting")
        ]
        found += [f"seat {seat.index} of job {job_id}" for seat in client.seats.of_job(job_id) if seat.hot_key == hot]
    return found


@verb(key, "export", example="sentinel key export alice alice.json")
@click.argument("name")
@click.argument("file", type=click.Path(path_type=Path))
def export(app: App, name: str, file: Path) -> None:
    """Write all keys of an identity into one file, encrypted as they are: to carry to another machine. Never run both
    copies of a hot key at once: two processes with one key sign against each other and are slashed."""
    from sentinel_market.keys.transfer import exported, write_private

    found = app.keystore.get(name)
    write_private(file, exported(app.keystore, name))
    app.emit(
        {"name": name, "account": found.account, "hot": found.hot, "file": str(file)},
        f"{name} ({found.account}) is in {file}; it opens with the password of its keys",
    )


@verb(
    key,
    "import",
    example="sentinel key import alice.json\nsentinel key import wallet.json --as cold --name alice",
)
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--name", help="Under which name; that of the file by default.")
@click.option(
    "--as", "kind", type=click.Choice(("cold", "hot")), help="The file is one key of a wallet: which of the two."
)
def import_(app: App, file: Path, name: str | None, kind: Literal["cold", "hot"] | None) -> None:
    """Take in an exported identity, or one key of a wallet. Nothing is overwritten, and nothing is written that the
    password does not open."""
    from sentinel_market.keys.transfer import import_identity, import_key, read_transfer

    data = read_transfer(file)
    if kind is None:
        made = import_identity(app.keystore, data, file, name, app.password(name or "the identity"))
        app.emit(
            {"name": made.name, "account": made.account, "hot": made.hot},
            f"{made.name}\n  account  {made.account}\n  hot key  {made.hot}",
        )
        return
    if name is None:
        raise ConfigError("give --name: whose key it is")
    address = import_key(app.keystore, data, file, name, kind, app.password(name))
    other: Literal["cold", "hot"] = "hot" if kind == "cold" else "cold"
    missing = not app.keystore.path(name, other).exists()
    note = f"; its {other} key is missing: import it too (--as {other} --name {name})" if missing else ""
    app.emit({"name": name, "kind": kind, "address": address, "complete": not missing}, f"{name}: {address}{note}")


@verb(key, "backup", example="sentinel key backup ../sentinel-keys")
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
def backup(app: App, directory: Path) -> None:
    """Write every identity of this home into a new folder, and open each key from what was written: a backup that was
    never read is none."""
    from sentinel_market.keys.transfer import back_up

    found = back_up(app.keystore, directory, app.password("all keys"))
    app.emit(
        {"directory": str(directory), "identities": [one.name for one in found]},
        f"{len(found)} identities are in {directory}, each key opened from there; restore with `sentinel key import`",
    )
