"""``sentinel case``: what an accusation is, where it stands, and what anyone may do about it."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from sentinel_market.chain.reverts import RULINGS
from sentinel_market.cli.common import App, table, verb
from sentinel_market.domain.amounts import show_amount
from sentinel_market.errors import ConfigError

if TYPE_CHECKING:
    from sentinel_market.chain.client import ChainClient
    from sentinel_market.chain.violation_court import Case
    from sentinel_market.court.examine import Dispute

MIN_PREFIX = 6


@click.group()
def case() -> None:
    """Accusations against workers and verifiers: reports, appeals, rulings, what they cost. CASE is the id, or its
    first six digits or more."""


@verb(case, "list", example="sentinel case list\nsentinel case list --job 1 --json")
@click.option("--job", "job_id", type=int, help="Only this job's.")
def list_cases(app: App, job_id: int | None) -> None:
    """List cases, oldest first, with what time has decided by now."""
    client = app.reader
    found = [client.court.case(case_id) for case_id in _ids(client, job_id)]
    now = client.now()
    rows = [
        (
            f"0x{one.case_id.hex()[:12]}",
            one.job_id,
            one.accused_name,
            one.kind.label,
            one.standing,
            time_left(one, now),
            app.name_of(one.accused),
        )
        for one in found
    ]
    header = ("CASE", "JOB", "WHO", "KIND", "STATE", "ENDS IN", "ACCUSED")
    app.emit([case_data(one) for one in found], table(header, rows) if rows else "no cases")


@verb(case, "show", example="sentinel case show 0x1f3a9c")
@click.argument("case_id", metavar="CASE")
def show(app: App, case_id: str) -> None:
    """Show a case: who reported, what is at stake, how long its window is open, and which verb comes next."""
    client = app.reader
    found = find_case(client, case_id)
    now = client.now()
    lines = [
        f"case       0x{found.case_id.hex()}",
        f"accused    {app.name_of(found.accused)}: {found.accused_name} of job {found.job_id}"
        + ("" if found.kind.of_seat else f", nonce {found.nonce}"),
        f"kind       {found.kind.label}",
        f"state      {found.standing}" + (f", {time_left(found, now)} left" if found.deadline else ""),
        f"reports    {found.reporters} of {found.quorum} needed, by seats {', '.join(map(str, found.voted))}; "
        f"bond {show_amount(found.bond)} each",
        f"slash      {show_amount(found.slash_ask)} asked for"
        + (f", {show_amount(found.slashed)} taken" if found.state == "executed" else ""),
        *(f"next       {line}" for line in next_steps(client, found, now)),
    ]
    quotes: dict[str, str] = {}
    if found.state == "appealable":
        bond, fee, in_lock = client.court.quote_appeal(found.case_id)
        quotes = {"appeal_bond": str(bond), "fee": str(fee), "in_lock": str(in_lock)}
    elif found.state == "collecting":
        added, fee = client.court.quote_escalation(found.case_id)
        quotes = {"escalation_bond": str(added), "fee": str(fee)}
    app.emit({**case_data(found), **quotes}, "\n".join(lines))


@verb(
    case,
    "appeal",
    example="sentinel case appeal alice 0x1f3a9c --dry-run\nsentinel case appeal alice 0x1f3a9c",
    sends=True,
)
@click.argument("name")
@click.argument("case_id", metavar="CASE")
def appeal(app: App, name: str, case_id: str) -> None:
    """Appeal against a quorum's verdict, for yourself or anybody. The bond comes from free stake; the accused's may
    come from the part of its slot's lock that the slash cannot reach. It is lost if the arbitrators uphold the
    verdict, and returned in every other end."""
    found = find_case(app.reader, case_id)
    _must(found, "appealable", "appealed against")
    bond, fee, _ = app.reader.court.quote_appeal(found.case_id)
    receipt = app.cold(name).court.appeal(found.case_id)
    until = app.reader.court.case(found.case_id).arbitrate_until if not receipt.dry else 0
    app.emit(
        {"case": f"0x{found.case_id.hex()}", "tx": receipt.hash, "bond": str(bond), "fee": str(fee), "until": until},
        f"appealed: {show_amount(bond)} of bond ({show_amount(fee)} of it the arbitrators' fee); they have "
        f"{max(0, until - app.reader.now())} s to rule, then everybody is made whole",
    )


@verb(case, "escalate", example="sentinel case escalate victor 0x1f3a9c", sends=True)
@click.argument("name")
@click.argument("case_id", metavar="CASE")
def escalate(app: App, name: str, case_id: str) -> None:
    """Take your own report, which found no quorum yet, to the arbitrators. You add to your bond what the slash asks
    for, and their fee; both are lost if they overturn it."""
    found = find_case(app.reader, case_id)
    _must(found, "collecting", "escalated")
    added, fee = app.reader.court.quote_escalation(found.case_id)
    receipt = app.hot(name).court.escalate(found.case_id)
    app.emit(
        {"case": f"0x{found.case_id.hex()}", "tx": receipt.hash, "added": str(added), "fee": str(fee)},
        f"escalated: {show_amount(added)} more of bond ({show_amount(fee)} of it the arbitrators' fee)",
    )


@verb(
    case,
    "rule",
    example="sentinel case rule alice 0x1f3a9c\nsentinel case rule alice 0x1f3a9c anna.json bert.json",
    sends=True,
)
@click.argument("name")
@click.argument("case_id", metavar="CASE")
@click.argument("verdicts", metavar="[VERDICT]...", nargs=-1, type=click.Path(path_type=Path, dir_okay=False))
def rule(app: App, name: str, case_id: str, verdicts: tuple[Path, ...]) -> None:
    """Send the arbitrators' ruling once enough of them have signed the same: what they left at the coordinator, or the
    files that `sentinel arbitrate --out` wrote. CASE may be an objection to a pay root. Anyone may; NAME's hot key pays
    the gas."""
    from sentinel_market.chain.root_court import Objection
    from sentinel_market.court.panel import Committee, read_verdict

    found = find_any(app.reader, case_id)
    _must(found, "arbitrating", "ruled on")
    committee = Committee.of(app.reader, found.case_id)
    signed = [read_verdict(path, committee) for path in verdicts] or committee.left_at(app.coordinator)
    said = ", ".join(f"member {one.member}: {RULINGS[one.ruling]}" for one in signed) or "nobody has signed"
    committee = Committee.of(app.hot(name), found.case_id)
    sent = committee.rule(signed, app.reader.now())
    if sent is None:
        raise ConfigError(f"{committee.threshold} members must sign the same ruling; {said}")
    ruling, receipt = sent
    app.emit(
        {"case": f"0x{found.case_id.hex()}", "ruling": ruling, "tx": receipt.hash},
        f"ruled {ruling} ({said}); next `sentinel "
        + (f"pay claim {name}`" if isinstance(found, Objection) else f"case execute {name} {case_id}`"),
    )


@verb(case, "execute", example="sentinel case execute alice 0x1f3a9c", sends=True)
@click.argument("name")
@click.argument("case_id", metavar="CASE")
def execute(app: App, name: str, case_id: str) -> None:
    """Do what is decided: slash and ban, acquit, dismiss, or end a case without a quorum. Anyone may; NAME's hot key
    pays the gas."""
    found = find_case(app.reader, case_id)
    if found.state in ("executed", "expired"):
        raise ConfigError(f"the case is {found.standing} already; bonds: `sentinel case settle NAME CASE`")
    client = app.hot(name)
    over = found.state == "collecting" and app.reader.now() >= found.collect_until
    receipt = client.court.expire(found.case_id) if over else client.court.execute(found.case_id)
    after = client.court.case(found.case_id)
    app.emit({**case_data(after), "tx": receipt.hash}, f"case 0x{found.case_id.hex()[:12]}: {after.standing}")


@verb(case, "settle", example="sentinel case settle alice 0x1f3a9c", sends=True)
@click.argument("name")
@click.argument("case_id", metavar="CASE")
def settle(app: App, name: str, case_id: str) -> None:
    """Divide the bonds and the arbitrators' fee of a case that is over. Anyone may; all goes to whom it belongs."""
    found = find_case(app.reader, case_id)
    if found.state not in ("executed", "expired"):
        raise ConfigError(f"the case is {found.standing}; first `sentinel case execute {name} {case_id}`")
    from sentinel_market.chain.duties import open_bonds, unpaid_members

    client = app.hot(name)
    done: list[dict[str, Any]] = []
    for seat in open_bonds(client, found):
        receipt = client.court.settle_bond(found.case_id, seat)
        done.append({"seat": seat, "tx": receipt.hash})
    for member in unpaid_members(client, found.case_id):
        receipt = client.arbitrator.settle_fee(found.case_id, member)
        done.append({"member": member, "tx": receipt.hash})
    lines = [
        f"seat {one['seat']}: bond settled" if "seat" in one else f"arbitrator {one['member']}: fee credited"
        for one in done
    ]
    app.emit({"case": f"0x{found.case_id.hex()}", "settled": done}, "\n".join(lines) or "nothing is left to settle")


