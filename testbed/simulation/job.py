"""One job of the simulation: its verifiers, its steps, and the ground truth about both."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor

from sentinel_market.engine.corpus.sequences import Corpus, Sequences
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.node.catch_up import CachedState, CheckpointSource
from sentinel_market.node.participant import Participant
from sentinel_market.node.presence import send_status
from sentinel_market.node.snapshot import JobSnapshot, poll_job
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import Job, Terms
from sentinel_market.protocol.messages import Signed, UpdateMessage, sign_message
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.utils.errors import CoordinatorUnavailableError, RecoverableError
from sentinel_market.verification.audit import AuditResult
from testbed.corpus import small_llama
from testbed.in_memory import MemoryChain, MemoryCoordinator
from testbed.scripted_job import PRICE, Lie, ScriptedJob, Verifier
from testbed.simulation.failures import Failure, Failures
from testbed.simulation.scenario import TICK_SECONDS, JobPlan
from verifier.steps.collector import SignedStepClaim

if TYPE_CHECKING:
    from testbed.simulation.world import World

DEADLINE_SECONDS: Final = 86_400
_SEQ_LEN: Final = 16
_VOCAB_SIZE: Final = 32
_ROUNDS: Final = RoundsSection(
    steps=4, seconds=2 * TICK_SECONDS, step_seconds=100, timeout_seconds=120, audit_seconds=100
)
_SLOW_REPLAY_RATE: Final = 0.25
"""A replay outlasts a poll with this probability, so the verifiers reach their verdicts in any order."""
_RELOAD_TICKS: Final = 12
"""A verifier loads an ended job again after this pause, if some pay is still held."""


@dataclass(frozen=True)
class Step:
    """A replica's step as it was really computed. `updates` has the digest of each stage's update."""

    updates: frozenset[str]
    is_true: bool


@cache
def _make_corpus() -> Corpus:
    generator = torch.Generator().manual_seed(0)
    # Half of the tokens never occur, which even the toy model can learn.
    rows = torch.randint(1, _VOCAB_SIZE // 2, (512, _SEQ_LEN + 1), generator=generator, dtype=torch.int32)
    tokens, targets = rows[:, :-1].clone(), rows[:, 1:].clone()
    return Corpus(Sequences(tokens[8:], targets[8:]), Sequences(tokens[:8], targets[:8]))


class SimulatedJob(ScriptedJob):
    """An accepted job on the chain of a `World`.

    Attributes:
        steps: The step of each update, by the update's digest.
        was_closed: Whether its submitter has closed it.
    """

    def __init__(self, world: World, plan: JobPlan) -> None:
        self.world = world
        self.plan = plan
        self.steps: dict[str, Step] = {}
        self.was_closed = False
        self._snapshot: JobSnapshot | None = None
        self._cached = [CachedState() for _ in range(plan.stages)]
        self._cached_checkpoint = ""
        model = small_llama(
            dim=16,
            num_layers=plan.stages,
            num_heads=2,
            num_kv_heads=2,
            ffn_dim=16,
            seq_len=_SEQ_LEN,
            vocab_size=_VOCAB_SIZE,
        )
        super().__init__(
            model,
            world.directory,
            clock=world.clock,
            corpus=_make_corpus(),
            rounds=_ROUNDS,
            seed=world.random.randrange(2**31),
            num_verifiers=plan.num_verifiers,
            samples_per_record=plan.samples_per_record,
            replicas=plan.replicas,
            stages=plan.stages,
            local_steps=plan.local_steps,
            steps=plan.rounds * plan.replicas * plan.local_steps,
            learning_rate=3e-4,
        )
        self.accept()
        self.machines = [VerifierMachine(self, party) for party in self.parties]

    def _post_terms(self, terms: Terms) -> tuple[MemoryChain, str]:
        world, chain = self.world, self.world.chain
        for account in terms.verifiers:
            if not chain.is_admitted(account):
                chain.admit(account)
        # Odd amounts make every division round.
        fees = {"verifier_price": PRICE // 9, "start_fee": 137, "storage_fee": 1009}
        terms = replace(terms, stake=self.plan.stake, deadline=DEADLINE_SECONDS, **fees)
        submitter = world.coalition[0] if self.plan.is_decoy else world.open_account()
        return chain, chain.post_job(terms, submitter=submitter)

    def add_participant(self, account: str | None = None) -> Participant:
        """Return an account's participant in this job. It has the same hot key in all jobs, and gets no stake."""
        participant = self.world.connect(account or self.world.open_account())
        return replace(participant, coordinator=MemoryCoordinator(self.storage, participant.key.address))

    @property
    def on_chain(self) -> Job:
        return self.chain.get_job(self.id)

    @property
    def snapshot(self) -> JobSnapshot:
        self._snapshot = poll_job(self.chain, self.id, self.spec, previous=self._snapshot)
        return self._snapshot

    @property
    def has_lost_quorum(self) -> bool:
        """Whether too many verifiers have failed for good, so that only the network's owner can finish the job."""
        num_left = sum(not machine.failures.is_lasting for machine in self.machines)
        return num_left < self.terms.threshold

    def rebuild(self) -> list[Checkpoint]:
        """Return the newest record's state. To save time, all workers share one copy."""
        job = self.on_chain
        source = CheckpointSource(MemoryCoordinator(self.storage, ""), self.id, self.spec)
        for stage, cached in zip(self._stages, self._cached, strict=True):
            if self._cached_checkpoint != self.records[-1].checkpoint:
                cached.state = source.rebuild(stage, self.chain.iter_records(job), cached=cached)
                cached.steps = job.recorded_steps
        self._cached_checkpoint = self.records[-1].checkpoint
        return [cached.state for cached in self._cached]

    def compute_step(self, replica: ReplicaPlan, lies: Mapping[int, Lie], local_steps: int) -> list[Signed[Any]]:
        """Compute a replica's step, and return its messages in causal order, without posting them."""
        is_true = True

        def note_lie(change: Callable[[Tensor], Tensor], tensor: Tensor) -> Tensor:
            nonlocal is_true
            # A multiple of zero is no lie, and a job's last local steps can have a learning rate of zero.
            if tensor.any():
                is_true = False
            return change(tensor)

        lies = {stage: (output, partial(note_lie, change)) for stage, (output, change) in lies.items()}
        messages: list[Any] = []
        self.train(replica=replica.replica, local_steps=local_steps, lies=lies, change=messages.append, settle=False)
        signed = [sign_message(self.workers[message.worker].key, message) for message in messages]
        updates = frozenset(entry.digest for entry in signed if isinstance(entry.message, UpdateMessage))
        self.steps.update(dict.fromkeys(updates, Step(updates, is_true)))
        return signed


