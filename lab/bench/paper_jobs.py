"""Train pipelines with local steps in one process: with cheats and the real verifier, or with neither.

This is no benchmark itself. `paper` runs these jobs.
"""

import math
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final
from unittest import mock

import torch

from lab.attacks.swarm import SwarmCheat, place_cheats
from sentinel_market.engine.compute.classes import class_settings
from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import DataSection, ParallelismSection, TrainingSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch, validation_batch
from sentinel_market.engine.steps.step import evaluate
from sentinel_market.node.participant import Participant
from sentinel_market.node.process.job_process import native_class
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.market import LeaseId, RoundRecord
from sentinel_market.protocol.messages import Message, RoundMessage, Signed, ValidationLossMessage, sign_message
from sentinel_market.protocol.settlement import PERIODS_PER_SLOT
from sentinel_market.utils.errors import FatalError
from testbed.corpus import python_sources, small_llama
from testbed.honest import build_stages
from testbed.rounds import train_round
from testbed.scripted_job import ScriptedJob

SEQ_LEN: Final = 32
BATCH_SIZE: Final = 8


@dataclass(frozen=True, kw_only=True)
class Setup:
    """A job of a Llama of width 32, which learns Python source code. The cheats all begin after a quarter of it.

    Attributes:
        rounds: Its length, if all replicas took part in each round.
        has_checks: If False, the EMA check flags nothing, and the loss check leaves nothing out.
        has_audits: If False, the verifier runs no random audit, and so releases no pay.
    """

    stages: int = 4
    replicas: int = 8
    rounds: int = 16
    local_steps: int = 8
    has_checks: bool = True
    has_audits: bool = True
    seed: int = 0

    @property
    def steps(self) -> int:
        """The steps of all replicas together."""
        return self.rounds * self.replicas * self.local_steps

    @property
    def honest_rounds(self) -> int:
        """The rounds before the first lie."""
        return self.rounds // 4

    def place_cheats(self) -> dict[LeaseId, SwarmCheat]:
        """Return the workers that cheat."""
        cheats = place_cheats(
            self.stages, self.replicas, honest_rounds=self.honest_rounds, local_steps=self.local_steps, seed=self.seed
        )
        return {LeaseId(slot, 1): cheat for slot, cheat in cheats.items()}

    def make_spec(self, corpus: Corpus, steps: int) -> JobSpec:
        """Return the file of a job with this many steps. Its timeouts leave room for a crowded machine."""
        layers = max(4, self.stages)
        return JobSpec(
            name="paper",
            seed=self.seed,
            model=small_llama(dim=32, num_layers=layers, num_heads=4, num_kv_heads=2, ffn_dim=96, seq_len=SEQ_LEN),
            data=DataSection(digest=corpus.digest, size=len(corpus.to_bytes())),
            training=TrainingSection(
                steps=steps,
                local_steps=self.local_steps,
                batch_size=BATCH_SIZE,
                learning_rate=0.005,
                warmup_steps=steps // 10,
                eval_steps=1,
                eval_sequences=128,
            ),
            parallelism=ParallelismSection(stages=self.stages, replicas=self.replicas),
            rounds=RoundsSection(steps=self.local_steps, timeout_seconds=600, checkpoint_steps=1),
            compute_class=native_class(Devices(), threads=1),
        ).checked()


def load_corpus() -> Corpus:
    """Return the data of all jobs."""
    return python_sources().corpus(SEQ_LEN)


def train_clean(setup: Setup, steps: int) -> dict[int, float]:
    """Train a job of this many steps without cheats and without a verifier. Its learning rate decays over those steps.

    Returns:
        The validation loss in nats after each round, by the steps so far.
    """
    corpus = load_corpus()
    spec = setup.make_spec(corpus, steps)
    config, stages = training_config(spec), build_stages(spec)
    states: Sequence[Checkpoint] = [Checkpoint.initial(model, setup.seed) for model in stages]
    losses = {}
    position = cursor = 0
    with class_settings(1):
        while position < steps:
            replicas = [replica for replica in range(setup.replicas) if spec.remaining_batches(replica, cursor)]
            batches = [train_batch(spec, corpus, replica, cursor, position=position) for replica in replicas]
            trained = train_round(stages, states, batches, config=config, position=position, common_rows=corpus.train)
            states = trained.checkpoints
            position += sum(batch.num_steps for batch in batches)
            cursor += setup.local_steps
            weights = [state.weights for state in states]
            losses[position] = evaluate(stages, weights, validation_batch(spec, corpus), config=config).loss
    return losses


class _LargeJob(ScriptedJob):
    """A scripted job without the costs that grow with its workers and its history. The verifier is unchanged."""

    _rebuilt_records = 0
    _states: Sequence[Checkpoint] = ()

    def rebuild(self) -> list[Checkpoint]:
        """Rebuild the state once for all replicas of a round."""
        if self._rebuilt_records != len(self.records):
            self._rebuilt_records = len(self.records)
            self._states = super().rebuild()
        return list(self._states)

    def post[M: Message](self, sender: Participant, message: M) -> Signed[M]:
        """Skip the coordinator's checks, which search the whole feed for a duplicate."""
        signed = sign_message(sender.key, message)
        self.storage.feed.append(signed)
        return signed