def _ids(client: ChainClient, job_id: int | None = None) -> list[bytes]:
    opened = client.all_events("CaseOpened")
    return [bytes(event.args["caseId"]) for event in opened if job_id in (None, event.args["jobId"])]


def find_case(client: ChainClient, text: str) -> Case:
    """A case by its id or the first digits of it; ConfigError for none and for several."""
    return client.court.case(find_id(text, _ids(client)))


def find_any(client: ChainClient, text: str) -> Dispute:
    """The same, of objections to pay roots too."""
    from sentinel_market.court.examine import find_dispute

    objections = [bytes(event.args["objectionId"]) for event in client.all_events("RootObjected")]
    return find_dispute(client, find_id(text, [*_ids(client), *objections]))


def find_id(text: str, known: list[bytes]) -> bytes:
    """The one id that begins like this; ConfigError for none and for several."""
    digits = text.lower().removeprefix("0x")
    if len(digits) < MIN_PREFIX or len(digits) > 64 or set(digits) - set("0123456789abcdef"):
        raise ConfigError(f"{text!r} is no case id: 0x and {MIN_PREFIX} to 64 hex digits; see `sentinel case list`")
    found = [one for one in known if one.hex().startswith(digits)]
    if len(found) != 1:
        what = "several cases begin" if found else "no case begins"
        raise ConfigError(f"{what} with 0x{digits}; see `sentinel case list`")
    return found[0]


