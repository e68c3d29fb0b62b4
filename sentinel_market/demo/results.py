"""After a run: is everything that it claims true on the chain? Then summary, report, and money back."""

from __future__ import annotations

import json
import shutil
from dataclasses import asdict
from statistics import median
from typing import Any

from sentinel_market.cli.common import table, tokens, wrapped
from sentinel_market.cli.local.market import LocalMarket
from sentinel_market.demo.claim import Claim
from sentinel_market.demo.run import JobRun, evidence_dirs, verification_share
from sentinel_market.domain.amounts import show_amount
from sentinel_market.domain.pay import last_step
from sentinel_market.web.report import Curve, DistanceSeries, ReportExtras, killed_in_words, write_report


def detections(run: JobRun) -> list[tuple[int, float]]:
    """Steps from the first bad frame to the quarantine, and seconds from there to the ban on chain, of each hostile
    worker caught."""
    found = []
    for hostile in run.hostiles:
        quarantined, executed = run.verdict(hostile.slot, "quarantined"), run.verdict(hostile.slot, "executed")
        if quarantined is not None and executed is not None:
            first = run.first_bad_step.get(hostile.slot, hostile.onset)
            found.append((int(quarantined["step"]) - first, float(executed["at"]) - float(quarantined["at"])))
    return found


def summarize(
    market: LocalMarket, run: JobRun, clean: float | None = None, unverified: float | None = None
) -> dict[str, Any]:
    """The content of summary.json. Amounts are decimal strings of base units: stakes with what is unbonding, read at
    Settled; pay is what the chain has paid out. ``clean``, ``unverified``: losses of the runs to compare with."""
    money, found = market.reader.escrow.money(run.job_id), detections(run)
    return {
        "seed": run.spec.seed,
        "steps": len(run.losses),
        "tokens_per_second": run.tokens_per_second,
        "verification_share": verification_share(run),
        "val_loss": {
            "verified": run.validation[-1][1] if run.validation else None,
            "clean": clean,
            "unverified": unverified,
        },
        "workers": [_worker(market, run, slot) for slot in range(len(run.cast.workers))],
        "verifiers": [_paid(market, run, name) for name in run.cast.verifiers],
        "killed": [asdict(one) for one in run.killed],
        "job": {
            "id": run.job_id,
            **{name: str(getattr(money, name)) for name in ("budget", "paid", "refunded", "fee")},
        },
        "chain": {
            "rpc": market.network.rpc[0],
            "chain_id": market.network.chain_id,
            "contracts": dict(sorted(market.network.contracts.items())),
        },
        "detection": {
            "median_steps_to_quarantine": median(steps for steps, _ in found) if found else None,
            "max_seconds_to_ban": max(seconds for _, seconds in found) if found else None,
        },
    }


def _worker(market: LocalMarket, run: JobRun, slot: int) -> dict[str, Any]:
    name, hostile = run.cast.workers[slot], run.attack_of(slot)
    quarantined, executed = run.verdict(slot, "quarantined"), run.verdict(slot, "executed")
    return {
        **_paid(market, run, name),
        "stage": slot // run.spec.parallelism.replicas,
        "replica": slot % run.spec.parallelism.replicas,
        "attack": hostile.attack if hostile else None,
        "quarantined_at_step": int(quarantined["step"]) if quarantined else None,
        "banned": run.banned[name],
        "banned_at_step": int(executed["at_step"]) if executed else None,
        "reason": str(quarantined["reason"]) if quarantined else None,
        "stake_before": str(run.stake_before[name]),
        "stake_after": str(run.stake_after[name]),
    }


def _paid(market: LocalMarket, run: JobRun, name: str) -> dict[str, Any]:
    account = market.people[name].account
    return {"address": account, "paid": str(market.reader.escrow.claimed(run.job_id, account))}