class VerifierMachine:
    """Starts and stops one verifier's loop for one job, in place of `JobTable`.

    Attributes:
        passed: The digests of the messages that it has replayed with success.
    """

    def __init__(self, job: SimulatedJob, participant: Participant) -> None:
        self.failures = Failures(job.clock)
        self.passed: set[str] = set()
        self.verifier: Verifier | None = None
        self._job = job
        self._participant = participant
        self._reload_at = 0
        self._quiet_at: tuple[int, int] | None = None  # The messages and records before a poll that computed nothing.
        self._get_blob = participant.coordinator.get_blob
        participant.coordinator.get_blob = self._download

    def poll(self, seconds: float) -> None:
        """Run the loop up to its next wait, as far as the machine's failures allow."""
        job, world = self._job, self._job.world
        if Failure.CRASH in self.failures:
            self.verifier = None
            return
        progress = len(job.storage.feed), len(job.records)
        if seconds == 0 and progress == self._quiet_at:
            return
        self._quiet_at = None
        if Failure.LOST_WEIGHTS in self.failures:
            for path in (self._participant.directory / job.id).rglob("*.weights"):
                path.unlink()
        if self.verifier is None and not self._is_needed():
            send_status(self._participant, job.id, "verifier", "accepted")
            return
        try:
            verifier = self.verifier = self.verifier or self._start()
            is_slow = len(job.machines) > 1 and world.random.random() < _SLOW_REPLAY_RATE
            verifier.replays.is_held = is_slow or Failure.STALLED_REPLAYS in self.failures
            num_runs = verifier.num_runs
            verifier.poll(seconds)
        except RecoverableError:
            self.verifier = None
            return
        if verifier.num_runs == num_runs and not verifier.replays.waiting:
            self._quiet_at = progress
        if not verifier.is_active:
            self.verifier = None
            self._reload_at = world.tick + _RELOAD_TICKS

    def _is_needed(self) -> bool:
        job = self._job.on_chain
        if job.has_ended:
            return job.payroll.steps.held > 0 and self._job.world.tick >= self._reload_at
        return bool(job.holders) or job.is_closed

    def _start(self) -> Verifier:
        verifier = Verifier(self._job, self._participant)
        replay = verifier.context.checker.replay

        def note_replay(claim: SignedStepClaim, **options: Any) -> AuditResult:
            result = replay(claim, **options)
            if result.passed:
                self.passed.add(claim.signed.digest)
            return result

        verifier.context.checker.replay = note_replay
        return verifier

    def _download(self, *args: Any, **kwargs: Any) -> Any:
        if Failure.NO_DOWNLOADS in self.failures:
            raise CoordinatorUnavailableError("the download has failed")
        return self._get_blob(*args, **kwargs)
