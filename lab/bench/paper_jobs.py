"""Train a swarm with cheats in one process, round by round, with the real verifier or without any.

This is no benchmark itself. `paper` runs these jobs.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest import mock

import numpy as np
import torch

from lab.attacks.swarm import SwarmCheat, place_cheats
from sentinel_market.engine.compute.classes import class_settings
from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import DataSection, ParallelismSection, TrainingSection
from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.corpus.sequences import Corpus
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.engine.steps.inputs import train_batch, validation_batch
from sentinel_market.engine.values.batches import Batch
from sentinel_market.engine.values.tensors import NonFiniteError
from sentinel_market.node.job_process import native_class
from sentinel_market.node.participant import Participant
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.market import LeaseId, RoundRecord
from sentinel_market.protocol.messages import (
    Signed,
    ValidationLossMessage,
    sign_message,
)
from sentinel_market.protocol.settlement import PERIODS_PER_SLOT
from sentinel_market.utils.errors import FatalError
from sentinel_market.verification.audit import AuditResult, audit_claim
from sentinel_market.verification.ema_check import EmaResult
from testbed.corpus import small_llama, standard_library
from testbed.pipeline import evaluate_loss
from testbed.rounds import train_round
from testbed.scripted_job import Lie, LocalStage, M, ScriptedJob

LATE_ROUNDS: Final = 4
"""A replacement starts this many rounds after a drop."""
SEQ_LEN: Final = 32


@dataclass(frozen=True, kw_only=True)
class Setup:
    """A job of a Llama of width 32, which learns Python source code. The cheats all begin after a quarter of it.

    Attributes:
        rounds: Its length, if all replicas were merged in each round.
        replays_periods: If False, the verifier runs no random audit, and so releases no pay.
        has_ema_check: If False, the verifier's EMA check raises no flag.
    """

    stages: int = 4
    replicas: int = 8
    rounds: int = 64
    replays_periods: bool = True
    has_cheats: bool = True
    has_ema_check: bool = True
    seed: int = 0

    @property
    def honest_rounds(self) -> int:
        """The rounds before the first lie."""
        return self.rounds // 4

    def place_cheats(self) -> dict[LeaseId, SwarmCheat]:
        """Return the workers that cheat."""
        if not self.has_cheats:
            return {}
        cheats = place_cheats(self.stages, self.replicas, first_cursor=self.honest_rounds, seed=self.seed)
        return {LeaseId(slot, 1): cheat for slot, cheat in cheats.items()}

    def make_spec(self, corpus: Corpus) -> JobSpec:
        """Return the job file. Its timeouts leave room for a crowded machine."""
        layers = max(4, self.stages)
        return JobSpec(
            name="paper",
            seed=self.seed,
            model=small_llama(dim=32, num_layers=layers, num_heads=4, num_kv_heads=2, ffn_dim=96, seq_len=SEQ_LEN),
            data=DataSection(digest=corpus.digest, size=len(corpus.to_bytes())),
            training=TrainingSection(
                steps=self.rounds * self.replicas,
                learning_rate=0.01,
                warmup_steps=self.rounds * self.replicas // 10,
                eval_steps=4 * self.replicas,
                eval_sequences=256,
            ),
            parallelism=ParallelismSection(stages=self.stages, replicas=self.replicas),
            rounds=RoundsSection(steps=1, timeout_seconds=600, checkpoint_steps=2 * self.replicas),
            compute_class=native_class(Devices(), threads=1),
        ).checked()


class Run(ABC):
    """A job that trains one round at a time, so that several jobs can keep pace with each other.

    Attributes:
        steps: The batches that have been merged so far.
        losses: The validation loss in nats, by the steps so far.
        lies: The rounds in which each cheat has lied.
        merged_lies: The false updates that have been merged.
        has_diverged: Whether a step has given NaN or Inf, which ends a job without a verifier.
    """

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self.corpus = standard_library().corpus(SEQ_LEN)
        self.spec = setup.make_spec(self.corpus)
        self.cheats = setup.place_cheats()
        self.rounds = 0
        self.steps = 0
        self.losses: dict[int, float] = {}
        self.lies = Counter[LeaseId]()
        self.merged_lies = 0
        self.has_diverged = False

    @property
    def is_done(self) -> bool:
        """Whether all batches of the job have been merged."""
        return self.steps == self.spec.training.steps

    def advance(self) -> None:
        """Train one round."""
        # The noise of the attacks must not depend on the other jobs in this process.
        torch.manual_seed(1_000_000 * self.setup.seed + self.rounds)
        try:
            with class_settings(1):
                self._train_round()
        except NonFiniteError:
            self.has_diverged = True
        self.rounds += 1

    def loss_at(self, steps: int) -> float:
        """Return the validation loss after this many steps. It is interpolated between two evaluations."""
        return float(np.interp(steps, list(self.losses), list(self.losses.values())))

    @abstractmethod
    def _train_round(self) -> None: ...

    def _find_lie(self, worker: LeaseId, cursor: int) -> Lie | None:
        cheat = self.cheats.get(worker)
        if cheat is None:
            return None
        if cursor >= cheat.first_cursor:
            self.lies[worker] += 1
        return cheat.kind, partial(cheat.falsify, cursor)


class UnverifiedRun(Run):
    """A job without a verifier. It has the bits of a network that accepts every update."""

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        self._config = training_config(self.spec)
        self._stages = [LocalStage(self.spec, stage) for stage in range(setup.stages)]
        self._states = [Checkpoint.initial(stage, setup.seed) for stage in self._stages]

    def _train_round(self) -> None:
        if not self.losses:
            self._evaluate()
        trained = train_round(
            self._stages,
            self._states,
            self._deal_batches(),
            config=self._config,
            position=self.steps,
            common_rows=self.corpus.train,
        )
        self._states = list(trained.checkpoints)
        self.steps += self.setup.replicas
        self.merged_lies = self.lies.total()
        if self.is_done or self.steps % self.spec.training.eval_steps == 0:
            self._evaluate()

    def _deal_batches(self) -> Iterator[Batch]:
        """Yield the batch of each replica, while the stages lie as that replica's workers do."""
        for replica in range(self.setup.replicas):
            for stage in self._stages:
                worker = LeaseId(replica * self.setup.stages + stage.stage, 1)
                stage.lie = self._find_lie(worker, self.rounds)
            yield train_batch(self.spec, self.corpus, replica, self.rounds)
        for stage in self._stages:
            stage.lie = None

    def _evaluate(self) -> None:
        weights = [state.weights for state in self._states]
        batch = validation_batch(self.spec, self.corpus)
        self.losses[self.steps] = evaluate_loss(self._stages, weights, batch, config=self._config)


