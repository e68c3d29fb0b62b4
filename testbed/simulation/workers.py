"""The moves of a job's workers. Honest workers come, train, crash and leave. The coalition makes any legal move."""

from collections import Counter
from contextlib import suppress
from typing import Final

from sentinel_market.node.job.snapshot import JobSnapshot
from sentinel_market.protocol.market import Job, Lease, LeaseId
from sentinel_market.protocol.messages import DivergedMessage, UpdateMessage
from sentinel_market.protocol.rounds import ReplicaPlan
from sentinel_market.protocol.status import Progress, Status
from sentinel_market.utils.errors import TransactionRejectedError
from testbed.scripted_job import Lie, scale
from testbed.scripted_pipeline import describe_sender
from testbed.simulation.failures import Failure
from testbed.simulation.job import SimulatedJob
from testbed.simulation.pipeline import Move, PipelineRound, Plot
from testbed.simulation.strategies import HONEST, STRATEGIES, Turn

_MAX_FALSE_QUALIFICATIONS: Final = 100
_GROSS_LIE: Final = scale(-100)
"""The EMA check finds it, once it has warmed up."""


class Crew:
    """All workers of one job.

    Attributes:
        slots_at_claim: The slots that each lease's account held in the job once it had claimed that lease.
    """

    def __init__(self, job: SimulatedJob) -> None:
        self.job = job
        self.slots_at_claim: dict[LeaseId, int] = {}
        self._world = job.world
        self._unsent: dict[
            str, UpdateMessage | DivergedMessage | None
        ] = {}  # The key is the run, which is one replica's round.
        self._abandoned: set[str] = set()
        self._num_updates: Counter[str] = Counter()
        self._released: Counter[str] = Counter()  # Each account's released steps at its previous update.
        self._others_released: Counter[str] = Counter()  # The other accounts' released steps at that update.

    def move(self) -> None:
        """Make the moves of one tick."""
        job = self.job.on_chain
        if job.has_ended:
            return
        if not job.is_closed:
            self._fill_slots(job)
        snapshot = self.job.snapshot
        self._renew_statuses(snapshot)
        for replica in snapshot.plan.replicas:
            if self.job.plan.stages > 1:
                self._advance_pipeline(replica, snapshot.job)
            else:
                self._advance_single_stage(replica, snapshot.job)
        for lease in snapshot.job.holders.values():
            if self._wants_to_leave(lease, snapshot):
                with suppress(TransactionRejectedError):  # It may be too early.
                    self.job.chain.leave_slot(job.id, lease.id)
                    self._world.note("leave", f"job {job.number}, {lease.id}")

    # Claim and leave.

    def _fill_slots(self, job: Job) -> None:
        world = self._world
        for slot, state in enumerate(job.slots):
            if not state.vacant or self.job.on_chain.is_closed:  # A false qualifying step lets the verifier act.
                continue
            if slot >= self.job.plan.num_cheats:
                self._claim(slot, self._find_honest(slot))
            elif world.makes_move():
                self._qualify_falsely(slot)
            else:
                # Now and then a member takes another's slot too, so that its stake stands behind several leases.
                self._claim(slot, self._find_cheat(0 if world.makes_move() else slot))

    def _find_honest(self, slot: int) -> str:
        """Return the slot's previous worker, the honest worker of the slot before, or a new account."""
        world = self._world
        newest = self.job.on_chain.slots[world.random.choice([slot, slot, slot - 1])].newest
        if newest is not None and world.is_honest(newest.worker) and world.random.random() < 2 / 3:
            return newest.worker
        return world.open_account(HONEST)

    def _find_cheat(self, slot: int) -> str:
        """Return the account of a slot's member of the coalition. It opens a new one if the old one is of no use."""
        world = self._world
        member = slot % len(world.coalition)
        account = world.coalition[member]
        if account in world.chain.books.banned_at or self._is_used_up(account):
            world.coalition[member] = world.open_account(world.strategies[account])
        return world.coalition[member]

    def _is_used_up(self, account: str) -> bool:
        max_updates = STRATEGIES[self._world.strategies[account]].max_updates
        if account in self._abandoned:
            return True
        return max_updates is not None and self._num_updates[account] >= max_updates

    def _claim(self, slot: int, account: str, lie: Lie | None = None) -> None:
        """Claim a slot with the least stake that the chain accepts, and post the qualifying step."""
        lease = self.job.claim(slot, self.job.add_participant(account), qualifies=False)
        self.job.qualify(lease, lie)
        self.job.claimed_after[lease] = len(self.job.records)
        job = self.job.on_chain
        self.slots_at_claim[lease] = sum(holder.worker == account for holder in job.holders.values())
        details = f"job {job.number}, {lease}, {account[:6]} ({self._world.strategies[account]})"
        self._world.note("qualify falsely" if lie else "claim", details)

    def _qualify_falsely(self, slot: int) -> None:
        """Cause records without work, for as long as the verifier frees the slot at once."""
        for _ in range(_MAX_FALSE_QUALIFICATIONS):
            self._claim(slot, self._find_cheat(slot), ("gradient", scale(2)))
            self._world.poll_verifier(self.job, seconds=0)
            job = self.job.on_chain
            if job.is_closed or not job.slots[slot].vacant:
                return

    def _wants_to_leave(self, lease: Lease, snapshot: JobSnapshot) -> bool:
        world = self._world
        if Failure.CRASH in self.job.failures[lease.id]:
            return False
        is_turned_away = any(lease.id in status.turned_away for status, _ in self.job.storage.statuses.values())
        # With `--audit all`, only a barred account is turned away. It may try again before it gives up.
        if is_turned_away and self.job.spec.audits_every_step and world.random.random() < 1 / 3:
            self._abandoned.add(lease.worker)
        if is_turned_away or lease.id in snapshot.laggards or self._is_used_up(lease.worker):
            return True
        return world.makes_move(1 / 3 if world.is_honest(lease.worker) else 1)

    def _renew_statuses(self, snapshot: JobSnapshot) -> None:
        for lease in snapshot.leases.values():
            if Failure.CRASH not in self.job.failures[lease.id]:
                progress = self._state_progress(lease, snapshot)
                status = Status(role="worker", account=lease.worker, state="working", progress=progress)
                self.job.storage.statuses[lease.key] = status, self.job.clock.now()

    def _state_progress(self, lease: Lease, snapshot: JobSnapshot) -> Progress | None:
        """Return a worker's hint for the verifier. A cheat may state any number of steps."""
        world, replica = self._world, snapshot.plan.find_replica(lease.id)
        if replica is None or not self.job.spec.states_progress:
            return None
        if world.is_honest(lease.worker) or not world.makes_move(5):
            return Progress(run=replica.run, steps=world.random.randint(0, replica.steps))
        world.note("state a false progress", f"job {snapshot.job.number}, {lease.id}")
        return Progress(run=replica.run, steps=world.random.choice([replica.steps, 2**32 - 1]))

    # Train. A worker that has left still finishes each round whose roster names it.

    def _advance_single_stage(self, replica: ReplicaPlan, job: Job) -> None:
        world, (member,) = self._world, replica.members
        account, failures = self.job.workers[member].account, self.job.failures[member]
        if replica.run not in self._unsent:
            self.job.record_numbers[replica.run] = job.rounds + 1
            lies = self._choose_lies(replica, job)
            is_short = not lies and STRATEGIES[world.strategies[account]].inflates
            self._unsent[replica.run] = self.job.compute_update(replica, lies, 1 if is_short else replica.steps)
            if not world.is_honest(account) and world.makes_move(1 / 2):
                ticks = failures.begin(Failure.CRASH, world.random)
                world.note("withhold", f"job {job.number}, {member}, {ticks} ticks")
            elif not world.is_honest(account) and world.makes_move():
                self._unsent[replica.run] = DivergedMessage(**describe_sender(job.id, replica, 0))
                world.note(Move.FALSE_NAN.value, f"job {job.number}, {member}")
        update = self._unsent[replica.run]
        if update is not None and Failure.CRASH not in failures:
            self.job.post(self.job.workers[member], update)
            self._unsent[replica.run] = None

    def _advance_pipeline(self, replica: ReplicaPlan, job: Job) -> None:
        pipelines = self.job.pipelines
        if replica.members not in pipelines or pipelines[replica.members].plan.run != replica.run:
            plot = Plot(step=self._world.random.randrange(replica.steps), lies=self._choose_lies(replica, job))
            self._choose_moves(plot, replica)
            pipelines[replica.members] = PipelineRound(self.job, replica, plot)
            self.job.record_numbers[replica.run] = job.rounds + 1
        pipelines[replica.members].advance()

    def _list_cheats(self, replica: ReplicaPlan) -> dict[int, str]:
        """Return the account of each stage that the coalition holds."""
        accounts = (self.job.workers[member].account for member in replica.members)
        return {stage: account for stage, account in enumerate(accounts) if not self._world.is_honest(account)}

    def _choose_lies(self, replica: ReplicaPlan, job: Job) -> dict[int, Lie]:
        lies = {}
        for stage, account in self._list_cheats(replica).items():
            strategy = STRATEGIES[self._world.strategies[account]]
            if strategy.lies(self._take_turn(account, stage, job)):
                output = "gradient" if strategy.spares_tensors else self._choose_output(stage)
                lies[stage] = output, scale(strategy.factor)
                details = f"job {job.number}, {replica.members[stage]}, {lies[stage][0]} for record {job.rounds + 1}"
                self._world.note("forge", details)
        return lies

    def _choose_moves(self, plot: Plot, replica: ReplicaPlan) -> None:
        """Add random moves to a plot, with the lies that they need."""
        cheats, last = self._list_cheats(replica), len(replica.members) - 1
        owns_replica = len(cheats) == len(replica.members)
        for stage in cheats:
            if not self._world.makes_move(3):
                continue
            impossible = {Move.FRAME: stage == last, Move.RUN_AHEAD: not owns_replica}
            move = plot.moves[stage] = self._world.random.choice([move for move in Move if not impossible.get(move)])
            output = "input_gradient" if stage == last else "activation"
            if move in (Move.FRAME, Move.FALL_SILENT):
                plot.lies[stage] = output, scale(1.1)
            elif move in (Move.SIGN_BLINDLY, Move.RUN_AHEAD):
                plot.lies[stage] = output, _GROSS_LIE
                if owns_replica:
                    plot.moves.update(dict.fromkeys(cheats, move))
                    return

    def _take_turn(self, account: str, stage: int, job: Job) -> Turn:
        position = self.job.chain.get_position(job.id, account)
        plan = self.job.plan
        others_released = job.payroll.steps.released - position.steps.released
        turn = Turn(
            number=self._num_updates[account],
            stage=stage,
            coin=self._world.random.random(),
            was_just_paid=position.steps.released > self._released[account],
            other_was_paid=others_released > self._others_released[account],
            closes_next=(position.steps.held + plan.local_steps) * plan.num_audits >= plan.rounds * plan.local_steps,
        )
        self._num_updates[account] += 1
        self._released[account] = position.steps.released
        self._others_released[account] = others_released
        return turn

    def _choose_output(self, stage: int) -> str:
        outputs = ["gradient"]
        if stage > 0:
            outputs.append("input_gradient")
        if stage < self.job.plan.stages - 1:
            outputs.append("activation")
        return self._world.random.choice(outputs)
