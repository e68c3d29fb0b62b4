"""``sentinel case``: what an accusation is, where it stands, and what anyone may do about it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from sentinel_market.chain.reverts import RULINGS
from sentinel_market.cli.common import App, job_or_fail, table, verb
from sentinel_market.domain.amounts import show_amount
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import ConfigError

if TYPE_CHECKING:
    from sentinel_market.chain.client import ChainClient
    from sentinel_market.chain.job_market import Job
    from sentinel_market.chain.violation_court import Case

MIN_PREFIX = 6


@click.group()
def case() -> None:
    """Accusations against workers and verifiers: reports, complaints, appeals, rulings. CASE is the id, or its
    first six digits or more."""


@verb(case, "list", example="sentinel case list\nsentinel case list --job 1 --json")
@click.option("--job", "job_id", type=int, help="Only this job's.")
def list_cases(app: App, job_id: int | None) -> None:
    """List cases, oldest first, with what time has decided by now."""
    client = app.reader
    found = client.court.cases(job_id)
    now = client.now()
    rows = [
        (
            f"0x{one.case_id.hex()[:12]}",
            one.job_id,
            one.accused_name,
            one.kind.label,
            one.standing,
            time_left(one, now),
            _accused(app, one),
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
        f"accused    {_accused(app, found)}: {found.accused_name} of job {found.job_id}"
        + ("" if found.kind.of_seat else f", nonce {found.nonce}"),
        f"kind       {found.kind.label}",
        f"state      {found.standing}" + (f", {time_left(found, now)} left" if found.deadline else ""),
        "reports    none: it is one party's complaint"
        if found.is_complaint
        else f"reports    by seats {', '.join(map(str, found.voted))}; bond {show_amount(found.bond)} each",
        f"slash      {show_amount(found.slash_ask)} asked for"
        + (f", {show_amount(found.slashed)} taken" if found.state == "executed" else ""),
        *(f"next       {line}" for line in next_steps(client, found)),
    ]
    quotes: dict[str, str] = {}
    if found.state == "appealable":
        bond, fee = client.court.quote_appeal(found.job_id, found.kind)
        quotes = {"appeal_bond": str(bond), "fee": str(fee)}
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
    come from the part of its lock that the slash cannot reach. It is lost if the arbitrators uphold the
    verdict, and returned in every other end."""
    found = find_case(app.reader, case_id)
    _must(found, "appealable", "appealed against")
    bond, fee = app.reader.court.quote_appeal(found.job_id, found.kind)
    receipt = app.cold(name).court.appeal(found.case_id)
    until = app.reader.court.case(found.case_id).arbitrate_until if not receipt.dry else 0
    app.emit(
        {"case": f"0x{found.case_id.hex()}", "tx": receipt.hash, "bond": str(bond), "fee": str(fee), "until": until},
        f"appealed: {show_amount(bond)} of bond ({show_amount(fee)} of it the arbitrators' fee); they have "
        f"{max(0, until - app.reader.now())} s to rule; without a ruling nobody loses stake",
    )


@verb(
    case,
    "complain",
    example="sentinel case complain sam 1 --record 0x5be1c7\nsentinel case complain victor 1 --evidence bundle.tar",
    sends=True,
)
@click.argument("name")
@click.argument("job_id", metavar="JOB", type=int)
@click.option("--record", metavar="ID", help="A false record that does not pay yet; `sentinel job show` lists the ids.")
@click.option("--evidence", type=click.Path(path_type=Path, exists=True), help="A bundle that shows a false result.")
def complain(app: App, name: str, job_id: int, record: str | None, evidence: Path | None) -> None:
    """Accuse alone, as the job's submitter, worker or verifier; the arbitrators decide. It takes a bond from your
    stake, which is lost if they rule against you. So it is checked here first, in the way they will check it."""
    from sentinel_market.chain.job_ports import ChainRoster

    app.keystore.get(name)
    job = job_or_fail(app, job_id)
    if record is not None and evidence is None:
        complaint = _false_record(app, job, record)
    elif evidence is not None and record is None:
        complaint = _false_result(app, job, evidence)
    else:
        raise ConfigError("say what is false: either --record ID or --evidence BUNDLE")
    bond, fee = app.reader.court.quote_complaint(job_id, complaint.kind)
    app.note(f"the bond is {show_amount(bond)}, {show_amount(fee)} of it the arbitrators' fee")
    case_id = f"0x{ChainRoster(app.cold(name)).complain(job_id, *complaint).hex()}"
    app.emit(
        {"case": case_id, "bond": str(bond), "fee": str(fee)},
        f"the complaint is filed; follow it with `sentinel case show {case_id[:14]}`",
    )


