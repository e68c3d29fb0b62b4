"""Play a scenario: market up, one job, whatever happens meanwhile, and its claims against the chain."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import click

from lab.corpus import small_llama, standard_library
from lab.demo.scenario import JobSettings, Scenario, Scene
from sentinel_market.chain.deployer import read_settings
from sentinel_market.cli import tuning
from sentinel_market.cli.common import App
from sentinel_market.cli.local.crew import Cast, Crew
from sentinel_market.cli.local.market import LocalMarket, local_params
from sentinel_market.cli.local.processes import Nursery
from sentinel_market.client.draft import post_job
from sentinel_market.data.job_data import with_data
from sentinel_market.demo.claim import Claim
from sentinel_market.demo.run import JobRun, collect
from sentinel_market.domain.job_spec import JobSpec, parse_job, template
from sentinel_market.domain.quote import quote
from sentinel_market.errors import Fatal


def play(app: App, scenario: Scenario, directory: Path, rpc_port: int, port: int) -> int:
    """The whole of it; 0 only when every claim holds. Fatal names those that do not."""
    say = partial(tuning.say, app)
    began = time.monotonic()
    say(f"{scenario.name}: {scenario.summary}")
    market = LocalMarket(directory.absolute(), rpc_port, port, Nursery())
    try:
        panel = [f"arbitrator-{number}" for number in range(scenario.panel)]
        market.enroll(panel)
        market.start(with_unbonding(scenario.params), panel)
        for name in panel:
            market.start_verb(name, name, ("arbitrate", name, "--watch"))
        spec, data = job_of(scenario.settings)
        crew = Crew(market, spec, cast_of(scenario))
        job_id, _ = post_job(market.client(crew.cast.submitter), market.coordinator, spec, [data], say)
        run = JobRun(crew.cast, spec, job_id, crew.deposits)
        scene = Scene(market, run, say)
        crew.start(job_id)
        with _beside(scenario, scene):
            run.stopped = _train(app, crew, job_id, must_stop=scenario.stopped is not None)
        if scenario.stopped is not None:
            say(f"the run stopped: {run.stopped.splitlines()[-1][:200]}")
            scene.over.clear()
            scenario.stopped(scene)
        collect(crew, run)
        claims = [*common_claims(scene), *scenario.claims(scene)]
    finally:
        market.close()
    for claim in claims:
        say(f"  {'true ' if claim.holds else 'FALSE'} {claim.text}")
    seconds = time.monotonic() - began
    told = {
        "scenario": scenario.name,
        "directory": str(directory),
        "seconds": round(seconds, 1),
        "claims": [{"text": claim.text, "holds": claim.holds} for claim in claims],
    }
    (directory / "scenario.json").write_text(json.dumps(told, indent=2) + "\n", encoding="utf-8")
    if app.as_json:
        click.echo(json.dumps(told))
    failed = [claim.text for claim in claims if not claim.holds]
    if failed:
        raise Fatal(f"not true on the chain: {'; '.join(failed)}; what everybody said is in {directory}/logs/")
    say(f"all {len(claims)} claims hold on the chain, after {seconds:.0f} s; logs in {directory}/logs/")
    return 0


def cast_of(scenario: Scenario) -> Cast:
    """The usual names, with the command lines of the scenario."""
    cast = Cast.of(scenario.settings.stages * scenario.settings.replicas, scenario.num_verifiers)
    workers = {cast.workers[slot]: more for slot, more in scenario.workers.items()}
    verifiers = {cast.verifiers[number]: more for number, more in scenario.verifiers.items()}
    return replace(cast, arguments={**workers, **verifiers})


def job_of(settings: JobSettings) -> tuple[JobSpec, bytes]:
    """A tiny model on source code, with a fifth more budget than it needs; and its file of tokens."""
    model = small_llama(dim=32, num_layers=settings.stages, num_heads=4, num_kv_heads=2, ffn_dim=96, seq_len=32)
    corpus = standard_library().corpus(model.seq_len)
    text = template(
        seed=settings.seed,
        training__steps=settings.steps,
        training__epoch_steps=settings.epoch_steps,
        training__microbatches=4,
        training__learning_rate="0.01",
        training__warmup_steps=10,
        training__validation_sequences=8,
        parallelism__stages=settings.stages,
        parallelism__replicas=settings.replicas,
        verification__audit_ppm=settings.audit_ppm,
        verification__warmup_audit_ppm=max(settings.audit_ppm, 100_000),
        market__planned_seconds=settings.planned_seconds,
    )
    spec = with_data(replace(parse_job(text), model=model), corpus)
    budget = quote(spec, local_params()).minimum * 6 // 5
    return replace(spec, market=replace(spec.market, budget=budget)).checked(), corpus.to_bytes()


def _train(app: App, crew: Crew, job_id: int, *, must_stop: bool) -> str:
    """Why the run stopped before its end; "" if it did not. Raises Fatal where that is not as it must be."""
    try:
        tuning.follow(app, crew.market.submitter(crew.cast.submitter), job_id, crew)
        crew.wait()
    except Fatal as why:
        if must_stop:
            return str(why)
        raise
    if must_stop:
        raise Fatal("the run came to its end, though a seat should have stopped it")
    return ""


def with_unbonding(params: Mapping[str, int]) -> dict[str, int]:
    """Changes of the local parameter set, with the shortest unbonding time that its windows allow."""
    chosen = {**read_settings("local")["params"], **params}
    windows = sum(int(chosen[name]) for name in ("evidenceTail", "appeal", "arbitration", "margin"))
    return {"unbonding": windows, **params}


@contextmanager
def _beside(scenario: Scenario, scene: Scene) -> Iterator[None]:
    """What happens meanwhile, in a thread. Its failure is raised when the job has ended."""
    with ThreadPoolExecutor(1) as pool:
        beside = pool.submit(scenario.meanwhile, scene)
        try:
            yield
        finally:
            scene.over.set()
        beside.result()


def common_claims(scene: Scene) -> Iterator[Claim]:
    """What is true at the end of every scenario."""
    reader, run = scene.market.reader, scene.run
    money = reader.escrow.money(run.job_id)
    if not run.stopped:
        yield Claim(f"all {run.spec.training.steps} steps were trained", len(run.losses) == run.spec.training.steps)
    yield Claim("the job is settled", reader.market.job(run.job_id).state == "settled")
    yield Claim("budget = paid + refund + fee", money.budget == money.paid + money.refund + money.fee)
    honest = [name for name in (*run.cast.workers, *run.cast.verifiers) if name not in run.cast.arguments]
    lost = [name for name in honest if run.banned[name] or run.stake_after[name] != run.stake_before[name]]
    yield Claim("everybody else keeps the whole stake" + (f" (not {', '.join(lost)})" if lost else ""), not lost)