def _must(found: Dispute, state: str, done: str) -> None:
    if found.state != state:
        raise ConfigError(f"the case is {found.standing}; only a case that is {state} can be {done}")


def time_left(found: Case, now: int) -> str:
    """Of the present window."""
    return f"{max(0, found.deadline - now)} s" if found.deadline else "-"


def next_steps(client: ChainClient, found: Case, now: int) -> list[str]:
    """Who may do what about it now, and what that costs."""
    from sentinel_market.chain.duties import CASE_OVER, DECIDED, open_bonds

    short = f"0x{found.case_id.hex()[:12]}"
    if found.state == "collecting":
        if now >= found.collect_until:
            return [f"no quorum came: `sentinel case execute NAME {short}` ends it"]
        added, _ = client.court.quote_escalation(found.case_id)
        return [f"a reporter may `sentinel case escalate NAME {short}` for {show_amount(added)} more of bond"]
    if found.state == "appealable":
        bond, fee, in_lock = client.court.quote_appeal(found.case_id)
        return [
            f"anyone may `sentinel case appeal NAME {short}` for a bond of {show_amount(bond)} "
            f"({show_amount(fee)} of it the fee); "
            f"the accused may pledge it from its lock ({show_amount(in_lock)} is beyond the slash)"
        ]
    if found.state == "arbitrating":
        return [f"its arbitrators may `sentinel arbitrate NAME {short}`"]
    if found.state in DECIDED:
        return [f"anyone may `sentinel case execute NAME {short}`"]
    if found.state in CASE_OVER and open_bonds(client, found):
        return [f"anyone may `sentinel case settle NAME {short}`"]
    return []


def case_data(found: Case) -> dict[str, Any]:
    """For JSON; amounts as strings."""
    amounts = ("slash_ask", "bond", "slashed", "reward_each")
    data = asdict(found)
    return {**data, "kind": found.kind.label, **{name: str(data[name]) for name in amounts}}
