"""Run a quoted job as a scale model: the real programs with a tiny model, on scaled links and in compressed time.

This is no benchmark itself: `scaling` and `bad_peers` run such jobs. The coordinator, SeaweedFS and the chain are
processes, and the workers and the verifier are threads. They sleep for as long as the quote's machines would compute.

The programs' own overhead is not compressed, and all parties share one interpreter. Both count against the swarm.
"""

from __future__ import annotations

import logging
import math
import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import pairwise
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, Final
from unittest import mock

from torch import Tensor

from lab.bench.link import Link
from lab.bench.programs import VERIFIER, post_job
from sentinel_market.engine.compute.classes import class_settings
from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import DataSection, TrainingSection, shard_bytes, shard_rows
from sentinel_market.engine.config.training import TrainingConfig
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.models.layout import flat_size
from sentinel_market.engine.values.batches import Microbatch
from sentinel_market.engine.values.gradient import MicrobatchOutput
from sentinel_market.network.chain.market import Market
from sentinel_market.network.transport.http import HttpClient
from sentinel_market.node.estimates.swarm import SwarmWorkload
from sentinel_market.node.estimates.workload import downlink
from sentinel_market.node.job_process import native_class
from sentinel_market.node.participant import Participant
from sentinel_market.node.policy import JobPolicy
from sentinel_market.node.session import JobSession
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.listing import ANY_SUBMITTER, Machine
from sentinel_market.protocol.market import Lease, LeaseId, RoundRecord, Work
from sentinel_market.protocol.messages import AuditMessage, CutMessage, LinkMessage, Message, Signed, VoteMessage
from sentinel_market.submitter.quoting.request import JobPlan
from sentinel_market.utils.errors import FatalError
from sentinel_market.verification.draw import HashChain, list_draws
from sentinel_market.verification.proofs import open_proof
from testbed.corpus import ByteCorpus, small_llama, standard_library
from testbed.network import WITHOUT_FEES, LabNetwork
from testbed.servers import find_seaweedfs, run_seaweedfs
from testbed.threads import run_threads
from verifier import service as verifier_service
from verifier.rounds.swarm import SwarmRound
from worker import service as worker_service
from worker.trainer import StageTrainer

log = logging.getLogger(__name__)

_SEQ_LEN: Final = 16
_COORDINATOR_RATE: Final = 10**9
_PARALLEL_SHARDS: Final = 16
_POLICY: Final = JobPolicy(private_submitters=(ANY_SUBMITTER,))
_TICK_SECONDS: Final = 0.1
"""After a round's stated time, the verifier looks at its clock this often. At full size it does so once a second."""


@dataclass(frozen=True)
class ScaleModel:
    """A plan at full size, and the small job that stands for it. Its times are `time_scale` times shorter."""

    plan: JobPlan
    time_scale: float

    @property
    def step_seconds(self) -> float:
        """The time of a step at full size, on a card like the verifier's, whose pace is 1."""
        workload = self.plan.workload
        passes = workload.compute_seconds(self.plan.spec.training.batch_size, workload.verifier)
        return passes + workload.inner_seconds(workload.verifier)

    @property
    def size_scale(self) -> float:
        """The bytes at full size for which one byte of a blob stands."""
        return self.plan.workload.num_trained / flat_size(self.spec.model, 0, 1)

    @cached_property
    def corpus(self) -> Corpus:
        """The small job's data."""
        text = standard_library().train
        return ByteCorpus(train=text[:2000], validation=text[2000:2100]).corpus(_SEQ_LEN)

    @cached_property
    def spec(self) -> JobSpec:
        """The small job. It has the steps of the whole job, and so its rate of audits."""
        full = self.plan.spec

        def scale_seconds(seconds: int) -> int:
            return math.ceil(round(seconds / self.time_scale, 3))

        model = small_llama(dim=64, num_layers=1, num_heads=1, num_kv_heads=1, ffn_dim=64, seq_len=_SEQ_LEN)
        training = TrainingSection(
            steps=full.training.steps,
            local_steps=full.training.local_steps,
            eval_steps=full.training.eval_steps,
            eval_sequences=1,
            batch_size=1,
            microbatch_size=1,
            bits=full.training.bits,
            learning_rate=3e-5,
        )
        rounds = replace(
            full.rounds,
            seconds=scale_seconds(full.rounds.seconds),
            step_seconds=scale_seconds(full.rounds.step_seconds),
            audit_seconds=scale_seconds(full.rounds.audit_seconds),
            record_seconds=scale_seconds(full.rounds.record_seconds),
        )
        return JobSpec(
            name="scale model",
            model=model,
            data=DataSection(digest=self.corpus.digest, size=len(self.corpus.to_bytes())),
            training=training,
            parallelism=full.parallelism,
            verification=full.verification,
            rounds=rounds,
            compute_class=native_class(Devices(), threads=1),
        ).checked()

    def make_link(self, up: int, down: int, round_trip_ms: int = 0) -> Link:
        """Return the model of a link with these rates in bits a second."""
        factor = self.time_scale / self.size_scale / 1e6
        round_trip = round_trip_ms / 1000 / self.time_scale
        return Link(up=up * factor, down=down * factor, round_trip=round_trip, blobs_only=True)

    def shard_seconds(self, machine: Machine) -> float:
        """Return how long a machine downloads the shards of one update from the store. The small job has none."""
        spec = self.plan.spec
        if not spec.data.shards:
            return 0.0
        num_shards = math.ceil(spec.training.local_steps * spec.training.batch_size / shard_rows(spec.model.seq_len))
        round_trips = 2 * math.ceil(num_shards / _PARALLEL_SHARDS)  # Each download is redirected.
        transfer = 8 * num_shards * shard_bytes(spec.model.seq_len) / downlink(machine)
        return transfer + round_trips * machine.round_trip_ms / 1000

    def now(self) -> float:
        """Return a monotonic time in seconds at full size."""
        return time.monotonic() * self.time_scale

    def sleep_until(self, moment: float) -> None:
        """Sleep until `now` reaches this value."""
        time.sleep(max(0.0, moment - self.now()) / self.time_scale)

    @contextmanager
    def lasting(self, seconds: float) -> Iterator[None]:
        """Make a block last at least this many seconds at full size."""
        due_at = self.now() + seconds
        yield
        self.sleep_until(due_at)


