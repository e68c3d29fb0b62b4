"""Train a tiny model in rounds, with several stages and replicas, while a share of the workers cheat."""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter
from dataclasses import dataclass, field, replace

import torch

from lab.attacks.cheat import Cheat, compute_attacked_claims
from lab.attacks.updates import ADAPTIVE_ATTACK
from lab.harness.pipeline import apply_claims, build_stages, evaluate_loss, load_batch
from lab.harness.workloads import sampling_spec, tiny_workload
from lab.sim.verifier import FailedAudit, ReplicaRound, SimulatedVerifier
from sentinel_market.protocol.rounds import audit_rate, max_unrecorded_steps, schedule_position
from sentinel_market.train.engine.batches import batch_index
from sentinel_market.train.engine.checkpoint import Checkpoint, merge_replicas
from sentinel_market.train.engine.tensors import NonFiniteError
from sentinel_market.utils.errors import ConfigError
from sentinel_market.verification.claims import StepClaim
from sentinel_market.verification.screen import screen_step, update_baselines


@dataclass(frozen=True, kw_only=True)
class SimulationSetup:
    """The shape of a simulated job.

    Attributes:
        steps: The job has this many steps for each replica. The cheats are honest in their first third.
        round_steps: The local steps between two merges.
        cheat_share: The share of each stage's workers that cheat.
        num_audits: The random audits of each slot, on average.
        seed: The seed of the weights, the batches, the choice of cheats, their noise and the verifier's secret.

    Raises:
        ConfigError: No worker would cheat, or all.
    """

    stages: int = 4
    replicas: int = 4
    steps: int = 64
    round_steps: int = 4
    cheat_share: float = 0.25
    num_audits: int = 20
    seed: int = 0

    def __post_init__(self) -> None:
        if not 0 < self.cheats_per_stage < self.replicas:
            raise ConfigError(
                f"a share of {self.cheat_share} of {self.replicas} replicas gives {self.cheats_per_stage} cheats in a "
                "stage; choose numbers that give a cheat and an honest worker"
            )

    @property
    def cheats_per_stage(self) -> int:
        """The number of replicas in which a given stage cheats."""
        return round(self.cheat_share * self.replicas)


@dataclass(frozen=True)
class DroppedWorker:
    """A dropped worker. `false_steps` includes those of void rounds, and is 0 for an honest worker."""

    finding: FailedAudit
    false_steps: int


@dataclass(kw_only=True)
class SimulationResult:
    """The outcome of a simulated job.

    Attributes:
        loss: The held-out loss in nats. It is infinite if training diverged.
        accepted_lies: The number of falsified steps that entered the model, counted for each worker.
        audited_share: The share of all workers' steps that were sent to an audit.
        false_steps, honest_steps: The steps of single workers, counted by whether the screen flagged their tensors.
    """

    num_cheats: int
    loss: float = math.inf
    drops: list[DroppedWorker] = field(default_factory=list)
    accepted_lies: int = 0
    audited_share: float = 0.0
    false_steps: Counter[bool] = field(default_factory=Counter)
    honest_steps: Counter[bool] = field(default_factory=Counter)

    @property
    def caught(self) -> list[DroppedWorker]:
        """The dropped workers that did cheat."""
        return [drop for drop in self.drops if drop.false_steps]

    @property
    def f1(self) -> float:
        """The harmonic mean of the precision and the recall of the drops."""
        return 2 * len(self.caught) / (len(self.drops) + self.num_cheats)


def place_cheats(setup: SimulationSetup, kind: str) -> list[list[Cheat]]:
    """Return the cheats of each replica. A stage that sends no tensor of this kind lies in the other direction."""
    generator = random.Random(setup.seed)
    substitutes = {(0, "input_gradient"): "activation", (setup.stages - 1, "activation"): "input_gradient"}
    cheats: list[list[Cheat]] = [[] for _ in range(setup.replicas)]
    for stage in range(setup.stages):
        for replica in generator.sample(range(setup.replicas), setup.cheats_per_stage):
            cheats[replica].append(Cheat(stage, substitutes.get((stage, kind), kind)))
    return cheats


def simulate(
    setup: SimulationSetup, attack: str | None, kind: str = "activation", *, is_verified: bool
) -> SimulationResult:
    """Run a job in which all cheats start the same attack on one kind of tensor, or in which nobody lies.

    A failed audit voids the round of its replica. In the next round an honest worker has the slot, and the replica
    reads the same batches again. The job runs until all its steps are recorded. `is_verified` stands for the product's
    `--audit sample`.
    """
    job = _SimulatedJob(setup, attack, kind, is_verified=is_verified)
    try:
        job.result.loss = job.train()
    except NonFiniteError:
        job.result.loss = math.inf
    job.result.audited_share = job.verifier.audited_claims / max(1, job.verifier.num_claims)
    return job.result


