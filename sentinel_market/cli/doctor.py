"""``sentinel doctor``: everything that may keep a person from taking part, each failure with its fix."""

from __future__ import annotations

import importlib.metadata
import importlib.util
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Final

import click

from sentinel_market.cli.common import App, job_or_fail, table, verb
from sentinel_market.domain.amounts import format_amount, show_amount
from sentinel_market.errors import UserError
from sentinel_market.machine import disk_trouble, why_taken
from sentinel_market.readiness import Check, clock_checks, committee_check, coordinator_check, job_checks, judged

if TYPE_CHECKING:
    from sentinel_market.chain.client import ChainClient
    from sentinel_market.keys import Keystore

GAS_A_TRANSACTION: Final = 400_000
"""Units of gas that the dearest ordinary transaction takes, rounded up."""

_group = click.Group()


@verb(_group, "doctor", example="sentinel doctor --job 1\nsentinel doctor alice --transactions 50 --json")
@click.argument("name", required=False)
@click.option("--transactions", default=20, show_default=True, help="Transactions that each key must have gas for.")
@click.option("--min-stake", default="100", show_default=True, help="Tokens of free stake to look for.")
@click.option("--listen", multiple=True, metavar="PORT", type=int, help="A port that must be free here; repeatable.")
@click.option("--job", "job_id", type=int, help="A job that this machine must be able to serve.")
def doctor(
    app: App, name: str | None, transactions: int, min_stake: str, listen: tuple[int, ...], job_id: int | None
) -> int:
    """Check this machine, the network, and (with NAME) an identity. Exit code 2 when something must be mended."""
    checks = list(_run(app, name, transactions, min_stake, listen, job_id))
    bad = [check for check in checks if check.state == "FAIL"]
    rows = [(check.state, check.name, check.found) for check in checks]
    text = [table(("", "CHECK", "FOUND"), rows), *(f"\n{check.name}: {check.fix}" for check in bad)]
    app.emit(
        {"ok": not bad, "checks": [{"name": c.name, "state": c.state, "found": c.found, "fix": c.fix} for c in checks]},
        "\n".join(text),
    )
    return 2 if bad else 0


def _run(
    app: App, name: str | None, transactions: int, min_stake: str, ports: tuple[int, ...], job_id: int | None
) -> Iterator[Check]:
    yield from _machine(ports)
    part = "settings"
    try:
        yield Check(part, "ok", f"home {app.settings.home}")
        yield _permissions(app.keystore)
        part = "network file"
        yield Check(part, "ok", f"chain {app.network.chain_id}, {len(app.network.contracts)} contracts")
        part = "chain"
        client = app.reader
        yield Check(part, "ok", f"chain id {app.network.chain_id}, code at every address")
    except UserError as exc:
        yield Check(part, "FAIL", "missing or wrong", str(exc))
        return
    yield from clock_checks(client)
    pause = client.access.pause_state()
    found = f"{' and '.join(pause.areas)}, {pause.until - client.head_time()} s more" if pause.areas else "none"
    fix = "wait, or ask the guardian; deadlines stand still, matured stake and pay can be taken out"
    yield judged("pause", not pause.areas, found, fix)
    yield coordinator_check(client, lambda: app.coordinator)
    if job_id is not None:
        yield from _job(app, client, job_id)
    if name is not None:
        yield from _identity(app, client, name, transactions, app.amount(min_stake))


def _machine(ports: tuple[int, ...]) -> Iterator[Check]:
    version = ".".join(map(str, sys.version_info[:3]))
    yield judged("python", sys.version_info >= (3, 11), version, "install Python 3.11 or newer")
    for package, why in (("torch", "computes"), ("coincurve", "signs")):
        there = importlib.util.find_spec(package) is not None
        found = importlib.metadata.version(package) if there else "not installed"
        yield judged(package, there, found, f"{package} {why}: run `make setup` or pip install {package}")
    for port in ports:
        why = why_taken("", port)
        yield judged(f"port {port}", not why, why or "free", "stop what listens there, or listen on another one")


