"""Run a swarm with cheats: live, with the real verifier and scripted workers in memory, or without a verifier.

This is no benchmark itself. `paper` runs these jobs.
"""

from __future__ import annotations

import logging
import math
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, Literal
from unittest import mock

import torch
from torch import Tensor

from lab.attacks.swarm import ADAPTIVE_ATTACKS, SwarmCheat, place_cheats
from lab.bench.programs import post_job
from lab.harness.corpus import small_llama, standard_library
from lab.harness.machines import MACHINES
from lab.harness.network import WITHOUT_FEES, LabNetwork
from lab.harness.pipeline import evaluate_loss
from lab.harness.rounds import train_round
from lab.harness.threads import Serve, run_threads
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.node.feed import Feed
from sentinel_market.node.job_process import native_class
from sentinel_market.node.policy import JobPolicy
from sentinel_market.protocol.job import JobSpec, RoundsSection, VerificationSection
from sentinel_market.protocol.market import LeaseId, RoundRecord
from sentinel_market.protocol.messages import VERDICTS_TOPIC, FindingMessage, ValidationLossMessage, VoteMessage
from sentinel_market.protocol.rounds import ReplicaPlan, ReplicaResult, RoundPlan, build_record, plan_round
from sentinel_market.train.compute.classes import class_settings
from sentinel_market.train.compute.device import Devices
from sentinel_market.train.config.spec import DataSection, ParallelismSection, TrainingSection
from sentinel_market.train.data.corpus import Corpus
from sentinel_market.train.engine.batches import Batch
from sentinel_market.train.engine.checkpoint import Checkpoint
from sentinel_market.train.engine.inputs import train_batch, training_config, validation_batch
from sentinel_market.train.engine.tensors import NonFiniteError
from sentinel_market.utils.errors import FatalError
from sentinel_market.verification.audit import AuditResult, audit_claim
from tests.support.scripted_job import Lie, LocalStage, ScriptedJob
from verifier import service as verifier_service
from worker import service as worker_service
from worker.trainer import StageTrainer

log = logging.getLogger(__name__)

Attack = Literal["none", "paper", "little is enough", "ascent"]
Checks = Literal["all", "draws"]

LATE_ROUNDS: Final = 4
"""A replacement starts this many rounds after a drop."""
SEQ_LEN: Final = 32


