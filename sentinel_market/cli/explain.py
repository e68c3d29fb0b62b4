"""``sentinel explain``: a verdict in words."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from sentinel_market.cli.common import App, job_or_fail, table, verb, wrapped
from sentinel_market.domain.verdict_text import in_words, of_court
from sentinel_market.domain.violations import ViolationKind
from sentinel_market.errors import ConfigError, Recoverable

if TYPE_CHECKING:
    from verifier.reporting.slot_history import Records, SlotHistory

FEW = 3
"""So many frames that were cleared are told one by one."""
EXAMPLE = """
sentinel explain runs/20260101-120000-abcd
sentinel explain runs/20260101-120000-abcd --slot 3 --numbers
sentinel explain runs/20260101-120000-abcd/evidence/step12-slot3-0011aabbccdd
sentinel explain --job 1 --slot 3
sentinel explain --job 1 --seat 2
"""


@verb(click.Group(), "explain", example=EXAMPLE)
@click.argument("source", metavar="[RUN|BUNDLE]", required=False, type=click.Path(path_type=Path))
@click.option("--job", "job_id", type=int, help="Ask the coordinator and the chain about this job instead.")
@click.option("--slot", type=int, help="Only this slot; also what was suspected or audited and cleared.")
@click.option("--seat", type=int, help="With --job: what a verifier was accused of on chain, and how it ended.")
@click.option("--step", type=int, help="Only this step.")
@click.option("--numbers", is_flag=True, help="Also show the measurements, signers and transactions.")
def explain(
    app: App,
    source: Path | None,
    job_id: int | None,
    slot: int | None,
    seat: int | None,
    step: int | None,
    numbers: bool,
) -> int:
    """Say in plain words why a worker was banned or cleared. Give the folder of a run, a verifier's home, an evidence
    bundle (folder or tar), or --job.

    Exit code 1 when there is no verdict to explain.
    """
    if (source is None) == (job_id is None):
        raise ConfigError(
            "give either a directory (a run, a seat's home, a bundle) or --job N with --slot M or --seat M"
        )
    if seat is not None:
        return _explain_seat(app, job_id, seat, numbers)
    if source is not None and _is_bundle(source) and _explain_update(app, source, numbers):
        return 0
    found, told, chain = _from_job(app, job_id, slot, step) if job_id is not None else _from_files(source, slot, step)
    for problem in found.problems:
        app.note(f"passed over: {problem}")
    data = {
        "stories": [one.to_json() for one in told],
        "chain": chain,
        "problems": found.problems,
    }
    parts = _parts(told, all_of_them=step is not None, numbers=numbers)
    if chain:
        parts.append(_chain_text(chain, numbers))
    if parts and not numbers:
        parts.append("Add --numbers to see the measurements, signers and transactions.")
    where = "" if slot is None else f" of slot {slot}"
    where += "" if step is None else f" in step {step}"
    app.emit(data, "\n\n".join(parts) if parts else f"no verdict{where} is on record here")
    return 0 if parts else 1


def _parts(told: list[SlotHistory], *, all_of_them: bool, numbers: bool) -> list[str]:
    """Every accusation in full; of many frames that were cleared only how many there are."""
    cleared = [one for one in told if one.cleared]
    if all_of_them or len(cleared) <= FEW:
        return [_text(one, numbers) for one in told]
    steps = sorted({one.step for one in cleared})
    count = (
        f"{len(cleared)} audits and suspicions in {len(steps)} steps, {steps[0]} to {steps[-1]}, came to nothing: "
        f"--step {steps[-1]} tells those of one step"
    )
    return [*(_text(one, numbers) for one in told if not one.cleared), wrapped(count)]


def _explain_seat(app: App, job_id: int | None, seat: int, numbers: bool) -> int:
    """Cases against a verifier. What other seats found out besides is its public record."""
    if job_id is None:
        raise ConfigError(f"which job's seat {seat}? give --job N")
    _in_job("seats", seat, job_or_fail(app, job_id).num_seats, job_id)
    chain = _on_chain(app, job_id, seat, of_seat=True)
    text = _chain_text(chain, numbers) if chain else f"nobody accused seat {seat} of job {job_id} on chain"
    app.emit({"chain": chain}, f"{text}\nfaults of all seats: `sentinel verifier record --job {job_id}`")
    return 0 if chain else 1


def _in_job(what: str, number: int, count: int, job_id: int) -> None:
    if not 0 <= number < count:
        raise ConfigError(f"job {job_id} has {what} 0 to {count - 1}, not {number}")


def _chain_text(chain: list[dict[str, Any]], numbers: bool) -> str:
    first = wrapped(" ".join(["On chain:", *dict.fromkeys(c["sentence"] for c in chain if c["sentence"])]))
    if not numbers:
        return first
    rows = [(c["block"], c["event"], c["by"], c["transaction"]) for c in chain]
    return f"{first}\n" + table(("BLOCK", "EVENT", "BY", "TRANSACTION"), rows)


def _text(story: SlotHistory, numbers: bool) -> str:
    from verifier.reporting.slot_history import score_rows

    first = wrapped(f"Worker {story.slot}, step {story.step}: {story.sentence}")
    if not numbers:
        return first
    lines = [
        first,
        f"  slot {story.slot}, step {story.step}: {story.outcome}",
        *(f"  {line}" for line in story.happened),
    ]
    if story.scores:
        rows = table(("METRIC", "VALUE", "LOW", "HIGH", ""), score_rows(story.scores))
        lines += [f"    {row}" for row in rows.splitlines()]
    lines += [f"  {event}: {transaction}" for event, transaction in story.chain]
    lines += [f"  evidence: {one}" for one in story.evidence]
    return "\n".join(lines)


def _is_bundle(source: Path) -> bool:
    return source.is_file() or (source / "manifest.json").is_file()


def _explain_update(app: App, source: Path, numbers: bool) -> bool:
    """Tell of a bundle against a verifier. False if it accuses a worker."""
    from sentinel_market.cli.evidence import opened
    from sentinel_market.evidence.update import describe_update, is_update, read_update_bundle

    with opened(source) as (directory, _):
        if not is_update(directory):
            return False
        bundle = read_update_bundle(directory)
    message, lines = bundle.commitment.message, describe_update(bundle)
    sentence, _numbers = in_words("violation", bundle.verdict.reason)
    first = wrapped(f"Verifier {app.name_of(message.verifier)}, step {message.step}: The accuser says: {sentence}")
    app.emit({"sentence": sentence, "happened": lines}, "\n  ".join([first, *lines]) if numbers else first)
    return True


def _from_files(
    source: Path | None, slot: int | None, step: int | None
) -> tuple[Records, list[SlotHistory], list[dict[str, Any]]]:
    from sentinel_market.cli.evidence import opened
    from sentinel_market.evidence import bundle_digest, read_any
    from verifier.reporting.slot_history import Records, records_of, stories, story_of_bundle

    assert source is not None
    if not source.exists():
        raise ConfigError(f"{source} does not exist; give the directory of a run, a seat's home, or a bundle")
    if _is_bundle(source):
        with opened(source) as (directory, _):
            bundle = read_any(directory)
            digest = bundle_digest(directory).hex()
        found = Records()
        home = source.absolute().parent.parent
        if (home / "events.jsonl").is_file():  # the seat's own log says how it went on
            found.add_log(home / "events.jsonl")
        found.bundles.append((source, bundle, digest))
        message = bundle.commitment.message
        told = [
            one for one in stories(found, message.slot, message.step) if any(digest in text for text in one.evidence)
        ]
        return found, told or [story_of_bundle(source, bundle, digest)], []
    found = records_of(source)
    return found, stories(found, slot, step), []


def _from_job(
    app: App, job_id: int, slot: int | None, step: int | None
) -> tuple[Records, list[SlotHistory], list[dict[str, Any]]]:
    """What the seats have published, what a seat's home on this machine knows, and what the chain did."""
    from verifier.reporting.slot_history import Records, records_of, stories

    if slot is None:
        raise ConfigError(f"which slot of job {job_id}? give --slot N; `sentinel job watch {job_id}` shows verdicts")
    _in_job("slots", slot, job_or_fail(app, job_id).num_slots, job_id)
    found = Records()
    for home in sorted((app.settings.home / "verifier").glob(f"job-{job_id}-seat-*-{app.reader.label}")):
        try:
            here = records_of(home)
        except ConfigError:
            continue  # a seat that has told nothing yet
        found.verdicts += here.verdicts
        found.bundles += here.bundles
        found.problems += here.problems
    told = stories(found, slot, step)
    known = {one.step for one in told if not one.cleared}  # told in full by what lies here
    told += [one for one in _published(app, job_id, slot, step, found) if one.cleared or one.step not in known]
    return found, told, _on_chain(app, job_id, slot)


