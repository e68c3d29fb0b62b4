"""``sentinel arbitrate``: the program of a member of the arbitrators' committee."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from sentinel_market.cli.case import find_case
from sentinel_market.cli.common import App, verb
from sentinel_market.errors import ConfigError

if TYPE_CHECKING:
    from sentinel_market.chain.violation_court import Case
    from sentinel_market.court.arbitrator import Arbitrator, Judged

WATCH_SECONDS = 1.0


@verb(
    click.Group(),
    "arbitrate",
    example="""
sentinel arbitrate anna 0x1f3a9c
sentinel arbitrate anna 0x1f3a9c --evidence bundle.tar --out anna.json
sentinel arbitrate anna --watch
""",
)
@click.argument("name")
@click.argument("case_id", metavar="[CASE]", required=False)
@click.option("--watch", is_flag=True, help="Serve all cases until Ctrl-C, and see each to its end.")
@click.option(
    "--evidence",
    metavar="DIR|TAR",
    type=click.Path(path_type=Path),
    help="A bundle that somebody handed you, taken only if its hash was reported. By default it is fetched.",
)
@click.option("--out", type=click.Path(path_type=Path, dir_okay=False), help="Also write the signed verdict to a file.")
def arbitrate(
    app: App,
    name: str,
    case_id: str | None,
    watch: bool,
    evidence: Path | None,
    out: Path | None,
) -> None:
    """Rule on a case as a member of the committee: fetch the evidence, hold it
    against the chain, recompute it here, sign what was found, and send the ruling as soon as enough members have signed
    the same. The hot key of NAME is the member. What the evidence cannot decide is not signed; then time ends the case,
    and nobody loses stake."""
    if watch == (case_id is not None):
        raise ConfigError("give a case, or --watch for all of them")
    if watch and (evidence or out):
        raise ConfigError("--evidence and --out are for one case; leave out --watch")
    app.keystore.get(name)
    found = None if case_id is None else find_case(app.reader, case_id)
    from sentinel_market.court.arbitrator import Arbitrator
    from sentinel_market.waiting import until

    _ = app.reader
    key = app.keystore.open_hot(name, app.password(name))
    arbitrator = Arbitrator(app.client(key), key, app.coordinator)
    if found is None:
        app.say(f"{key.address} serves every case of its committee; Ctrl-C ends")
        until(lambda: arbitrator.look(app.say), WATCH_SECONDS, say=app.say)
    else:
        _one(app, arbitrator, found, evidence, out)


def _one(app: App, arbitrator: Arbitrator, case: Case, evidence: Path | None, out: Path | None) -> None:
    from sentinel_market.cli.evidence import opened

    if evidence is None:
        judged = arbitrator.judge(case)
    else:
        with opened(evidence) as (directory, _):
            judged = arbitrator.judge(case, directory)
    if out is not None and judged.verdict is not None:
        out.write_text(judged.verdict.model_dump_json(indent=2) + "\n", encoding="utf-8")
    verdict = judged.verdict
    app.emit(
        {
            "case": f"0x{case.case_id.hex()}",
            "ruling": judged.found.ruling,
            "reason": judged.found.reason,
            "checks": list(judged.found.lines),
            "verdict": None if verdict is None else verdict.model_dump(),
            "ruled": judged.ruled or None,
        },
        "\n".join([*judged.found.lines, _told(judged, case.case_id)]),
    )


def _told(judged: Judged, case_id: bytes) -> str:
    from sentinel_market.court.arbitrator import by_hand

    short = f"0x{case_id.hex()[:12]}"
    if judged.verdict is None:
        return "nothing is signed: time ends the case, and nobody loses stake"
    if judged.ruled:
        return f"signed {judged.found.ruling}; enough members did: the case is ruled {judged.ruled}"
    if judged.trouble:
        return f"signed {judged.found.ruling}, but {judged.trouble}; {by_hand(case_id)}"
    return (
        f"signed {judged.found.ruling}; it waits for other members (`sentinel case rule NAME {short}` sends the ruling)"
    )
