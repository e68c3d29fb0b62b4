"""``sentinel stake``."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

import click

from sentinel_market.cli.common import App, verb, wrapped
from sentinel_market.domain.amounts import format_amount, show_amount
from sentinel_market.errors import ConfigError, Rejected

if TYPE_CHECKING:
    from sentinel_market.chain.stake_vault import Limits, Stake, Unbond

_PER_JOB = click.option("--per-job", metavar="TOKENS", help="The most stake that the hot key can lock in one job.")
_TOTAL = click.option("--total", metavar="TOKENS", help="The most stake that the hot key can lock in all jobs.")


@click.group()
def stake() -> None:
    """Stake in the vault. What is locked for a duty cannot be unbonded; what is unbonding pays out after a while."""


@verb(
    stake,
    "deposit",
    example="sentinel stake deposit alice 100\nsentinel stake deposit alice 900 --per-job 150 --total 300",
    sends=True,
)
@click.argument("name")
@click.argument("tokens_", metavar="TOKENS")
@_PER_JOB
@_TOTAL
def deposit(app: App, name: str, tokens_: str, per_job: str | None, total: str | None) -> None:
    """Deposit stake, and register the hot key of an account that never had one. Sent by the cold account.

    Without options the hot key can lock the whole stake. A limit that you have set below your stake stays as it is."""
    units, chosen = app.amount(tokens_), _chosen_limits(app, per_job, total)
    identity = app.keystore.get(name)
    client = app.cold(name)
    receipt = client.vault.deposit(units)
    told = ""
    if not client.vault.had_hot_key(identity.account):
        client.vault.register_signer(app.keystore.open_hot(name, app.password(name)))
    elif client.vault.hot_key_of(identity.account) != identity.hot:
        # Never again by itself: it may have been revoked because it was stolen.
        told = f"\nthe hot key {identity.hot} acts for {name} no more; `sentinel key rotate {name}` grants a new one"
    found, limits = client.vault.stake_of(identity.account), client.vault.limits_of(identity.account)
    before = found.bonded if receipt.dry else found.bonded - units
    raised = {key: max(value, before + units) for key, value in asdict(limits).items() if value >= before}
    wanted = replace(limits, **raised | chosen)
    if wanted != limits:
        client.vault.set_limits(wanted.per_job, wanted.total)
    app.emit(
        {"account": identity.account, "tx": receipt.hash, "hot": identity.hot, **_stake(found), **_limits(wanted)},
        f"deposited {show_amount(units)}; {name} has {show_amount(found.free)} free of "
        f"{show_amount(found.bonded)} bonded{told}\n{_limits_text(wanted, found)}",
    )


@verb(stake, "limit", example="sentinel stake limit alice --per-job 150 --total 300", sends=True)
@click.argument("name")
@_PER_JOB
@_TOTAL
def limit(app: App, name: str, per_job: str | None, total: str | None) -> None:
    """Set how much stake the hot key can lock for slots, seats and bonds. Sent by the cold account. What is locked
    already stays locked. Each loss lowers the total limit by the same amount."""
    account, chosen = app.keystore.get(name).account, _chosen_limits(app, per_job, total)
    if not chosen:
        raise ConfigError(f"give --per-job or --total; `sentinel stake show {name}` shows the present limits")
    vault = app.cold(name).vault
    limits = replace(vault.limits_of(account), **chosen)
    receipt = vault.set_limits(limits.per_job, limits.total)
    app.emit({"account": account, "tx": receipt.hash, **_limits(limits)}, _limits_text(limits, vault.stake_of(account)))


@verb(stake, "unbond", example="sentinel stake unbond alice 40\nsentinel stake unbond alice --all", sends=True)
@click.argument("name")
@click.argument("tokens_", metavar="[TOKENS]", required=False)
@click.option("--all", "everything", is_flag=True, help="All free stake.")
def unbond(app: App, name: str, tokens_: str | None, everything: bool) -> None:
    """Release locks whose time is over, then start to unbond free stake."""
    if (tokens_ is None) == (not everything):
        raise ConfigError("say how much: an amount of tokens, or --all")
    from sentinel_market.chain.duties import release_due

    account = app.keystore.get(name).account
    client = app.cold(name)
    released = release_due(client, account)
    had = client.vault.stake_of(account)
    units = had.free if tokens_ is None else app.amount(tokens_)
    try:
        receipt, unbond_id = client.vault.request_unbond(units)
    except Rejected as exc:
        if exc.name not in ("InsufficientFreeStake", "ZeroAmount"):
            raise
        raise ConfigError(
            f"{name} has {format_amount(had.free)} tokens of free stake to unbond; "
            f"{show_amount(had.locked)} are locked for slots, seats or bonds, "
            f"and {show_amount(had.unbonding)} are unbonding already"
        ) from None
    matures = next((one.matures_at for one in client.vault.unbonds(account) if one.id == unbond_id), 0)
    seconds = max(0, matures - client.now())
    app.emit(
        {
            "account": account,
            "tx": receipt.hash,
            "id": unbond_id,
            "amount": str(units),
            "matures_at": matures,
            "released": released,
            **_stake(client.vault.stake_of(account)),
        },
        f"{show_amount(units)} are unbonding; `sentinel stake withdraw {name}` in {seconds} s"
        + "".join(f"\nreleased {line}" for line in released),
    )


@verb(stake, "withdraw", example="sentinel stake withdraw alice", sends=True)
@click.argument("name")
def withdraw(app: App, name: str) -> None:
    """Pay out every unbonding request that has matured."""
    account = app.keystore.get(name).account
    client = app.cold(name)
    now = client.now()
    open_ = client.vault.unbonds(account)
    due = [one for one in open_ if one.matures_at <= now]
    if not due and open_:
        client.vault.withdraw(open_[0].id)  # refused by the vault, which says until when
    for one in due:
        client.vault.withdraw(one.id)
    paid = sum(one.amount for one in due)
    waiting = [
        {"id": one.id, "amount": str(one.amount), "matures_at": one.matures_at} for one in open_ if one not in due
    ]
    text = f"withdrew {show_amount(paid)}" if due else "nothing is unbonding; start with `sentinel stake unbond`"
    app.emit(
        {
            "account": account,
            "withdrawn": str(paid),
            "waiting": waiting,
            "balance": str(client.token.balance_of(account)),
        },
        text + (f"; {len(waiting)} request(s) are not mature yet" if waiting else ""),
    )


@verb(
    stake,
    "cancel",
    example="sentinel stake cancel alice\nsentinel stake cancel alice 0\nsentinel stake cancel alice --all",
    sends=True,
)
@click.argument("name")
@click.argument("unbond_id", metavar="[ID]", type=click.IntRange(0), required=False)
@click.option("--all", "everything", is_flag=True, help="Every request.")
def cancel(app: App, name: str, unbond_id: int | None, everything: bool) -> None:
    """Turn an unbonding request back into free stake: matured or not, at once. Without ID the only one there is."""
    account = app.keystore.get(name).account
    if everything and unbond_id is not None:
        raise ConfigError("say which: an ID, or --all")
    open_ = app.reader.vault.unbonds(account)
    chosen = [one for one in open_ if everything or one.id == unbond_id or (unbond_id is None and len(open_) == 1)]
    if not chosen:
        known = ", ".join(f"{one.id} ({show_amount(one.amount)})" for one in open_)
        what = f"has no unbonding request {unbond_id}" if unbond_id is not None else "has several: choose one, or --all"
        raise ConfigError(f"{name} {what}; open: {known}" if open_ else f"nothing of {name} is unbonding")
    client = app.cold(name)
    done = [client.vault.cancel_unbond(one.id).hash for one in chosen]
    units = sum(one.amount for one in chosen)
    found = client.vault.stake_of(account)
    app.emit(
        {"account": account, "txs": done, "ids": [one.id for one in chosen], "amount": str(units), **_stake(found)},
        f"{show_amount(units)} are free stake again; {name} has {show_amount(found.free)} free",
    )


@verb(stake, "show", example="sentinel stake show alice --json")
@click.argument("name_or_address", metavar="NAME|ADDRESS")
def show(app: App, name_or_address: str) -> None:
    """Show the stake, the unbonding requests, the hot key and its limits."""
    account = app.account(name_or_address)
    client = app.reader
    found = client.vault.stake_of(account)
    unbonds = client.vault.unbonds(account)
    hot, limits = client.vault.hot_key_of(account), client.vault.limits_of(account)
    now = client.now()
    lines = [
        f"account    {account}" + ("  BANNED" if found.banned else ""),
        f"hot key    {hot or 'none registered'}",
        f"bonded     {show_amount(found.bonded)} ({show_amount(found.locked)} locked, {show_amount(found.free)} free)",
        f"unbonding  {show_amount(found.unbonding)}",
        *(
            f"           {show_amount(one.amount)} "
            + (f"in {one.matures_at - now} s" if one.matures_at > now else "ready to withdraw")
            for one in unbonds
        ),
        f"credits    {show_amount(found.credits)}",
        f"wallet     {show_amount(client.token.balance_of(account))}",
        _limits_text(limits, found),
    ]
    app.emit(
        {
            "account": account,
            "hot": hot,
            **_limits(limits),
            **_stake(found),
            "credits": str(found.credits),
            "banned": found.banned,
            "wallet": str(client.token.balance_of(account)),
            "unbonds": [_request(one) for one in unbonds],
        },
        "\n".join(lines),
    )


def _request(one: Unbond) -> dict[str, Any]:
    return {"id": one.id, "amount": str(one.amount), "matures_at": one.matures_at}


def _chosen_limits(app: App, per_job: str | None, total: str | None) -> dict[str, int]:
    return {key: app.amount(text) for key, text in (("per_job", per_job), ("total", total)) if text is not None}


def _limits(limits: Limits) -> dict[str, str]:
    return {"limit_per_job": str(limits.per_job), "limit_total": str(limits.total)}


def _limits_text(limits: Limits, found: Stake) -> str:
    at_risk = min(found.bonded, max(limits.total, found.locked))
    return wrapped(
        f"The hot key can lock {show_amount(limits.per_job)} in one job and {show_amount(limits.total)} in all "
        f"(`sentinel stake limit`). A stolen hot key can cost at most {show_amount(at_risk)} of stake, the gas that "
        "the key holds, and a ban of the account."
    )


def _stake(found: Stake) -> dict[str, str]:
    names = ("bonded", "locked", "free", "unbonding")
    return {name: str(getattr(found, name)) for name in names}