def _permissions(keystore: Keystore) -> Check:
    loose = keystore.loose_permissions()
    found = f"{len(loose)} readable by others" if loose else f"{len(keystore.identities())} identities, private"
    return judged("key permissions", not loose, found, "chmod go-rwx " + " ".join(f"'{path}'" for path in loose))


def _job(app: App, client: ChainClient, job_id: int) -> Iterator[Check]:
    from sentinel_market.models.base import missing_base_bytes, store_folder
    from sentinel_market.models.jobs import seat_bytes, worker_bytes

    job = job_or_fail(app, job_id)
    yield committee_check(client, job, app.settings.committees)
    spec = app.coordinator.spec(job.spec_digest)
    for role, (memory, disk) in (("worker", worker_bytes(spec)), ("verifier", seat_bytes(spec))):
        folders = {app.settings.home: disk, store_folder(): disk + missing_base_bytes(spec.model)}
        for check in job_checks(job, client.now(), memory, folders):
            yield replace(check, name=f"{check.name}, as a {role}")


def _identity(app: App, client: ChainClient, name: str, transactions: int, min_stake: int) -> Iterator[Check]:
    try:
        identity = app.keystore.get(name)
    except UserError as exc:
        yield Check("key", "FAIL", "missing", str(exc))
        return
    yield _attempt("key lock", lambda: app.keystore.lock(name).__enter__().release(), "not in use")
    password = app.settings.password.read()
    if password is None:
        yield Check("password", "skip", "not set; it will be asked for")
    else:
        yield _attempt("password", lambda: app.keystore.open_hot(name, password), "opens the keystore")
    needed = transactions * GAS_A_TRANSACTION * client.gas_price()
    local = app.network.local
    for kind, address in (("hot", identity.hot), ("cold", identity.account)):
        had = client.gas_balance(address)
        shown = f"{had / 1e18:.4f} coins, {transactions} transactions need about {needed / 1e18:.4f}"
        fix = f"`sentinel faucet {name}`" if local else f"send {(needed - had) / 1e18:.4f} coins to {address}"
        yield judged(f"gas of the {kind} key", had >= needed, shown, fix)
    stake = client.vault.stake_of(identity.account)
    if stake.banned:
        fix = "a banned account can only unbond and claim earned pay; make a new identity to take part again"
        yield Check("ban", "FAIL", "banned", fix)
        return
    enough = stake.free + stake.locked >= min_stake
    fix = f"`sentinel stake deposit {name} {format_amount(max(0, min_stake - stake.free - stake.locked))}`"
    shown = f"{show_amount(stake.free)} free, {show_amount(stake.locked)} locked, {show_amount(min_stake)} wanted"
    yield judged("stake", enough, shown, fix)
    if enough:
        limits, wanted = client.vault.limits_of(identity.account), format_amount(min_stake)
        shown = f"{show_amount(limits.per_job)} a job, {show_amount(limits.total)} in all"
        fix = f"`sentinel stake limit {name} --per-job {wanted} --total {wanted}`"
        yield judged("hot key limits", min(limits.per_job, limits.total) >= min_stake, shown, fix)
    registered = client.vault.hot_key_of(identity.account)
    fix = f"`sentinel stake deposit {name} AMOUNT` registers {identity.hot}"
    if client.vault.had_hot_key(identity.account):
        fix = f"it was replaced or revoked: `sentinel key rotate {name}` grants a new one"
    yield judged("hot key on chain", registered == identity.hot, registered or "none registered", fix)


def _attempt(name: str, action: Callable[[], object], good: str) -> Check:
    try:
        action()
    except (UserError, OSError) as exc:
        return Check(name, "FAIL", "refused", disk_trouble(exc) if isinstance(exc, OSError) else str(exc))
    return Check(name, "ok", good)