class _Complaint(NamedTuple):
    slot: int
    nonce: int
    kind: ViolationKind
    commitment_hash: bytes
    evidence_hash: bytes


def _false_record(app: App, job: Job, text: str) -> _Complaint:
    from sentinel_market.court.log import CourtLog
    from sentinel_market.domain.false_record import why_false

    log = CourtLog(app.reader)
    log.poll()
    records = log.records[job.job_id]
    record_id = _find_id(text, records, "record", f"job show {job.job_id}")
    seats = [seat.account for seat in app.reader.seats.of_job(job.job_id)]
    if why_false(app.coordinator.spec(job.spec_digest), seats, records[record_id], records.values()) is None:
        raise ConfigError(
            f"nothing on chain proves the record {text} false, so you would lose the bond. If you hold a record that "
            "pays you more, post it first (`sentinel pay claim`)"
        )
    return _Complaint(0, 0, ViolationKind.FALSE_RECORD, record_id, bytes(32))


def _false_result(app: App, job: Job, source: Path) -> _Complaint:
    """Also uploads the bundle for the arbitrators."""
    from sentinel_market.cli.evidence import opened
    from sentinel_market.court.examine import Examiner
    from sentinel_market.court.examined import UPHELD
    from sentinel_market.evidence import bundle_digest, publish, read_any
    from sentinel_market.evidence.update import is_update, read_update_bundle

    client = app.reader
    draft = replace(client.court.case(bytes(32)), job_id=job.job_id)
    examiner = Examiner(client, app.coordinator)
    examiner.log.poll()
    with opened(source) as (directory, _):
        if is_update(directory):
            update = read_update_bundle(directory).commitment
            commitment, accused = update.digest, update.message.verifier
            if (seat := client.market.member(job.job_id, accused).seat) is None:
                raise ConfigError(f"{source} is about {accused}, who has no seat of job {job.job_id}; name its job")
            draft = replace(draft, kind=ViolationKind.BAD_AGGREGATE, slot=seat, accused=accused)
        else:
            work = read_any(directory).commitment
            commitment = work.digest
            draft = replace(draft, kind=ViolationKind.BAD_COMPUTE, slot=work.message.slot, nonce=work.message.nonce)
        evidence = bundle_digest(directory)
        examined = examiner.examine_bundle(draft, commitment, evidence, directory)
        if examined.ruling != UPHELD:
            raise ConfigError(f"{source} does not convict, so you would lose the bond: {examined.reason}")
        if not app.dry_run:
            publish(directory, directory.absolute().parent / "weights", app.coordinator)
    app.note(f"keep {source}: if the coordinator loses it before the ruling, the same command uploads it again")
    app.note(
        "if no verifier serves it either, you lose the bond; `sentinel evidence pack` makes a file for the arbitrators"
    )
    return _Complaint(draft.slot, draft.nonce, draft.kind, commitment, evidence)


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
    files that `sentinel arbitrate --out` wrote. Anyone may; NAME's hot key pays the gas."""
    from sentinel_market.court.panel import Committee, read_verdict

    found = find_case(app.reader, case_id)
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
        f"ruled {ruling} ({said}); next `sentinel case execute {name} {case_id}`",
    )