@dataclass
class TracedRound:
    """The course of one round. Times are those of `ScaleModel.now`.

    Attributes:
        cut_at: When the verifier has stopped waiting for updates, unless all came with all their steps.
        due_at: When all updates were downloaded and checked.
        waited: The time from then until the merge began, in which the vote waited for draws or for the device.
        work: What the record has paid.
        num_flagged: The updates that the EMA check has flagged.
        num_left_out: The updates that the loss check has left out.
    """

    began_at: float
    cut_at: float | None = None
    due_at: float | None = None
    waited: float = 0.0
    seconds: float = 0.0
    work: Sequence[Work] = ()
    num_flagged: int = 0
    num_left_out: int = 0


@dataclass
class Trace:
    """What a run has shown.

    Attributes:
        rounds: The finished rounds, from the first that has paid any step.
        links: The links that the verifier has revealed.
        draws: The updates that those links have drawn.
        passed: The digests of the updates that have passed an audit after their record.
        leases: The first lease of each slot at the end.
        departed: The slots whose first lease is over.
    """

    current: TracedRound
    rounds: list[TracedRound] = field(default_factory=list)
    links: list[LinkMessage] = field(default_factory=list)
    draws: list[Work] = field(default_factory=list)
    passed: set[str] = field(default_factory=set)
    leases: list[Lease] = field(default_factory=list)
    departed: list[int] = field(default_factory=list)

    @property
    def measured(self) -> list[TracedRound]:
        """The rounds after the first two, in which workers measure their uploads and the first audits begin."""
        return self.rounds[2:]

    def steps_per_second(self, slots: range) -> float:
        """Return the rate at which the measured rounds have paid steps to these slots."""
        steps = sum(work.steps for traced in self.measured for work in traced.work if work.slot in slots)
        return steps / sum(traced.seconds for traced in self.measured)


def _make_card(model: ScaleModel, pace: float, *, is_worker: bool) -> type[StageTrainer]:
    """Return a stage that takes as long as a card with this pace. Of local steps, it computes only the first."""
    step_seconds = model.step_seconds / pace
    quantizing_seconds = model.plan.workload.optimizer_seconds()

    class Card(StageTrainer):
        def load_weights(self, weights: Tensor) -> None:
            self._due_at = model.now()
            self._norm: float | None = None  # The first local step sets it.
            super().load_weights(weights)

        def compute_outputs(
            self, microbatches: Sequence[Microbatch], config: TrainingConfig, num_targets: int | None
        ) -> list[MicrobatchOutput]:
            if self._norm is None:
                self._outputs = super().compute_outputs(microbatches, config, num_targets)
            return self._outputs

        def step_locally(self, lr: float, config: TrainingConfig) -> float:
            if self._norm is None:
                self._norm = super().step_locally(lr, config)
            self._spend(step_seconds)
            return self._norm

        def pause_local_steps(self) -> None:
            super().pause_local_steps()
            self._paused = self._norm, self._outputs, self._due_at - model.now()

        def resume_local_steps(self) -> None:
            self._norm, self._outputs, lead = self._paused
            self._due_at = model.now() + lead
            super().resume_local_steps()

        def compute_pseudo_gradient(self, weights: Tensor) -> Tensor:
            change = super().compute_pseudo_gradient(weights)
            self._spend(quantizing_seconds)
            return change

        def compute_gradient(self, config: TrainingConfig) -> Tensor:
            gradient = super().compute_gradient(config)
            self._spend(step_seconds + quantizing_seconds)
            return gradient

        def _spend(self, seconds: float) -> None:
            if is_worker and self.cursor is None:
                return  # The qualifying step precedes the first round.
            self._due_at += seconds
            model.sleep_until(self._due_at)

    return Card