def check(market: LocalMarket, run: JobRun, summary: dict[str, Any]) -> list[Claim]:
    """Every claim of the demo against the chain."""
    reader, cast = market.reader, run.cast
    money = reader.escrow.money(run.job_id)
    last = max(reader.escrow.records(run.job_id), key=lambda record: record.step, default=None)
    leaves = {name: last.amounts.get(one.account, 0) if last else 0 for name, one in market.people.items()}
    price = run.spec.training.steps * run.spec.training.microbatches * run.spec.market.price_per_microbatch
    claims = [
        Claim(f"all {run.spec.training.steps} steps were trained", len(run.losses) == run.spec.training.steps),
        Claim("the job is settled", reader.market.job(run.job_id).state == "settled"),
        Claim("budget = paid + refunded + fee", money.budget == money.paid + money.refunded + money.fee),
        Claim("everything promised is claimed", money.claimed == money.paid),
        Claim("the last signed record is on chain", last is not None and last.step == last_step(run.spec)),
        Claim("each microbatch is paid exactly once", sum(leaves[name] for name in cast.workers) == price),
    ]
    for name in (*cast.workers, *cast.verifiers):
        account, due, what = market.people[name].account, leaves[name], "the last record says"
        if name in [cast.workers[one.slot] for one in run.hostiles]:
            due, what = min(due, reader.escrow.keep_of(run.job_id, account).keep), "it had earned before its offence"
        claims.append(Claim(f"{name} got what {what}", reader.escrow.claimed(run.job_id, account) == due))
    for slot, name in enumerate(cast.workers):
        hostile, row = run.attack_of(slot), summary["workers"][slot]
        slashed = int(row["stake_before"]) - int(row["stake_after"])
        if hostile is None:
            claims.append(Claim(f"{name} (honest) keeps its stake", not row["banned"] and slashed == 0))
        else:
            banned = reader.vault.is_banned(market.people[name].account)
            claims.append(Claim(f"{name} ({hostile.attack}) is banned and slashed on chain", banned and slashed > 0))
    for name in cast.verifiers:
        claims.append(Claim(f"{name} keeps its stake", run.stake_before[name] == run.stake_after[name]))
        claims.append(Claim(f"{name} is paid", leaves[name] > 0))
    return claims


# ---- money back


def claim_and_unbond(market: LocalMarket, run: JobRun) -> list[str]:
    """`pay claim` for everybody, then `stake unbond --all`; returns complaints."""
    people = [run.cast.submitter, *run.cast.workers, *run.cast.verifiers]
    return _all_run(market, people, "pay", "claim") + _all_run(market, people[1:], "stake", "unbond", "--all")


def withdraw(market: LocalMarket, run: JobRun) -> list[str]:
    """Move the chain's clock past the unbonding time, withdraw the stakes, and claim credits.

    Returns a complaint for each failed command, and for each worker or verifier with money left in the vault."""
    people = [*run.cast.workers, *run.cast.verifiers]
    matures = [one.matures_at for name in people for one in market.reader.vault.unbonds(market.people[name].account)]
    if (seconds := max(matures, default=0) - market.reader.now()) > 0:
        market.chain.warp(seconds)
    complaints = _all_run(market, people, "stake", "withdraw")
    owed = [name for name, one in market.people.items() if market.reader.vault.stake_of(one.account).credits]
    complaints += _all_run(market, owed, "pay", "claim")
    for name in people:
        stake = market.reader.vault.stake_of(market.people[name].account)
        if stake.bonded or stake.unbonding or stake.credits:
            complaints.append(
                f"{name} still has {show_amount(stake.bonded)} bonded, {show_amount(stake.unbonding)} unbonding, "
                f"{show_amount(stake.credits)} credits"
            )
    return complaints


def _all_run(market: LocalMarket, names: list[str], *verb: str) -> list[str]:
    """Each of them runs the verb, all at once; returns complaints."""
    children = [market.start_verb(name, f"{name}-money", (*verb, name)) for name in names]
    for child in children:
        child.process.join()
    return [f"{one.name}: sentinel {' '.join(verb)}: {one.tail(2)}" for one in children if one.exit_code]


# ---- files