class _LargeJob(ScriptedJob):
    """A scripted job without the costs that grow with its workers and its history. The verifier is unchanged."""

    _rebuilt_records = 0
    _states: Sequence[Checkpoint] = ()

    def rebuild(self) -> list[Checkpoint]:
        """Rebuild the state once for all replicas of a round."""
        if self._rebuilt_records != len(self.records):
            self._rebuilt_records = len(self.records)
            self._states = super().rebuild()
            self._runs.clear()
        return list(self._states)

    def post(self, sender: Participant, message: M) -> Signed[M]:
        """Skip the coordinator's checks, which search the whole feed for a duplicate."""
        signed = sign_message(sender.key, message)
        self.storage.feed.append(signed)
        return signed


class VerifiedRun(Run):
    """A job with the real verifier. Its workers are scripted, and its chain and coordinator are in memory.

    Attributes:
        num_updates: The updates that all workers have published.
        replays: The verifier's replays of one stage's step or pass. A failed audit has two.
    """

    def __init__(self, setup: Setup, directory: Path) -> None:
        super().__init__(setup)
        self.num_updates = 0
        self.replays = 0
        self.job = _LargeJob(
            self.spec.model,
            directory,
            corpus=self.corpus,
            rounds=self.spec.rounds,
            stages=setup.stages,
            replicas=setup.replicas,
            seed=setup.seed,
            num_audits=PERIODS_PER_SLOT,
            **asdict(self.spec.training),
        )

    def list_convicted(self) -> list[LeaseId]:
        """Let the real judge rule on each report, and return the workers whom a court would slash."""
        with class_settings(1):
            rulings = zip(self.job.reported, self.job.judge_reports(), strict=True)
        return [worker for worker, ruling in rulings if ruling.outcome == "upheld"]

    def _train_round(self) -> None:
        job = self.job
        with ExitStack() as patches:
            patches.enter_context(mock.patch("verifier.steps.checker.audit_claim", self._count_replay))
            if not self.setup.has_ema_check:
                patches.enter_context(mock.patch("verifier.steps.checker.run_ema_check", _flag_nothing))
            if not self.setup.replays_periods:
                patches.enter_context(mock.patch("verifier.audits.auditor.list_due", return_value=[]))
            if job.verifier is None:
                job.start()
            self._replace_dropped()
            self._publish_updates()
            while job.records[-1].last and job.verifier is not None and job.verifier.is_active:
                job.settle()
        self.steps = job.records[-1].total_steps
        for message in job.messages(ValidationLossMessage):
            loss = message.to_point().loss
            assert loss is not None
            self.losses[message.steps] = loss
        if job.records[-1].last and not self.is_done:
            raise FatalError(f"the job has ended after {self.steps} steps: {job.failure}")

    def _replace_dropped(self) -> None:
        for lease in list_replacements(self.job.records):
            if lease not in self.job.workers:
                self.job.claim(lease.slot)

    def _publish_updates(self) -> None:
        earlier_lies = self.lies.copy()
        lies = {}
        for replica in self.job.snapshot.plan.replicas:
            self.num_updates += len(replica.members)
            for worker in replica.members:
                if lie := self._find_lie(worker, replica.cursor):
                    lies[worker] = lie
        liars = self.lies - earlier_lies

        num_records = len(self.job.records)
        self.job.train_round(lies=lies)
        if len(self.job.records) == num_records:
            raise FatalError(f"the verifier has not ended round {self.rounds + 1}")
        self.merged_lies += sum(work.worker in liars for work in self.job.records[num_records].work)

    def _count_replay(self, *arguments: Any, **options: Any) -> AuditResult:
        self.replays += 1
        return audit_claim(*arguments, **options)


def list_replacements(records: Sequence[RoundRecord]) -> list[LeaseId]:
    """Return the honest workers that have taken the slots of dropped ones, or are due to take them."""
    replacements = []
    for record in records[:-LATE_ROUNDS]:
        replacements += [LeaseId(dropped.slot, dropped.lease + 1) for dropped in record.dropped]
    return replacements


def _flag_nothing(*_arguments: Any, **_options: Any) -> EmaResult:
    return EmaResult(flags=(), observations=())
