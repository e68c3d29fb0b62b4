"""`sentinel worker start`: from a keystore to a slot that earns, and out again in order."""

from __future__ import annotations

import logging
import signal
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from types import FrameType

import torch

from sentinel_market.cashing import Cashier, cheque_path
from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.duties import attempt
from sentinel_market.chain.job_ports import ChainRoster, key_in_use
from sentinel_market.chain.network import Network, network_in_use
from sentinel_market.chain.signing import HotKey
from sentinel_market.config import Settings
from sentinel_market.court.appeals import Appeals
from sentinel_market.court.record_watch import RecordWatch
from sentinel_market.data.job_start import StartBlobs, fetch_start, first_weights
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.errors import ChainUnavailable, ConfigError, Fatal, Rejected, SentinelError, UserError
from sentinel_market.heap import keep_buffers
from sentinel_market.keys.keystore import Keystore
from sentinel_market.models.base import missing_base_bytes, require_base, store_folder
from sentinel_market.models.device import use_device
from sentinel_market.models.jobs import frame_shapes, require_trainable, worker_bytes
from sentinel_market.ports import SeatInfo, SlotInfo
from sentinel_market.readiness import require_ready
from sentinel_market.waiting import cycle, until
from sentinel_market.wire.http_client import CoordinatorClient
from sentinel_market.wire.tensors import encode, encoded_hash
from worker.compute import StageRunner
from worker.context import WorkerContext
from worker.worker import Worker

log = logging.getLogger("worker")

POLL_SECONDS = 0.3
WAIT_SECONDS = 1.0
INTERRUPTED = 130
MADE_AGAIN = 8
"""Sums that a step may drop before a worker refuses to go on with it."""
PATIENCE_SECONDS = 120.0
"""An evidence tail that ends sooner is waited for: the stake is free then, and the last pay comes."""


@dataclass(frozen=True, kw_only=True)
class WorkerOptions:
    """What the command line says. ``job_id`` None: the newest job that still needs workers. ``wait``: for a slot, while
    others hold them all. ``appeal`` where a quorum convicts this worker and the evidence does not."""

    name: str
    job_id: int | None = None
    slot: int | None = None
    wait: bool = False
    appeal: bool = True
    device: str = "cpu"


def main(
    settings: Settings,
    password: str,
    options: WorkerOptions,
    say: Callable[[str], None],
    make_runner: Callable[..., StageRunner] = StageRunner,
    make_worker: Callable[..., Worker] = Worker,
) -> int:
    """Run until the job ends or a signal comes; returns the exit code. Raises SentinelError.

    ``say`` shows one line to the user. ``make_runner`` and ``make_worker``: what it is built of, called with the
    arguments of the classes.
    """
    torch.set_num_threads(1)
    use_device(options.device)
    keep_buffers()
    network = network_in_use(settings)
    store = Keystore(settings.keys_dir)
    keys, bound = list(store.hot_keys(options.name)), None
    if len(keys) > 1:
        reader = ChainClient.connect(network)
        bound = key_in_use(reader, keys, options.job_id, seats=False)
    with store.use_hot(options.name, password, bound) as key:
        return _Agent(settings, network, key, options, say, make_runner, make_worker).run()


