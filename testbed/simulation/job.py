"""One job of the simulation: its steps, and the ground truth about them."""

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
from sentinel_market.node.snapshot import JobSnapshot, poll_job
from sentinel_market.protocol.job import RoundsSection
from sentinel_market.protocol.market import Job, LeaseId, Terms
from sentinel_market.protocol.messages import Signed, UpdateMessage, WorkerMessage, sign_message
from sentinel_market.protocol.rounds import ReplicaPlan
from testbed.corpus import small_llama
from testbed.in_memory import MemoryChain, MemoryCoordinator
from testbed.scripted_job import PRICE, Lie, ScriptedJob
from testbed.simulation.machine import VerifierMachine
from testbed.simulation.scenario import TICK_SECONDS, JobPlan

if TYPE_CHECKING:
    from testbed.simulation.world import World

DEADLINE_SECONDS: Final = 86_400
_SEQ_LEN: Final = 16
_VOCAB_SIZE: Final = 32
_ROUNDS: Final = RoundsSection(
    steps=4, seconds=2 * TICK_SECONDS, step_seconds=100, timeout_seconds=120, audit_seconds=100
)


@dataclass(frozen=True, kw_only=True)
class Step:
    """A replica's step as it was really computed. `updates` has the digest of each stage's update."""

    replica: int
    cursor: int
    members: tuple[LeaseId, ...]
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
            num_audits=plan.num_audits,
            num_spare_devices=plan.num_spare_devices,
            replicas=plan.replicas,
            stages=plan.stages,
            local_steps=plan.local_steps,
            steps=plan.rounds * plan.replicas * plan.local_steps,
            learning_rate=3e-4,
        )
        self.accept()
        self.machine = VerifierMachine(self)

    def _post_terms(self, terms: Terms) -> tuple[MemoryChain, str]:
        world, chain = self.world, self.world.chain
        if not chain.is_admitted(terms.verifier):
            chain.admit(terms.verifier)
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

    def lose_feed(self) -> None:
        """Let the coordinator lose the job's messages. The workers send theirs again at once."""
        self.storage.feed_id = f"feed of tick {self.world.tick}"
        self.storage.feed = [signed for signed in self.storage.feed if isinstance(signed.message, WorkerMessage)]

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
        step = Step(
            replica=replica.replica, cursor=replica.cursor, members=replica.members, updates=updates, is_true=is_true
        )
        self.steps.update(dict.fromkeys(updates, step))
        return signed