class Run:
    """A job with cheats and the real verifier. Its workers are scripted, and its chain and coordinator are in memory.

    The workers finish a round before the verifier looks at it, and the verifier finishes its replays before the next.
    An honest worker takes a dropped worker's slot. But a replay blames only the first of two liars in a replica, so a
    cheat can be dropped without a report. That cheat takes its slot again, and goes on lying.

    Attributes:
        cheats: By their first leases.
        rounds: The rounds in which a replica has worked.
        merged_steps: The steps that have entered the model. A job also counts the steps that the merge leaves out.
        onset: The `merged_steps` before the first lie.
        lies: The rounds in which each cheat has lied.
        merged_lies: Those of them in which the cheat's replica was merged.
    """

    def __init__(self, setup: Setup, directory: Path) -> None:
        corpus = load_corpus()
        spec = setup.make_spec(corpus, setup.steps)
        self.setup = setup
        self.cheats = setup.place_cheats()
        self.rounds = 0
        self.merged_steps = 0
        self.onset = 0
        self.lies = Counter[LeaseId]()
        self.merged_lies = Counter[LeaseId]()
        self._first_leases = {worker: worker for worker in self.cheats}  # For each lease of a cheat.
        self._merged_by_recorded: dict[int, int] = {}
        self.job = _LargeJob(
            spec.model,
            directory,
            corpus=corpus,
            rounds=spec.rounds,
            stages=setup.stages,
            replicas=setup.replicas,
            seed=setup.seed,
            num_audits=PERIODS_PER_SLOT,
            **asdict(spec.training),
        )

    @property
    def losses(self) -> dict[int, float]:
        """The verifier's validation loss in nats after each round, by `merged_steps`."""
        losses = {}
        for message in self.job.messages(ValidationLossMessage):
            loss = message.to_point().loss
            if loss is not None and message.steps in self._merged_by_recorded:
                losses[self._merged_by_recorded[message.steps]] = loss
        return losses

    def train(self) -> None:
        """Run the whole job. Raises FatalError if it ends early."""
        job = self.job
        torch.manual_seed(self.setup.seed)
        with class_settings(1), _switch_off_defenses(self.setup):
            job.start()
            while not job.records[-1].last:
                self._replace_dropped()
                if job.snapshot.plan.replicas:
                    self._train_round()
                elif not self._pass_time():
                    raise FatalError("no replica is complete, and the verifier records no new one")
            job.settle()
        if job.records[-1].total_steps < self.setup.steps:
            raise FatalError(f"the job has ended after {job.records[-1].total_steps} steps: {job.failure}")

    def identify(self, lease: LeaseId) -> LeaseId:
        """Return a cheat's first lease, or an honest worker's only one."""
        return self._first_leases.get(lease, lease)

    def list_convicted(self) -> list[LeaseId]:
        """Let the real judge rule on each report, and return the workers whom a court would slash."""
        with class_settings(1):
            rulings = zip(self.job.reported, self.job.judge_reports(), strict=True)
        return [self.identify(worker) for worker, ruling in rulings if ruling.outcome == "upheld"]

    def _pass_time(self) -> bool:
        """Let the verifier wait for its deadline, and return whether it has sent a record."""
        job, num_records = self.job, len(self.job.records)
        for _ in range(4):
            job.clock.advance(job.spec.rounds.seconds)
            job.settle()
            if len(job.records) > num_records:
                return True
        return False

    def _replace_dropped(self) -> None:
        job = self.job
        for lease in list_replacements(job.records):
            if lease in job.workers:
                continue
            dropped = LeaseId(lease.slot, lease.lease - 1)
            if dropped in self._first_leases and dropped not in job.reported:
                self._first_leases[lease] = self.identify(dropped)
                job.claim(lease.slot, job.workers[dropped])
            else:
                job.claim(lease.slot)

    def _train_round(self) -> None:
        job = self.job
        plan, num_records = job.snapshot.plan, len(job.records)
        job.storage.restart_relay()  # The relay in memory deletes no round by itself.
        cheats = {lease: self.cheats[first] for lease, first in self._first_leases.items()}
        lies = {lease: (cheat.kind, cheat.falsify) for lease, cheat in cheats.items()}
        for replica in plan.replicas:
            job.begin_pipeline(replica.replica, lies=dict(enumerate(map(lies.get, replica.members)))).play()
        job.settle()
        if len(job.records) == num_records and not self._pass_time():
            raise FatalError(f"the verifier has not ended round {self.rounds + 1}")

        record = job.records[num_records]
        left_out = next(message.left_out for message in job.messages(RoundMessage) if message.record == record)
        for replica in plan.replicas:
            liars = [self.identify(lease) for lease in replica.members if lease in cheats and cheats[lease].has_begun]
            self.lies.update(liars)
            steps = record.cursors[replica.replica] - replica.cursor
            if steps and replica.replica not in left_out:
                self.merged_steps += steps
                self.merged_lies.update(liars)
        self._merged_by_recorded[record.total_steps] = self.merged_steps
        self.rounds += 1
        if not self.lies:
            self.onset = self.merged_steps
        progress = f"{record.total_steps} of {self.setup.steps} steps, {self.merged_steps} merged"
        print(f"round {self.rounds}: {progress}, {len(job.dropped)} workers dropped", file=sys.stderr, flush=True)


@contextmanager
def _switch_off_defenses(setup: Setup) -> Iterator[None]:
    with ExitStack() as patches:
        if not setup.has_checks:
            patches.enter_context(mock.patch("sentinel_market.verification.strikes.WARMUP_STEPS", sys.maxsize))
            patches.enter_context(mock.patch("sentinel_market.verification.update_check.WARMUP_UPDATES", sys.maxsize))
            patches.enter_context(mock.patch("sentinel_market.engine.steps.merge.LOSS_FENCE", math.inf))
        if not setup.has_audits:
            patches.enter_context(mock.patch("verifier.audits.auditor.list_due", return_value=[]))
        yield


def list_replacements(records: Sequence[RoundRecord]) -> list[LeaseId]:
    """Return the leases that have taken the slots of dropped ones, or are due to take them."""
    return [LeaseId(dropped.slot, dropped.lease + 1) for record in records for dropped in record.dropped]