def write_files(market: LocalMarket, runs: dict[str, JobRun], summary: dict[str, Any], sample: str) -> None:
    """summary.json, evidence/, report.html. ``runs``: verified, clean, unverified."""
    run, directory = runs["verified"], market.directory
    (directory / "summary.json").write_text(json.dumps(summary, indent=2) + "\n", encoding="utf-8")
    for source in evidence_dirs(market, run):
        shutil.copytree(source, directory / "evidence" / source.name, dirs_exist_ok=True)
        if (source.parent / "weights").is_dir():  # over 2 GB they stay with the seat
            shutil.copytree(source.parent / "weights", directory / "evidence" / "weights", dirs_exist_ok=True)
    ledger = [row.model_dump() for row in market.coordinator.ledger(run.job_id).rows]
    write_report(
        directory / "report.html",
        summary,
        curves=[Curve(name=name, points=one.losses) for name, one in runs.items()],
        distances=_distances(market, run),
        ledger_rows=ledger,
        extras=ReportExtras(
            title="Sentinel Market: the demo",
            sample=sample,
            links={"summary.json": "summary.json", "model": "model/README.md"},
        ),
    )


def _distances(market: LocalMarket, run: JobRun) -> list[DistanceSeries]:
    """For each convict the metric that crossed its fence farthest, over its last frames."""
    found = []
    for hostile in run.hostiles:
        verdict = run.verdict(hostile.slot, "quarantined")
        if verdict is None:
            continue
        rows: dict[tuple[str, int], list[tuple[int, int, int | None, int | None]]] = {}
        for frame in verdict.get("series", []):
            for metric, value, low, high in frame["scores"]:
                rows.setdefault((metric, int(frame["direction"])), []).append((int(frame["step"]), value, low, high))
        ranked = sorted(rows.items(), key=lambda item: _excess(item[1]), reverse=True)
        if not ranked:
            continue
        (metric, direction), points = ranked[0]
        upper = sum(p[3] is not None and p[1] > p[3] for p in points) >= sum(
            p[2] is not None and p[1] < p[2] for p in points
        )
        fences = [(p[0], (p[3] if upper else p[2])) for p in points]
        found.append(
            DistanceSeries(
                worker=market.people[run.cast.workers[hostile.slot]].account,
                stage=hostile.slot // run.spec.parallelism.replicas,
                replica=hostile.slot % run.spec.parallelism.replicas,
                metric=metric,
                points=[(step, value / 1e6) for step, value, _, _ in points],
                fence=[(step, fence / 1e6) for step, fence in fences if fence is not None],
                direction="backward" if direction else "forward",
                quarantined_at_step=int(verdict["step"]),
            )
        )
    return found


def _excess(points: list[tuple[int, int, int | None, int | None]]) -> float:
    """How far beyond its fence, relative to the fence, the last frame lies."""
    _, value, low, high = points[-1]
    over = (value - high) / (abs(high) + 1e3) if high is not None else 0.0
    under = (low - value) / (abs(low) + 1e3) if low is not None else 0.0
    return max(over, under)


# ---- the table


def who_did_what(run: JobRun, summary: dict[str, Any]) -> str:
    """Who was caught and why, and everybody's money, within 80 columns."""
    lines, rows = [], []
    for slot, row in enumerate(summary["workers"]):
        if row["reason"]:
            lines.append(wrapped(f"Worker {slot} was caught in step {row['quarantined_at_step']}. {row['reason']}"))
    lines += map(wrapped, killed_in_words(summary))
    people = zip((*run.cast.workers, *run.cast.verifiers), (*summary["workers"], *summary["verifiers"]), strict=True)
    for name, row in people:
        attack = (row.get("attack") or "").partition(":")[0]
        amounts = (run.stake_before[name], run.stake_after[name], int(row["paid"]))
        rows.append((name.replace("-", " "), attack, "yes" * run.banned[name], *map(show_amount, amounts)))
    money = {name: int(summary["job"][name]) for name in ("budget", "paid", "refunded", "fee")}
    parts = " + ".join(f"{tokens(money[name])} {name}" for name in ("paid", "refunded", "fee"))
    lines += ["", table(("WHO", "CHEAT", "BANNED", "STAKE BEFORE", "STAKE AFTER", "PAY"), rows), ""]
    return "\n".join([*lines, f"The budget of {show_amount(money['budget'])} = {parts}."])