@dataclass(frozen=True, kw_only=True)
class Setup:
    """A job of a Llama of width 32, which learns Python source code. The cheats all begin after a quarter of it.

    Attributes:
        rounds: Its length, if all replicas were merged in each round.
        num_audits: The draws of each slot.
    """

    stages: int = 4
    replicas: int = 8
    rounds: int = 48
    local_steps: int = 1
    num_audits: int = 4
    attack: Attack = "paper"
    checks: Checks = "all"
    seed: int = 0

    def place_cheats(self) -> dict[int, SwarmCheat]:
        """Return the cheat of each slot that has one."""
        cheats = place_cheats(self.stages, self.replicas, first_cursor=self.rounds // 4 * self.local_steps)
        return {} if self.attack == "none" else cheats

    def make_spec(self, corpus: Corpus) -> JobSpec:
        """Return the job file. Its timeouts leave room for a crowded machine."""
        layers, round_steps = max(4, self.stages), self.replicas * self.local_steps
        return JobSpec(
            name="paper",
            seed=self.seed,
            model=small_llama(dim=32, num_layers=layers, num_heads=4, num_kv_heads=2, ffn_dim=96, seq_len=SEQ_LEN),
            data=DataSection(digest=corpus.digest, size=len(corpus.to_bytes())),
            training=TrainingSection(
                steps=self.rounds * round_steps,
                local_steps=self.local_steps,
                learning_rate=0.01,
                warmup_steps=self.rounds * round_steps // 10,
                eval_steps=4 * round_steps,
                eval_sequences=256,
            ),
            parallelism=ParallelismSection(stages=self.stages, replicas=self.replicas),
            verification=VerificationSection(num_audits=self.num_audits),
            rounds=RoundsSection(steps=self.local_steps, timeout_seconds=600, checkpoint_steps=2 * round_steps),
            compute_class=native_class(Devices(), threads=1),
        ).checked()


@dataclass(kw_only=True)
class Run:
    """The traces of a finished job.

    Attributes:
        losses: The validation loss in nats, by the steps so far.
        slashed: The slashed workers. A scripted job has no judge, so there they are the reported ones.
        flagged_rounds: The rounds in which a flagged update has passed its audit.
        replays: The verifier's replays of a step or a pass. A failed audit has two.
    """

    spec: JobSpec
    cheats: Mapping[LeaseId, SwarmCheat]
    records: Sequence[RoundRecord] = ()
    findings: Sequence[FindingMessage] = ()
    losses: dict[int, float] = field(default_factory=dict)
    slashed: Collection[LeaseId] = ()
    flagged_rounds: int = 0
    replays: int = 0

    def read_feed(self, read: Callable[[Any], Sequence[Any]]) -> None:
        """Take in the verifier's messages. `read` returns those of a class."""
        self.findings = read(FindingMessage)
        self.losses = {message.steps: message.to_point().loss for message in read(ValidationLossMessage)}
        self.flagged_rounds = len({vote.record.parent for vote in read(VoteMessage) if vote.flagged})


@contextmanager
def _begin_run(setup: Setup) -> Iterator[tuple[Run, Corpus]]:
    """Switch checks off, and count the replays."""
    torch.manual_seed(0)
    corpus = standard_library().corpus(SEQ_LEN)
    cheats = {LeaseId(slot, 1): cheat for slot, cheat in setup.place_cheats().items()}
    run = Run(spec=setup.make_spec(corpus), cheats=cheats)

    def count_replay(*arguments: Any, **options: Any) -> AuditResult:
        run.replays += 1
        return audit_claim(*arguments, **options)

    with ExitStack() as stack, class_settings(1):
        if setup.checks == "draws":
            stack.enter_context(mock.patch("sentinel_market.verification.ema_check._find_flag", lambda *_: None))
            stack.enter_context(mock.patch("verifier.audits.own_rows.find_flags", lambda *_: {}))
        stack.enter_context(mock.patch("verifier.steps.checker.audit_claim", count_replay))
        yield run, corpus


def _list_vacancies(records: Sequence[RoundRecord]) -> list[LeaseId]:
    """Return the dropped workers whose replacements are due."""
    return [worker for record in records[:-LATE_ROUNDS] for worker in record.dropped]


def run_live(setup: Setup) -> Run:
    """Run a job on Hardhat and a coordinator, with one verifier, one judge and all workers as threads.

    Raises:
        FatalError: A process has failed, or the job has ended early.
    """
    with (
        _begin_run(setup) as (run, corpus),
        tempfile.TemporaryDirectory() as directory,
        LabNetwork(Path(directory), verifiers=2, options={**WITHOUT_FEES, "contact_seconds": 300}) as network,
        run_threads(network) as start,
    ):
        verifier, judge = network.verifier_names
        machine = MACHINES["cpu"].model_copy(update={"classes": (run.spec.compute_class,)})
        start({judge: partial(verifier_service.serve, policy=JobPolicy(machine=machine))})
        network.verifier_names = (verifier,)  # The job names only this one.
        job_id = post_job(network, run.spec, corpus.to_bytes())
        start({verifier: verifier_service.serve})
        log.info("The job's page is at %s.", network.url)

        def start_workers(leases: Sequence[LeaseId]) -> None:
            programs: dict[str, Serve] = {}
            for lease in leases:
                if (name := f"worker-{lease.slot}-{lease.lease}") not in network.identities:
                    network.add_staked_party(name)
                    trainer = run.cheats[lease].make_trainer() if lease in run.cheats else StageTrainer
                    options = worker_service.WorkerOptions(slot=lease.slot, stop_seconds=1)
                    programs[name] = partial(worker_service.serve, options=options, trainer_class=trainer)
            start(programs)

        start_workers([LeaseId(slot, 1) for slot in range(setup.stages * setup.replicas)])
        market, records = network.reader.market, list[RoundRecord]()
        with closing(network.connect_as_owner()) as coordinator:
            feed = Feed(coordinator, job_id, VERDICTS_TOPIC)
            while run.spec.training.steps not in run.losses or _has_open_case(run, network.reader, job_id):
                time.sleep(2)
                network.require_alive()
                job = market.get_job(job_id)
                if job.rounds > len(records):
                    after = network.reader.domain.record_digest(records[-1]) if records else ""
                    run.records = records = [*records, *market.list_records(job, after=after)]
                    num_dropped = sum(len(record.dropped) for record in records)
                    log.info("Record %d: %d steps, %d drops.", len(records), job.recorded_steps, num_dropped)
                start_workers([LeaseId(dropped.slot, dropped.lease + 1) for dropped in _list_vacancies(records)])
                if job.has_ended and job.recorded_steps < job.terms.steps:
                    raise FatalError(f"the job has ended after {job.recorded_steps} of {job.terms.steps} steps")
                if job.has_ended:
                    feed.poll()
                    run.read_feed(lambda kind: [signed.message for signed in feed.messages(kind)])
                    run.slashed = {slash.report.accused for slash in network.reader.court.list_slashes(job)}
    return run


def _has_open_case(run: Run, chain: ChainClient, job_id: str) -> bool:
    """Return whether a reported worker is not slashed yet, and still can be."""
    reported = {finding.accused for finding in run.findings if finding.evidence}.difference(run.slashed)
    earliest_end = chain.head_time() - chain.deployment.slashable_period
    return any(chain.market.get_lease(job_id, worker).ends_at > earliest_end for worker in reported)


def run_scripted(setup: Setup) -> Run:
    """Run a job whose workers are scripted. It needs a fraction of the live one's time."""
    with _begin_run(setup) as (run, corpus), tempfile.TemporaryDirectory() as directory:
        spec = run.spec
        shape = {**asdict(spec.training), **asdict(spec.parallelism), "num_audits": setup.num_audits}
        job = ScriptedJob(spec.model, Path(directory), corpus=corpus, rounds=spec.rounds, **shape).start()
        while not job.records[-1].last:
            for dropped in _list_vacancies(job.records):
                if LeaseId(dropped.slot, dropped.lease + 1) not in job.workers:
                    job.claim(dropped.slot)
            weights = [state.weights for state in job.rebuild()]
            job.train_round(lies=_choose_lies(run, corpus, setup.attack, job.snapshot.plan, weights))
        while job.verifiers[0].is_active:
            job.settle()
        run.records, run.slashed = job.records, job.reported
        run.read_feed(job.messages)
    return run


def run_unverified(setup: Setup) -> Run:
    """Run a job without a verifier, as a local run does. It has the bits of a network that accepts every update."""
    with _begin_run(setup) as (run, corpus):
        spec, config = run.spec, training_config(run.spec)
        stages = [LocalStage(spec, stage) for stage in range(setup.stages)]
        states = [Checkpoint.initial(stage, spec.seed) for stage in stages]
        roster = tuple(LeaseId(slot, 1) for slot in range(setup.stages * setup.replicas))

        def deal(replicas: Sequence[ReplicaPlan], lies: Mapping[LeaseId, Lie]) -> Iterator[Batch]:
            for replica in replicas:
                for stage, worker in zip(stages, replica.members, strict=True):
                    stage.lie = lies.get(worker)
                yield train_batch(spec, corpus, replica.replica, replica.cursor, position=replica.position)
            for stage in stages:
                stage.lie = None

        plan = plan_round("", spec, None, "")
        run.records = records = [build_record(plan, [], checkpoint="", roster=roster, dropped=(), last=False)]
        while (plan := plan_round("", spec, records[-1], "")).replicas:
            lies = _choose_lies(run, corpus, setup.attack, plan, [state.weights for state in states])
            batches = deal(plan.replicas, lies)
            try:
                trained = train_round(
                    stages, states, batches, config=config, position=plan.recorded_steps, common_rows=corpus.train
                )
            except NonFiniteError:
                log.warning("Training has diverged in round %d.", len(records))
                run.losses[spec.training.steps] = math.nan
                break
            states = list(trained.checkpoints)
            results = [ReplicaResult(plan=own, steps=own.steps, newest_updates=own.previous) for own in plan.replicas]
            records.append(build_record(plan, results, checkpoint="", roster=roster, dropped=(), last=False))
            if (steps := sum(records[-1].cursors)) % spec.training.eval_steps == 0:
                weights = [state.weights for state in states]
                run.losses[steps] = evaluate_loss(stages, weights, validation_batch(spec, corpus), config=config)
    return run


def _choose_lies(
    run: Run, corpus: Corpus, attack: Attack, plan: RoundPlan, weights: Sequence[Tensor]
) -> dict[LeaseId, Lie]:
    """Return the lie of each cheat in a round that starts from these weights."""
    spec, cheats = run.spec, run.cheats
    cursors = {worker: replica.cursor for replica in plan.replicas for worker in replica.members if worker in cheats}
    if attack == "paper":
        return {worker: (cheats[worker].kind, partial(cheats[worker].falsify, at)) for worker, at in cursors.items()}
    liars = [worker for worker, cursor in cursors.items() if cursor >= cheats[worker].first_cursor]
    if not liars:
        return {}
    stages = [LocalStage(spec, stage) for stage in range(len(weights))]
    batches = [
        train_batch(spec, corpus, replica.replica, replica.cursor, position=replica.position)
        for replica in plan.replicas
    ]
    false = ADAPTIVE_ATTACKS[attack](stages, weights, batches, training_config(spec))
    return {worker: ("gradient", partial(_replace, false[worker.slot % len(stages)])) for worker in liars}


def _replace(false: Tensor, _honest: Tensor) -> Tensor:
    return false