def _published(app: App, job_id: int, slot: int, step: int | None, found: Records) -> list[SlotHistory]:
    """Verdict events of all seats, as the coordinator has them: a line each."""
    from sentinel_market.check.verdict import Score
    from sentinel_market.wire.http_client import Refused
    from verifier.reporting.slot_history import SlotHistory

    result: list[SlotHistory] = []
    after = 0
    try:
        while page := app.coordinator.verdicts(job_id, after):
            after = page[-1].id
            for one in page:
                event = one.event
                if event.slot != slot or (step is not None and event.step != step):
                    continue
                way = {0: "forward", 1: "backward", None: "frame"}[event.direction]
                line = (
                    f"{way}{'' if event.microbatch is None else f' of microbatch {event.microbatch}'}: {event.reason}"
                )
                said = f"{event.kind}, says seat {one.verifier}"
                story = SlotHistory(slot, event.step, said, [line], cleared=event.kind in ("suspect", "cleared"))
                story.sentence = one.sentence
                if event.metric is not None and event.value_e6 is not None and event.fence_e6 is not None:
                    above = event.value_e6 > event.fence_e6
                    low, high = (None, event.fence_e6) if above else (event.fence_e6, None)
                    story.scores = [Score(event.metric, event.value_e6, low, high)]
                result.append(story)
    except (ConfigError, Recoverable, Refused) as error:
        found.problems.append(f"the coordinator says nothing: {error}")
    return result


