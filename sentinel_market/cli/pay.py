"""``sentinel pay``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from sentinel_market.cli.common import App, job_or_fail, verb
from sentinel_market.domain.amounts import format_amount, show_amount
from sentinel_market.errors import ConfigError, PeerGone

if TYPE_CHECKING:
    from sentinel_market.chain.client import ChainClient
    from sentinel_market.chain.transaction import Receipt


@click.group()
def pay() -> None:
    """Pay, refunds and credits that are due to an account."""


@verb(pay, "claim", example="sentinel pay claim alice\nsentinel pay claim alice --job 1", sends=True)
@click.argument("name")
@click.option("--job", "job_id", type=int, help="Only this job; by default all of them.")
def claim(app: App, name: str, job_id: int | None) -> None:
    """Claim everything that is due: pay of active settlement roots, refunds of own jobs, credits of the vault.

    Work that no root pays is paid by the receipts of the verifiers, which `sentinel worker start` keeps: registered
    while the job closes, paid out when its evidence tail is over. The hot key sends (it pays the gas), the money
    goes to the account. What was claimed already pays nothing again.
    """
    account = app.keystore.get(name).account
    jobs = range(1, app.reader.market.job_count() + 1) if job_id is None else [job_id]
    client = app.hot(name)
    before = client.token.balance_of(account)
    lines: list[dict[str, Any]] = []
    problems: list[str] = []
    for number in jobs:
        for due in (_by_root, _by_receipts, _refund):
            try:
                lines += due(app, client, number, account)
            except PeerGone as exc:  # what needs no coordinator comes all the same
                problems = [*dict.fromkeys([*problems, f"job {number}: {exc}"])]
    lines += _credits(app, client, name, account)
    paid = client.token.balance_of(account) - before
    shown = [f"{show_amount(int(line['amount']))}: {line['what']}" for line in lines]
    shown += problems
    app.emit(
        {"account": account, "received": str(paid), "claims": lines, "problems": problems},
        "\n".join([*shown, f"received {show_amount(paid)}" if lines else "nothing is due to this account now"]),
    )


@verb(pay, "object", example="sentinel pay object alice 1 4\nsentinel pay object alice 1 4 --dry-run", sends=True)
@click.argument("name")
@click.argument("job_id", metavar="JOB", type=int)
@click.argument("epoch", type=int)
def object_(app: App, name: str, job_id: int, epoch: int) -> None:
    """Object to a pay root that promises wrong amounts, while it cannot be claimed yet. Arbitrators decide.

    The submitter can, workers, and verifiers that did not sign it; one objection a root. It locks a bond, which is lost
    if the root is right. If it is false the root is void, whoever signed it loses the whole stake of its seat, and you
    get your bond back and a share of that. Without a ruling in time the root stands and the bond returns.
    """
    job = job_or_fail(app, job_id)
    account = app.keystore.get(name).account
    root = app.reader.escrow.root(job_id, epoch)
    if root.submitted_at == 0 or app.reader.now() >= root.active_at:
        why = "could be objected to only before it paid" if root.submitted_at else "is not on chain"
        raise ConfigError(f"the pay root of epoch {epoch} of job {job_id} {why}; see `sentinel job watch {job_id}`")
    bond, fee = app.reader.roots.quote(job_id)
    free = app.reader.vault.stake_of(account).free
    if free < bond:
        raise ConfigError(
            f"an objection locks {show_amount(bond)} of free stake, {name} has {show_amount(free)}; deposit "
            f"{format_amount(bond - free)} tokens more (`sentinel stake deposit {name} {format_amount(bond - free)}`)"
        )
    params = app.reader.params.get(job.params_version)
    share = job.seat_stake * params.verifier_share_bps // 10_000
    app.note(
        f"locks {show_amount(bond)} of {name}'s stake for up to {params.arbitration} s. If the root is right they "
        f"are lost: {show_amount(fee)} to the arbitrators, the rest to its signers. If it is false you get "
        f"{show_amount(share)} for each verifier that signed it."
    )
    receipt = app.hot(name).roots.object(job_id, epoch)
    told = receipt.event("RootObjected").args
    until, objection = told["until"], f"0x{bytes(told['objectionId']).hex()}"
    app.emit(
        {
            "job_id": job_id,
            "epoch": epoch,
            "objection": objection,
            "tx": receipt.hash,
            "bond": str(bond),
            "fee": str(fee),
            "until": until,
        },
        f"the root of epoch {epoch} of job {job_id} pays nothing until arbitrators have ruled on {objection[:14]}, in "
        f"{max(0, until - app.reader.now())} s at the latest; `sentinel pay claim {name}` then sees to bond and share",
    )


def _by_root(app: App, client: ChainClient, job_id: int, account: str) -> list[dict[str, Any]]:
    """Claim pay from the newest active root. The proof is checked before, so that a wrong one costs no gas."""
    from worker.pay import promised

    epoch = client.escrow.active_epoch(job_id)
    if epoch == 0:
        return []
    cumulative, proof = promised(client, app.coordinator, job_id, epoch, account)
    due = cumulative - client.escrow.claimed(job_id, account)
    if due <= 0:
        return []
    receipt = client.escrow.claim(job_id, epoch, account, cumulative, proof)
    return [_line(f"pay of job {job_id}, epoch {epoch}", job_id, due, receipt)]


def _by_receipts(app: App, client: ChainClient, job_id: int, account: str) -> list[dict[str, Any]]:
    """Register own receipts, or get them paid, whichever can be done now."""
    from worker.pay import WorkerPay
    from worker.receipts import kept_receipts, receipts_folder

    folder, job = receipts_folder(app.settings.home, client.label), client.market.job(job_id)
    if job.state == "closing" and kept_receipts(folder, job_id, client.network.domain("JobMarket")):
        spec = app.coordinator.spec(job.spec_digest)
        WorkerPay(client, app.coordinator, job_id, spec, account, folder, app.note).use_receipts()
    due = client.escrow.allotted(job_id, account)
    return [_line(f"receipts of job {job_id}", job_id, due, client.escrow.collect(job_id, account))] if due else []


def _refund(_: App, client: ChainClient, job_id: int, account: str) -> list[dict[str, Any]]:
    """See own objections to their end, and an own job; then take what is left of its budget."""
    from sentinel_market.chain.duties import end_objection, settle_job

    for objection in client.roots.objections(job_id):
        if objection.objector == account:
            end_objection(client, objection)
    if client.market.job(job_id).submitter != account or not settle_job(client, job_id):
        return []
    money = client.escrow.money(job_id)
    due = money.refund - money.refunded
    return [_line(f"refund of job {job_id}", job_id, due, client.escrow.withdraw_refund(job_id))] if due else []


def _line(what: str, job_id: int | None, amount: int, receipt: Receipt) -> dict[str, Any]:
    return {"what": what, "job_id": job_id, "amount": str(amount), "tx": receipt.hash}


def _credits(app: App, client: ChainClient, name: str, account: str) -> list[dict[str, Any]]:
    fees = client.vault.stake_of(client.address).credits
    if fees:  # an arbitrator's: the committee knows it by its hot key
        client.vault.transfer_credit(account, fees)
    due = client.vault.stake_of(account).credits
    if due == 0:
        return []
    receipt = app.cold(name).vault.withdraw_credits()  # moves money: the cold key's own business
    return [_line("credits of the vault", None, due, receipt)]
