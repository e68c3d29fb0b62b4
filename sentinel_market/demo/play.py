"""The demo: the steps of ``sentinel tune`` with workers that cheat, and then everybody's money."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import click

from sentinel_market.cli import tuning
from sentinel_market.cli.common import App
from sentinel_market.cli.local.crew import Cast, Crew
from sentinel_market.cli.local.market import LocalMarket
from sentinel_market.client import Offer, Options
from sentinel_market.data.prepare import Sample
from sentinel_market.demo import results
from sentinel_market.demo.outage import Outage
from sentinel_market.demo.plan import MIN_STEPS_TO_KILL, Hostile, Victims, draw_hostiles, draw_victims
from sentinel_market.demo.run import JobRun, collect
from sentinel_market.domain.job_settings import VerificationSection
from sentinel_market.errors import Fatal

MODEL: Final = "HuggingFaceTB/SmolLM2-135M-Instruct"
DATA: Final = Path(__file__).with_name("commands")
OPTIONS: Final = Options(
    budget="5", epochs=1, stages=2, replicas=3, learning_rate=0.003, held_out=str(DATA / "held_out.jsonl")
)
"""The learning rate is three times the default, because the run has only 14 steps."""
_HELD_OUT: Final = 40
_UNVERIFIED: Final = VerificationSection(policy="none", audit_ppm=0, warmup_audit_ppm=0)


def play(
    app: App, market: LocalMarket, folder: Path, seed: int, steps: int, *, offline: bool, honest: bool, compare: bool
) -> None:
    """``steps``: 0 for the default. Raises Fatal where the chain does not bear out what the demo says."""
    options = replace(OPTIONS, seed=seed, steps=steps, budget="" if steps else OPTIONS.budget)
    offer = tuning.quote(app, MODEL, str(DATA / "train.jsonl"), options, local=True, offline=offline)
    hostiles = () if honest else draw_hostiles(seed, offer.spec.training.steps, options.replicas)
    tuning.say(app, f"\n{offer}\n\n{len(hostiles) or 'None'} of the workers will cheat. The verifiers are not told.")
    victims = None
    if not honest and offer.spec.training.steps >= MIN_STEPS_TO_KILL:
        victims = draw_victims(seed, offer.spec.training.steps, options.replicas, offer.spec.seats.num)
    run, trained = _job(app, market, offer, hostiles, folder, victims=victims)
    runs = {"verified": run}
    if compare:
        unverified = replace(offer, spec=replace(offer.spec, verification=_UNVERIFIED))
        tuning.say(app, "\nThe same job without cheats:")
        runs["clean"] = _job(app, market, offer, (), folder, "clean-")[0]
        tuning.say(app, "\nThe same job with cheats and without checks:")
        runs["unverified"] = _job(app, market, unverified, hostiles, folder, "unverified-")[0]

    failed = results.claim_and_unbond(market, run)
    before, after = trained.answers()
    losses = {name: one.validation[-1][1] for name, one in runs.items()}
    task = {"exact_before": exact(trained.samples, before), "exact_after": exact(trained.samples, after)}
    summary = results.summarize(market, run, losses.get("clean"), losses.get("unverified"))
    summary |= {"task": task, "result": str(trained.folder.absolute())}
    claims = results.check(market, run, summary)
    answers = zip(trained.samples, before, after, strict=True)
    sample = "\n\n".join(f"{one.prompt}\n  before: {old!r}\n  after:  {new!r}" for one, old, new in answers)
    results.write_files(market, runs, summary, sample)
    tuning.show_result(app, trained, before, after)
    shares = f"{task['exact_before']:.0%} before, {task['exact_after']:.0%} after".replace("%", " %")
    tuning.say(
        app, f"\nExact answers to {len(after)} held-out requests: {shares}.\n\n{results.who_did_what(run, summary)}"
    )
    failed += results.withdraw(market, run) + [claim.text for claim in claims if not claim.holds]
    if compare:
        failed += _compare(app, losses)
    tuning.say(app, f"Report, summary, evidence and logs are in {folder}")
    if app.as_json:
        click.echo(json.dumps({"directory": str(folder), "failed": failed, "summary": summary}))
    if failed:
        raise Fatal("not true on the chain: " + "; ".join(failed))
    tuning.say(app, f"The chain confirms all {len(claims)} claims, and everybody took their money out again.")


def exact(samples: Sequence[Sample], answers: Sequence[str]) -> float:
    """The share of answers that are right to the letter, from 0 to 1."""
    return sum(one.answer == answer for one, answer in zip(samples, answers, strict=True)) / len(samples)


def _job(
    app: App,
    market: LocalMarket,
    offer: Offer,
    hostiles: tuple[Hostile, ...],
    folder: Path,
    prefix: str = "",
    victims: Victims | None = None,
) -> tuple[JobRun, tuning.Trained]:
    cast = Cast.of(offer.spec.parallelism.num_slots, offer.spec.seats.num, prefix)
    cast = replace(cast, arguments={cast.workers[one.slot]: one.arguments for one in hostiles})
    crew = Crew(market, offer.spec, cast)
    outage = Outage(crew, victims, partial(tuning.say, app)) if victims else None
    on_step = outage.on_step if outage else None
    trained = tuning.train_here(app, crew, offer, folder / f"{prefix}model", _HELD_OUT, on_step=on_step)
    run = JobRun(cast, trained.receipt.spec, trained.receipt.job_id, crew.deposits, hostiles)
    collect(crew, run)
    run.killed = outage.measured(run) if outage else []
    return run, trained


def _compare(app: App, losses: dict[str, float]) -> list[str]:
    clean, found = losses["clean"], []
    for name, loss in losses.items():
        tuning.say(app, f"Held-out loss, {name}: {loss:.3f} ({loss / clean - 1:+.1%})")
    if losses["verified"] > 1.03 * clean:
        found.append("the verified loss is more than 3 % above the clean one")
    if losses["unverified"] < 1.05 * clean:
        found.append("the unverified loss is less than 5 % above the clean one")
    return found