def _on_chain(app: App, job_id: int, number: int, *, of_seat: bool = False) -> list[dict[str, Any]]:
    """Reports against a slot, or a seat, and what became of their cases; workers that were evicted."""
    client = app.reader
    cases: set[bytes] = set()
    rows: list[dict[str, Any]] = []
    for event in client.fetch_events(client.network.deployed_block, client.block_number()):
        args = event.args
        if event.name == "ReportFiled" and (args["jobId"], args["slot"]) == (job_id, number):
            kind = ViolationKind(args["kind"])
            if kind.of_seat is of_seat:
                cases.add(args["caseId"])
                by = f"{args['verifier']}, {kind.label}, evidence {args['evidenceHash'].hex()[:16]}"
                rows.append(_chain_row(event, by))
        elif event.name == "SlotEvicted" and (args["jobId"], args["slot"]) == (job_id, number) and not of_seat:
            rows.append(_chain_row(event, f"{args['account']}, nonce {args['nonce']}; it was gone and lost no stake"))
        elif args.get("caseId") in cases:
            rows.append(_chain_row(event, str(args.get("verifier") or args.get("accused") or "")))
    return rows


def _chain_row(event: Any, by: str) -> dict[str, Any]:
    return {
        "block": event.block,
        "event": event.name,
        "by": by,
        "transaction": event.tx_hash,
        "sentence": of_court(event.name, event.args),
    }