class _SimulatedJob:
    def __init__(self, setup: SimulationSetup, attack: str | None, kind: str, *, is_verified: bool) -> None:
        torch.manual_seed(setup.seed)
        self.setup = setup
        self.attack = attack
        self.is_verified = is_verified
        self.total_steps = setup.steps * setup.replicas
        self.workload = tiny_workload(self.total_steps, seed=setup.seed, num_layers=max(4, setup.stages))
        self.config = replace(self.workload.config, microbatch_size=self.workload.config.batch_size)
        self.stages = build_stages(self.workload.section, setup.stages)
        spec = sampling_spec(
            steps=self.total_steps, replicas=setup.replicas, round_steps=setup.round_steps, num_audits=setup.num_audits
        )
        self.round_steps = min(setup.round_steps, max_unrecorded_steps(spec))
        self.verifier = SimulatedVerifier(
            stages=self.stages,
            config=self.config,
            secret=random.Random(f"secret/{setup.seed}").randbytes(16),
            rate=audit_rate(spec),
        )
        self.cheats = place_cheats(setup, kind)
        self.workers = [[f"{replica}/{stage}" for stage in range(setup.stages)] for replica in range(setup.replicas)]
        self.cursors = [0] * setup.replicas
        self.result = SimulationResult(num_cheats=setup.stages * setup.cheats_per_stage)

    def train(self) -> float:
        """Run all rounds, and return the held-out loss."""
        num_replicas = self.setup.replicas
        checkpoints = [Checkpoint.initial(model, self.config.seed) for model in self.stages]
        round_numbers = itertools.count()
        while (recorded_steps := sum(self.cursors)) < self.total_steps:
            name = str(next(round_numbers))
            ends = []
            for replica in range(num_replicas):
                share = len(range(replica, self.total_steps - recorded_steps, num_replicas))
                local_steps = range(min(share, self.round_steps))
                positions = [schedule_position(recorded_steps, step, num_replicas) for step in local_steps]
                ends.append(self._run_round(replica, name, checkpoints, positions))
            checkpoints = [merge_replicas(start, states) for start, *states in zip(checkpoints, *ends, strict=True)]
        weights = [checkpoint.weights for checkpoint in checkpoints]
        return evaluate_loss(self.stages, weights, self.workload.held_out_batch(), config=self.config)

    def _run_round(self, replica: int, name: str, start: list[Checkpoint], positions: list[int]) -> list[Checkpoint]:
        """Return the states of a replica at the end of its round. They are `start` if the round is void."""
        current = ReplicaRound(name, self.workers[replica])
        states = start
        num_lies = 0
        for cursor, position in enumerate(positions, start=self.cursors[replica]):
            attack = self.attack if cursor >= self.setup.steps // 3 else None
            claims = compute_attacked_claims(
                self.stages,
                states,
                load_batch(self.workload.corpus.train, batch_index(cursor, replica, self.setup.replicas), self.config),
                config=self.config,
                cheats=self.cheats[replica],
                attack=attack,
                baselines=self.verifier.baselines,
            )
            liars = {cheat.stage for cheat in self.cheats[replica]} if attack else set()
            if finding := self._check_step(current, claims, liars):
                self._drop(replica, finding)
                return start
            num_lies += len(liars)
            states = apply_claims(self.stages, states, claims, config=self.config, position=position)
        if finding := self.verifier.end_round(current):
            self._drop(replica, finding)
            return start
        self.cursors[replica] += len(positions)
        self.result.accepted_lies += num_lies
        return states

    def _check_step(self, current: ReplicaRound, claims: list[StepClaim], liars: set[int]) -> FailedAudit | None:
        if self.is_verified:
            finding = self.verifier.check_step(current, claims)
            for stage in range(self.setup.stages):
                counts = self.result.false_steps if stage in liars else self.result.honest_steps
                counts[stage in self.verifier.flagged_stages] += 1
            return finding
        if self.attack == ADAPTIVE_ATTACK:
            screening = screen_step(self.verifier.baselines, [claim.update for claim in claims])
            self.verifier.baselines = update_baselines(self.verifier.baselines, screening.observations)
        return None

    def _drop(self, replica: int, finding: FailedAudit) -> None:
        cheats = self.cheats[replica]
        false_steps = sum(cheat.false_steps for cheat in cheats if cheat.stage == finding.stage)
        self.result.drops.append(DroppedWorker(finding, false_steps))
        self.cheats[replica] = [cheat for cheat in cheats if cheat.stage != finding.stage]
        self.workers[replica][finding.stage] = f"replacement {len(self.result.drops)}"