def _wrap(stack: ExitStack, target: str, around: Callable[..., Any]) -> None:
    """Run each call of a function inside the context manager that `around` returns for its positional arguments."""
    function = resolve_name(target)

    def wrapped(*args: Any, **kwargs: Any) -> Any:
        with around(*args):
            return function(*args, **kwargs)

    stack.enter_context(mock.patch(target, wrapped))


def _pace_hosts(stack: ExitStack, model: ScaleModel) -> None:
    """Make everything but the workers' steps last as long as the quote's measured constants say for the full size."""
    workload, spec = model.plan.workload, model.plan.spec
    batch_size, bits, replicas = spec.training.batch_size, spec.training.bits, spec.parallelism.replicas

    def pace(target: str, seconds: float) -> None:
        _wrap(stack, target, lambda *_: model.lasting(seconds))

    process = partial(
        resolve_name("verifier.jobs.table.JobProcess"), stage_class=_make_card(model, 1.0, is_worker=False)
    )
    stack.enter_context(mock.patch("verifier.jobs.table.JobProcess", process))
    pace("verifier.checkpoints.evaluation.measure_batch", workload.validation_seconds(spec))
    pace("worker.run.TrainingRun.read_batch", model.shard_seconds(workload.worker))
    if not isinstance(workload, SwarmWorkload):
        pace("verifier.rounds.solo.apply_gradient", workload.optimizer_seconds())
        return
    checking = workload.check_seconds(batch_size, bits)
    pace("sentinel_market.node.catch_up.apply_merged", workload.apply_seconds())
    pace("verifier.rounds.shards.ShardCheck.begin_round", replicas * model.shard_seconds(workload.verifier))
    pace("verifier.steps.tracker.ReplicaTracker.check_next_step", checking)
    pace("verifier.rounds.swarm.merge_round", workload.merge_seconds(replicas))


def _trace_verifier(stack: ExitStack, model: ScaleModel, trace: Trace) -> None:
    """Fill a trace, and delay each record by the time of its confirmation."""

    class Session(JobSession):
        def wait(self) -> float:
            seconds_left = trace.current.began_at + model.plan.spec.rounds.seconds - model.now()
            timer = threading.Timer(max(_TICK_SECONDS, seconds_left / model.time_scale), self.wake)
            timer.start()
            try:
                return super().wait()
            finally:
                timer.cancel()

        def publish(self, message: Message, **options: Any) -> Signed[Message]:
            if isinstance(message, CutMessage):
                trace.current.cut_at = model.now()
            elif isinstance(message, VoteMessage):
                trace.current.num_flagged = len(message.flagged)
                trace.current.num_left_out = len(message.left_out)
            elif isinstance(message, LinkMessage):
                trace.links.append(message)
            elif isinstance(message, AuditMessage) and message.signature:
                trace.passed.add(open_proof(message).digest)
            return super().publish(message, **options)

    @contextmanager
    def note_due(current: SwarmRound) -> Iterator[None]:
        if current.due and trace.current.due_at is None and current.start.plan.parent not in recorded:
            trace.current.due_at = model.now()
        yield

    @contextmanager
    def note_merge(*_: object) -> Iterator[None]:
        assert trace.current.due_at is not None
        trace.current.waited = model.now() - trace.current.due_at
        yield

    @contextmanager
    def confirm(_: Market, record: RoundRecord, __: object) -> Iterator[None]:
        model.sleep_until(model.now() + model.plan.workload.chain_seconds)
        yield
        recorded.add(record.parent)
        ended, trace.current = trace.current, TracedRound(model.now())
        ended.seconds, ended.work = model.now() - ended.began_at, record.work
        if record.total_steps:
            trace.rounds.append(ended)
            log.info("Round %d %s.", len(trace.rounds), _describe_round(ended))

    recorded: set[str] = set()  # The verifier's loop stays in a round for a moment after its record.
    stack.enter_context(mock.patch("verifier.jobs.table.JobSession", Session))
    _wrap(stack, "verifier.rounds.swarm.SwarmRound._waits_for_draws", note_due)
    _wrap(stack, "verifier.rounds.swarm.merge_round", note_merge)
    _wrap(stack, "sentinel_market.network.chain.market.Market.close_round", confirm)