@verb(case, "execute", example="sentinel case execute alice 0x1f3a9c", sends=True)
@click.argument("name")
@click.argument("case_id", metavar="CASE")
def execute(app: App, name: str, case_id: str) -> None:
    """Do what is decided: slash and ban, acquit, or dismiss. Earlier cases about the same stake are executed first.
    Anyone may; NAME's hot key pays the gas."""
    from sentinel_market.chain.duties import end_earlier_cases

    found = find_case(app.reader, case_id)
    if found.state == "executed":
        raise ConfigError(f"the case is {found.standing} already; bonds: `sentinel case settle NAME CASE`")
    client = app.hot(name)
    end_earlier_cases(client, found)
    receipt = client.court.execute(found.case_id)
    after = client.court.case(found.case_id)
    app.emit({**case_data(after), "tx": receipt.hash}, f"case 0x{found.case_id.hex()[:12]}: {after.standing}")


@verb(case, "settle", example="sentinel case settle alice 0x1f3a9c", sends=True)
@click.argument("name")
@click.argument("case_id", metavar="CASE")
def settle(app: App, name: str, case_id: str) -> None:
    """Divide the bonds and the arbitrators' fee of a case that is over. Anyone may; all goes to whom it belongs."""
    found = find_case(app.reader, case_id)
    if found.state != "executed":
        raise ConfigError(f"the case is {found.standing}; first `sentinel case execute {name} {case_id}`")
    from sentinel_market.chain.duties import unpaid_members

    client = app.hot(name)
    done: list[dict[str, Any]] = []
    for seat in found.unsettled:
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


def _accused(app: App, found: Case) -> str:
    if found.kind == ViolationKind.FALSE_RECORD:
        return f"seats {', '.join(map(str, found.accused_seats))}"
    return app.name_of(found.accused)


def find_case(client: ChainClient, text: str) -> Case:
    """A case by its id or the first digits of it; ConfigError for none and for several."""
    known = [event.args["caseId"] for event in client.all_events("CaseOpened")]
    return client.court.case(_find_id(text, known, "case", "case list"))


def _find_id(text: str, known: Iterable[bytes], noun: str, command: str) -> bytes:
    digits = text.lower().removeprefix("0x")
    if len(digits) < MIN_PREFIX or len(digits) > 64 or set(digits) - set("0123456789abcdef"):
        raise ConfigError(f"{text!r} is no {noun} id: 0x and {MIN_PREFIX} to 64 hex digits; see `sentinel {command}`")
    found = [one for one in known if one.hex().startswith(digits)]
    if len(found) != 1:
        what = f"several {noun}s begin" if found else f"no {noun} begins"
        raise ConfigError(f"{what} with 0x{digits}; see `sentinel {command}`")
    return found[0]


def _must(found: Case, state: str, done: str) -> None:
    if found.state != state:
        raise ConfigError(f"the case is {found.standing}; only a case that is {state} can be {done}")


def time_left(found: Case, now: int) -> str:
    """Of the present window."""
    return f"{max(0, found.deadline - now)} s" if found.deadline else "-"


def next_steps(client: ChainClient, found: Case) -> list[str]:
    """Who may do what about it now, and what that costs."""
    from sentinel_market.chain.duties import DECIDED

    short = f"0x{found.case_id.hex()[:12]}"
    if found.state == "appealable":
        bond, fee = client.court.quote_appeal(found.job_id, found.kind)
        return [
            f"anyone may `sentinel case appeal NAME {short}` for a bond of {show_amount(bond)} "
            f"({show_amount(fee)} of it the fee); the accused pledges it from its lock, if that has room"
        ]
    if found.state == "arbitrating":
        return [f"its arbitrators may `sentinel arbitrate NAME {short}`"]
    if found.state in DECIDED:
        return [f"anyone may `sentinel case execute NAME {short}`"]
    if found.state == "executed" and found.unsettled:
        return [f"anyone may `sentinel case settle NAME {short}`"]
    return []


def case_data(found: Case) -> dict[str, Any]:
    """For JSON; amounts as strings."""
    amounts = ("slash_ask", "bond", "slashed", "reward_each")
    data = asdict(found)
    return {**data, "kind": found.kind.label, **{name: str(data[name]) for name in amounts}}