class _Agent:
    def __init__(
        self,
        settings: Settings,
        network: Network,
        key: HotKey,
        options: WorkerOptions,
        say: Callable[[str], None],
        make_runner: Callable[..., StageRunner],
        make_worker: Callable[..., Worker],
    ) -> None:
        self.settings, self.network, self.key, self.options, self.say = settings, network, key, options, say
        self.make_runner, self.make_worker = make_runner, make_worker
        self.stopping = threading.Event()
        self.worker: Worker | None = None
        self.endpoints: dict[str, str] = {}
        self._looked = 0.0
        self._downloading = False
        self._start: StartBlobs = {}

    def run(self) -> int:
        client = ChainClient.connect(self.network, key=self.key, journal_dir=self.settings.journal_dir)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, partial(self._on_signal, client))
        roster = ChainRoster(client)
        url = self.network.require_coordinator()
        with CoordinatorClient(url) as coordinator:
            job_id, spec, slot = self._join(client, roster, coordinator)
            if slot is None:
                return INTERRUPTED
            path = cheque_path(self.settings.home, client.label, job_id, slot.account)
            cashier = Cashier(client, job_id, slot.account, path, self.say)
            try:
                seats = self._wait_for_seats(roster, job_id)
            except Fatal:
                cycle([cashier.post])  # the job has closed while this worker was away
                raise
            if seats is None:
                return INTERRUPTED
            watch = RecordWatch(client, job_id, spec, slot.account, self.say, path)
            appeal = partial(Appeals(client, coordinator, self.say).look_at_slot, job_id, slot)
            over = threading.Event()
            paying = threading.Thread(target=self._look_after_pay, args=(cashier, watch, appeal, over), daemon=True)
            paying.start()
            try:
                while True:
                    try:
                        code = self._serve(roster, job_id, slot, spec, seats)
                        break
                    except Fatal as error:
                        if not self._acquitted(client, coordinator, job_id, slot, error):
                            raise
                if self.worker is not None and self.worker.finished:
                    self._leave(client, job_id, slot, paying)
            finally:
                unfinished = paying.is_alive()
                over.set()
                paying.join()
                if unfinished:
                    self._secure_pay(cashier, job_id)
        return code

    def _on_signal(self, client: ChainClient, number: int, frame: FrameType | None) -> None:
        del frame
        client.stop_waiting()
        self.stopping.set()
        if self._downloading:  # that can take an hour, and does not look at the flag
            raise KeyboardInterrupt
        if self.worker is not None:
            self.worker.stop(signal.Signals(number).name)

    def _look_after_pay(
        self, cashier: Cashier, watch: RecordWatch, appeal: Callable[[], None], over: threading.Event
    ) -> None:
        """Beside the work, and after it."""

        def look() -> bool:
            cycle([watch.look])
            # A worker that was sent away appeals in `_acquitted`.
            if self.options.appeal and self.worker is not None and self.worker.reason != "quarantined":
                cycle([appeal])
            return cycle([cashier.look])

        done = until(look, cashier.pause, stopping=over)
        if done and self.worker is not None and not self.worker.finished:  # seats that are gone cannot say goodbye
            self.worker.finished = True
            self.worker.stop("finished")

    # ---- before

    def _join(
        self, client: ChainClient, roster: ChainRoster, coordinator: CoordinatorClient
    ) -> tuple[int, JobSpec, SlotInfo | None]:
        """The job that was asked for, or else the newest one that can be served here, and the slot in it."""
        chosen, passed = self.options.job_id, list[UserError]()
        for job_id in _open_jobs(client, self.options.wait) if chosen is None else (chosen,):
            try:
                spec = coordinator.spec(roster.job(job_id).spec_digest)
                return job_id, spec, self._take_slot(client, roster, coordinator, job_id, spec)
            except UserError as error:
                if chosen is not None:
                    raise
                passed.append(error)  # anybody can post a job that nobody can serve
                self.say(f"job {job_id} is passed over: {error}")
        raise passed[0] if passed else ConfigError("no job on this chain needs workers now; see `sentinel job list`")

    def _take_slot(
        self, client: ChainClient, roster: ChainRoster, coordinator: CoordinatorClient, job_id: int, spec: JobSpec
    ) -> SlotInfo | None:
        """None when this worker was stopped before it had one."""
        client.market.require_terms(job_id, spec)
        require_trainable(spec)
        held = roster.held_slots(job_id)
        if not held:
            memory, size = worker_bytes(spec)
            disk = {self.settings.home: size, store_folder(): missing_base_bytes(spec.model)}
            require_ready(roster, coordinator, job_id, memory, disk, committees=self.settings.committees, seat=False)
        self._downloading = True
        try:
            require_base(spec.model)
            self._start = fetch_start(spec, coordinator, moments=False)
        finally:
            self._downloading = False
        if held:
            slot = held[0]
            self.say(f"rejoining job {job_id}: slot {slot.slot}, nonce {slot.nonce}")
            return slot
        claimed = self._claim(roster, job_id)
        if claimed is not None:
            stage = claimed.slot // roster.job(job_id).replicas
            self.say(f"claimed slot {claimed.slot} (stage {stage}) of job {job_id}, nonce {claimed.nonce}")
        return claimed

    def _claim(self, roster: ChainRoster, job_id: int) -> SlotInfo | None:
        told = False

        def look() -> SlotInfo | None:
            nonlocal told
            try:  # a claim that came to no end may be mined since
                return next(iter(roster.held_slots(job_id)), None) or roster.claim_slot(job_id, self.options.slot)
            except Rejected as error:
                if not self.options.wait or error.name not in ("NoVacantSlot", "SlotTaken"):
                    raise
            if not told:
                self.say(f"job {job_id} has no vacant slot; waiting for one. Ctrl-C ends that")
                told = True
            return None

        return until(look, WAIT_SECONDS, stopping=self.stopping)

    def _wait_for_seats(self, roster: ChainRoster, job_id: int) -> tuple[SeatInfo, ...] | None:
        told = -1

        def look() -> tuple[SeatInfo, ...]:
            nonlocal told
            roster.require_to_come(job_id)
            job, seats = roster.job(job_id), roster.seats(job_id)
            if len(seats) == job.num_seats:
                return seats
            if told != len(seats):
                self.say(f"waiting for verifiers: {len(seats)} of {job.num_seats} seats are taken")
                told = len(seats)
            return ()

        return until(look, POLL_SECONDS, stopping=self.stopping)

    # ---- serving

    def _serve(
        self, roster: ChainRoster, job_id: int, slot: SlotInfo, spec: JobSpec, seats: tuple[SeatInfo, ...]
    ) -> int:
        config, stages = spec.model, spec.parallelism.stages
        stage = slot.slot // spec.parallelism.replicas
        flat = first_weights(spec, stage, self._start)
        context = WorkerContext(
            job_id=job_id,
            spec=spec,
            account=slot.account,
            slot=slot.slot,
            nonce=slot.nonce,
            key=self.key,
            domain=self.network.domain("JobMarket"),
            seats=seats,
            quorum=roster.job(job_id).quorum,
            shapes=frame_shapes(spec),
            state_dir=self.settings.home / "worker" / roster.client.label,
            cheque_path=cheque_path(self.settings.home, roster.client.label, job_id, slot.account),
            allowance=lambda: roster.client.escrow.allowance(job_id),
            passes_a_step=_most_passes(spec, len(seats)),
            is_over=lambda: _is_over(roster, job_id),
        )

        def endpoint_of(account: str) -> str | None:
            """Called only while that seat is not connected."""
            if time.monotonic() - self._looked > POLL_SECONDS:
                self._looked = time.monotonic()
                try:
                    self.endpoints.update(roster.endpoints(job_id, seats))
                except ChainUnavailable as error:
                    log.warning("%s", error)
            return self.endpoints.get(account)

        runner = self.make_runner(config, stage, stages, job_id)
        self.worker = self.make_worker(context, runner, endpoint_of, (flat, encoded_hash(encode(flat))))
        if self.stopping.is_set():
            return INTERRUPTED
        self.say(f"serving stage {stage} of job {job_id}: {flat.numel():,} trained parameters; Ctrl-C leaves in order")
        del flat  # the stage has its own copy
        self.worker.run()
        if self.worker.finished:
            self.say("the job is finished")
            return 0
        self.say(f"stopped: {self.worker.reason}; the slot stays ours: start again to go on, or `sentinel slot exit`")
        return INTERRUPTED

    def _acquitted(
        self, client: ChainClient, coordinator: CoordinatorClient, job_id: int, slot: SlotInfo, error: Fatal
    ) -> bool:
        """Whether a worker that was sent away for a violation may come back."""
        if not self.options.appeal or self.worker is None or self.worker.reason != "quarantined":
            return False
        self.say(f"{error}; looking at the evidence")
        if not Appeals(client, coordinator, self.say).is_acquitted(job_id, slot, self.stopping):
            return False
        self.say("acquitted: back to work")
        return True

    # ---- after

    def _secure_pay(self, cashier: Cashier, job_id: int) -> None:
        """A worker that leaves may not be back before the job stops taking records."""
        name = self.options.name
        try:
            cashier.post()
        except SentinelError as error:
            self.say(f"the last cheque is not posted, so claim its pay soon: {error}")
        self.say(
            f"job {job_id} is not over yet. Get your pay with `sentinel pay claim {name}`. Until then, "
            f"`sentinel job watch {job_id} --complain {name}` protects it from false records"
        )

    def _leave(self, client: ChainClient, job_id: int, slot: SlotInfo, paying: threading.Thread) -> None:
        """Get the lock and the rest of the pay where that takes seconds (local networks); else say when and how."""

        def release() -> bool:
            return attempt(client.market.release_slot, job_id, slot.slot, slot.nonce)

        if until(release, 1.0, seconds=PATIENCE_SECONDS, stopping=self.stopping):
            self.say(f"slot {slot.slot} is released; its stake is free")
        else:
            self.say(f"the stake of slot {slot.slot} is free after the evidence tail: `sentinel slot release`")
        paying.join(0 if self.stopping.is_set() else PATIENCE_SECONDS)


def _is_over(roster: ChainRoster, job_id: int) -> bool:
    """Whether the chain says that nobody computes for a job any more; not while it does not answer."""
    try:
        return roster.job(job_id).state in {"closing", "settled", "cancelled"}
    except SentinelError as error:
        log.warning("whether job %d goes on is not known: %s", job_id, error)
        return False


def _most_passes(spec: JobSpec, num_seats: int) -> int:
    """Several times what a seat can need of a worker in one step: every pass of its microbatches made again by
    every replica, and that for some sums that are dropped."""
    microbatches = -(-spec.training.microbatches // num_seats)
    return MADE_AGAIN * (5 + spec.parallelism.replicas) * microbatches


def _open_jobs(client: ChainClient, wait: bool) -> list[int]:
    """Jobs with a vacant slot, or one of this worker's, newest first; with ``wait``, all that run if there is none."""
    running = [n for n in range(client.market.job_count(), 0, -1) if client.market.job(n).state in {"open", "active"}]
    free = [
        job_id
        for job_id in running
        if any(slot.state == "vacant" or slot.hot_key == client.address for slot in client.market.slots(job_id))
    ]
    return free or (running if wait else [])