def _describe_round(traced: TracedRound) -> str:
    moments = {"cut": traced.cut_at, "checked": traced.due_at}
    parts = [f"{name} after {moment - traced.began_at:.0f} s" for name, moment in moments.items() if moment]
    parts.append(f"waited {traced.waited:.0f} s, {traced.num_flagged} flagged")
    steps = [work.steps for work in sorted(traced.work, key=lambda work: work.slot)]
    return f"took {traced.seconds:.0f} s ({', '.join(parts)}), and paid {len(steps)} updates: {steps}"


@contextmanager
def _run_network() -> Iterator[LabNetwork]:
    """Run a chain, and a coordinator that keeps its blobs in SeaweedFS."""
    if find_seaweedfs() is None:
        raise FatalError("SeaweedFS is not installed; put its program `weed` on the PATH")
    with (
        tempfile.TemporaryDirectory() as store_folder,
        run_seaweedfs(Path(store_folder)) as store,
        mock.patch.dict(os.environ, store.environment),
        tempfile.TemporaryDirectory() as folder,
    ):
        storage = {"blobs": store.create_prefix(), "store_url": store.environment["AWS_ENDPOINT_URL"]}
        with LabNetwork(Path(folder), options={**WITHOUT_FEES, **storage, "contact_seconds": 300}) as network:
            yield network


def _reach_store_over(link: Link, participant: Participant) -> None:
    """Send a party's redirected downloads over its link. They keep their Host header, which the URL signs."""
    store = vars(participant.coordinator)["_store"]
    linked = HttpClient(link.forward(store.url), timeout=60)
    host = {"Host": store.url.removeprefix("http://")}
    store.send = lambda *args, headers, **options: linked.send(*args, headers=headers | host, **options)


def run_model(model: ScaleModel, paces: Sequence[float], *, rounds: int) -> Trace:
    """Run the start of a job, with a worker of each pace and one verifier, until `rounds` rounds are measured.

    Raises:
        FatalError: SeaweedFS is missing, a process has failed, or the job has ended.
    """
    workload, trace = model.plan.workload, Trace(TracedRound(model.now()))
    slots = {f"worker-{slot}": slot for slot in range(len(paces))}
    machines = {VERIFIER: workload.verifier, **dict.fromkeys(slots, workload.worker)}
    links = {name: model.make_link(own.uplink, downlink(own), own.round_trip_ms) for name, own in machines.items()}
    coordinator_link = model.make_link(_COORDINATOR_RATE, _COORDINATOR_RATE)

    def serve(name: str, participant: Participant) -> None:
        _reach_store_over(links[name], participant)
        if name == VERIFIER:
            verifier_service.serve(participant, _POLICY)
            return
        slot = slots[name]
        options = worker_service.WorkerOptions(slot=slot, policy=_POLICY, stop_seconds=0)
        worker_service.serve(participant, options, _make_card(model, paces[slot], is_worker=True))

    with class_settings(1), _run_network() as network, ExitStack() as stack:
        manifests = {
            name: replace(
                network.network,
                coordinator=link.forward(network.url, server_link=coordinator_link),
                rpc=(link.forward(network.network.rpc[0]),),
            )
            for name, link in links.items()
        }
        job_id = post_job(network, model.spec, model.corpus.to_bytes())
        start = stack.enter_context(run_threads(network, manifests))
        _pace_hosts(stack, model)
        _trace_verifier(stack, model, trace)
        start({VERIFIER: partial(serve, VERIFIER)})
        for name in slots:
            network.add_staked_party(name)
        start({name: partial(serve, name) for name in slots})
        while len(trace.measured) < rounds:
            network.require_alive()
            if network.reader.market.get_job(job_id).has_ended:
                raise FatalError(f"the job has ended after {len(trace.rounds)} rounds")
            time.sleep(2)
        return _finish_trace(trace, network, model.spec, job_id)


def _finish_trace(trace: Trace, network: LabNetwork, spec: JobSpec, job_id: str) -> Trace:
    """Return a copy of the trace, with the draws and the leases from the chain."""
    finished = Trace(trace.current, rounds=list(trace.rounds), passed=set(trace.passed))
    market = network.reader.market
    job = market.get_job(job_id)
    finished.leases = [market.get_lease(job_id, LeaseId(slot, 1)) for slot in range(len(job.slots))]
    finished.departed = [lease.id.slot for lease in finished.leases if lease.id not in job.holders]
    chain, verifier = HashChain(spec), network.identities[VERIFIER].account
    for message in list(trace.links):
        chain.extend(message.number, message.link)
    for age, ((record, block_hash), (parent, _)) in enumerate(pairwise(market.iter_record_blocks(job))):
        link = chain.find(job.rounds - age)
        if link is not None or (spec.is_swarm and spec.audits_every_step):
            finished.draws += list_draws(spec, record, block_hash, roster=parent.roster, verifier=verifier, link=link)
    return finished
