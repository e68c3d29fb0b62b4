"""`sentinel verifier start`: from a keystore to a seat that drives, checks and earns."""

from __future__ import annotations

import asyncio
import ipaddress
import json
import logging
import os
import signal
import time
from collections.abc import Callable, Container
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar
from urllib.parse import urlsplit

import torch

from sentinel_market.cashing import Cashier, cheque_path
from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.duties import JOB_OVER, attempt, release_seat, settle_job
from sentinel_market.chain.job_ports import ChainRoster, key_in_use
from sentinel_market.chain.network import Network, network_in_use
from sentinel_market.chain.seat_registry import ENDPOINT
from sentinel_market.chain.signing import HotKey
from sentinel_market.check.policy import check_policy
from sentinel_market.config import Settings
from sentinel_market.court.appeals import Appeals
from sentinel_market.court.record_watch import RecordWatch
from sentinel_market.data.corpus import Corpus
from sentinel_market.data.job_data import fetch_corpus
from sentinel_market.data.job_start import StartBlobs, fetch_start
from sentinel_market.domain.job_spec import JobSpec
from sentinel_market.domain.quote import require_budget
from sentinel_market.errors import ConfigError, Fatal, Recoverable, Rejected, SentinelError, UserError
from sentinel_market.heap import keep_buffers
from sentinel_market.keys.keystore import Keystore
from sentinel_market.models.base import missing_base_bytes, require_base, store_folder
from sentinel_market.models.device import use_device
from sentinel_market.models.jobs import require_trainable, seat_bytes
from sentinel_market.ports import JobInfo, SeatInfo
from sentinel_market.readiness import require_ready
from sentinel_market.waiting import cycle, until_async
from sentinel_market.wire import relay_pb2 as pb
from sentinel_market.wire.http_client import CoordinatorClient
from verifier.agreement.consensus import NoHonestQuorum
from verifier.agreement.log import Log
from verifier.cases.own_cases import OWN_CASE, own_cases
from verifier.context import SeatContext
from verifier.links.file_server import FileServer, bundles_in, stored_job
from verifier.links.worker_server import listen
from verifier.reporting.event_log import SeatEvents
from verifier.seat import Outside, Seat, stop_reason
from verifier.seat_application import Candidate
from verifier.tasks import Tasks

log = logging.getLogger("verifier")

_T = TypeVar("_T")
POLL_SECONDS = 0.5
ENDPOINT_SECONDS = 1.0
JOB_SECONDS = 2.0
"""Between two looks for a job with a free seat."""
COMPLETE = frozenset({"NoSeatLeft", "TooLate", "WrongJobState"})
"""Nobody can take a seat of this job any more."""
SETTLE_SECONDS = 0.7
SETTLE_PATIENCE_SECONDS = 120
SERVING_SECONDS = 60.0
"""Between two looks at a job whose evidence is all that this program still serves."""
_LATER = "`sentinel pay claim` draws the pay; `sentinel job settle` and `sentinel seat release` free the stake"


@dataclass(frozen=True, kw_only=True)
class VerifierOptions:
    """What the command line says. ``listen``: host:port to bind; port 0 takes a free one. ``public``: what workers
    dial, where it differs. ``job_id`` None: the running job in which it has a seat, or else the newest one with a free
    seat. ``appeal`` where others convict
    this verifier and the evidence does not."""

    name: str
    job_id: int | None = None
    listen: str = "127.0.0.1:0"
    public: str | None = None
    appeal: bool = True
    device: str = "cpu"


def main(
    settings: Settings,
    password: str,
    options: VerifierOptions,
    say: Callable[[str], None],
    make_seat: Callable[..., Seat] = Seat,
) -> int:
    """Run until the job is settled or a signal comes; returns the exit code. Raises SentinelError.

    ``say`` shows one line to the user. ``make_seat`` is called with the arguments of ``Seat``.
    """
    torch.set_num_threads(1)
    use_device(options.device)
    keep_buffers()
    network = network_in_use(settings)
    check_dialable(options, network)
    store = Keystore(settings.keys_dir)
    keys, bound = list(store.hot_keys(options.name)), None
    if len(keys) > 1:
        reader = ChainClient.connect(network)
        bound = key_in_use(reader, keys, options.job_id, seats=True)
    with store.use_hot(options.name, password, bound) as key:
        return asyncio.run(_Agent(settings, network, key, options, say, make_seat).run())


@dataclass(frozen=True, kw_only=True)
class _Place:
    """A seat that this program holds, and what it works with there. ``home``: the seat's own folder."""

    client: ChainClient
    roster: ChainRoster
    coordinator: CoordinatorClient
    job: JobInfo
    spec: JobSpec
    corpus: Corpus
    start: StartBlobs
    seat: SeatInfo
    home: Path
    events: SeatEvents


class _Agent:
    def __init__(
        self,
        settings: Settings,
        network: Network,
        key: HotKey,
        options: VerifierOptions,
        say: Callable[[str], None],
        make_seat: Callable[..., Seat],
    ) -> None:
        self.settings, self.network, self.key, self.options, self.say = settings, network, key, options, say
        self.make_seat = make_seat
        self.address = _split(options.listen)
        self.endpoints: dict[str, str] = {}
        self.accused = False
        """A quorum of the others has found this seat at fault in what the court judges."""

    async def run(self) -> int:
        self.server, self.port = listen(*self.address)  # held from here on: a seat without its port would be lost
        # Calls that wait for the chain hold a thread each. The steps must still find one.
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(32))
        client = await asyncio.to_thread(
            ChainClient.connect, self.network, key=self.key, journal_dir=self.settings.journal_dir
        )
        roster = ChainRoster(client)
        if task := asyncio.current_task():  # the program cannot end while a thread waits
            task.add_done_callback(lambda _: client.stop_waiting())
        url = self.network.require_coordinator()
        with CoordinatorClient(
            url,
            signer=self.key.sign,
            chain_id=self.network.chain_id,
            market=self.network.contracts["JobMarket"],
            timeout=60.0,
        ) as coordinator:
            work = asyncio.create_task(self._hold(await self._find_place(client, roster, coordinator)))
            loop = asyncio.get_running_loop()
            for number in (signal.SIGTERM, signal.SIGINT):
                loop.add_signal_handler(number, work.cancel)
            try:
                return await work
            except asyncio.CancelledError:
                self.say("stopped; the seat stays taken: start again to go on serving it")
                return 130

    async def _find_place(self, client: ChainClient, roster: ChainRoster, coordinator: CoordinatorClient) -> _Place:
        """A seat of the job that was asked for, or else of the newest one that can be served here, now or later."""
        passed: dict[int, UserError] = {}
        waits = False
        newest = partial(asyncio.to_thread, partial(_newest_job, client, passed, self.settings.home))
        while True:
            job_id = self.options.job_id or await (until_async(newest, JOB_SECONDS) if waits else newest())
            if job_id is None:
                nothing = "no job on this chain has a free verifier seat now; see `sentinel job list`. "
                nothing += f"After a job that has ended: {_LATER}"
                raise next(iter(passed.values()), ConfigError(nothing))
            try:
                return await self._take_place(client, roster, coordinator, job_id)
            except Recoverable as error:
                if not waits and await asyncio.to_thread(roster.held_seat, job_id) is None:
                    raise
                log.warning("%s; trying again", error)
                await asyncio.sleep(JOB_SECONDS)
            except UserError as error:
                if self.options.job_id is not None:
                    raise
                if isinstance(error, Rejected) and error.name in COMPLETE:
                    waits = True
                    self.say(f"{error}; waiting for the next job with a free seat, Ctrl-C ends that")
                else:  # anybody can post a job that nobody can serve
                    passed[job_id] = error
                    self.say(f"job {job_id} is passed over: {error}")

    async def _take_place(
        self, client: ChainClient, roster: ChainRoster, coordinator: CoordinatorClient, job_id: int
    ) -> _Place:
        job = roster.job(job_id)
        held = await asyncio.to_thread(roster.held_seat, job_id)
        # A coordinator that hides the job must not keep a seat from coming back to serve its evidence.
        stored = None
        if held is not None:
            stored = await asyncio.to_thread(
                stored_job, _seat_home(self.settings.home, client, job_id, held.index), job.spec_digest
            )
        spec = stored[0] if stored else coordinator.spec(job.spec_digest)
        await asyncio.to_thread(client.market.require_terms, job_id, spec)
        await asyncio.to_thread(self._get_ready, roster, coordinator, job_id, spec, held)
        corpus = stored[1] if stored else await asyncio.to_thread(fetch_corpus, spec, coordinator)
        start = await asyncio.to_thread(fetch_start, spec, coordinator)
        # No run begins before all seats are taken. Until then, this seat cannot have signed anything.
        nothing_signed = len(await asyncio.to_thread(roster.seats, job_id)) < job.num_seats
        seat = await self._take_seat(roster, job_id)
        home = _seat_home(self.settings.home, client, job_id, seat.index)
        if nothing_signed:
            with closing(Log(home)) as new_log:
                new_log.set_complete_from(0)
        return _Place(
            client=client,
            roster=roster,
            coordinator=coordinator,
            job=job,
            spec=spec,
            corpus=corpus,
            start=start,
            seat=seat,
            home=home,
            events=SeatEvents(home / "events.jsonl", coordinator, job_id),
        )

    def _get_ready(
        self, roster: ChainRoster, coordinator: CoordinatorClient, job_id: int, spec: JobSpec, held: SeatInfo | None
    ) -> None:
        """Before stake is locked: check this machine, and fetch the job's base. Raises ConfigError."""
        require_trainable(spec)
        require_budget(spec, roster.client.params.get(roster.client.market.job(job_id).params_version).fee_bps)
        if held is None:
            memory, size = seat_bytes(spec)
            disk = {self.settings.home: size, store_folder(): size + missing_base_bytes(spec.model)}
            require_ready(roster, coordinator, job_id, memory, disk, committees=self.settings.committees, seat=True)
        require_base(spec.model)

    async def _take_seat(self, roster: ChainRoster, job_id: int) -> SeatInfo:
        held = await asyncio.to_thread(roster.held_seat, job_id)
        if held is not None:
            self.say(f"seat {held.index} of job {job_id} is ours already")
            return held
        candidate = Candidate(roster, job_id, self.say)

        async def look() -> SeatInfo | None:  # a seat whose taking came to no end may be ours since
            return await asyncio.to_thread(lambda: roster.held_seat(job_id) or candidate.step())

        seat = await until_async(look, POLL_SECONDS)
        self.say(f"took seat {seat.index} of job {job_id}")
        return seat

    async def _hold(self, place: _Place) -> int:
        """Serve in a seat, and look after cases against it for as long."""

        def say(text: str) -> None:
            self.say(text)
            place.events.seat({"kind": OWN_CASE, "said": text})

        try:
            if not self.options.appeal:
                return await self._work(place)
            look = partial(Appeals(place.client, place.coordinator, say).look, place.seat.account)
            async with own_cases(look, self.say, lambda: self.accused):
                return await self._work(place)
        finally:
            await asyncio.to_thread(place.events.close)

    async def _work(self, place: _Place) -> int:
        client, roster, coordinator, job, spec = place.client, place.roster, place.coordinator, place.job, place.spec
        job_id, mine = job.job_id, place.seat
        seats = await self._wait_for(
            "seats", job_id, roster, lambda: roster.seats(job_id), lambda found: len(found) == job.num_seats
        )
        if mine not in seats:
            raise Fatal(
                f"seat {mine.index} of job {job_id} is not ours any more: it was left. Start again to apply anew"
            )
        slots = await asyncio.to_thread(roster.confirmed_slots, job_id)
        context = SeatContext(
            job_id=job_id,
            spec=spec,
            key=self.key,
            deployment=roster.deployment(),
            seats=tuple(seats),
            slots={slot.slot: slot for slot in slots},
            quorum=job.quorum,
            me=mine.index,
            policy=check_policy(spec),
            start=place.start,
        )
        outside = Outside(
            slots=roster,
            court=roster,
            escrow=roster,
            blobs=coordinator,
            events=place.events,
            cheque_path=cheque_path(self.settings.home, client.label, job_id, mine.account),
        )
        seat = self.make_seat(
            context,
            place.corpus,
            outside,
            self.endpoints.get,
            place.home,
            lambda: {slot.slot: slot for slot in roster.confirmed_slots(job_id)},
        )
        await seat.start(self.server, self.port)
        announced = self.options.public or f"{self.options.listen.rpartition(':')[0]}:{self.port}"
        await until_async(partial(asyncio.to_thread, _announce, client, job_id, mine.index, announced), POLL_SECONDS)
        self.say(f"seat {mine.index} listens on {announced}")
        if seat.consensus.votes_from is None:
            self.say(
                f"{seat.consensus.log.path} was missing, so this seat votes only after the others have done two steps"
            )
        elif seat.step:
            self.say(f"going on from step {seat.step}")
        paid = asyncio.create_task(self._watch_pay(place, outside.cheque_path))
        beside = Tasks()
        beside.start(self._follow_endpoints(roster, seat))
        try:
            if seat.step == 0 and not seat.consensus.abstains:
                await self._before_first_step(place, seat)
            await seat.run()
        except SentinelError as error:
            self.accused = seat.audits.record.proven_lie(mine.account) is not None
            await seat.stop("stopped", str(error), end_cases=isinstance(error, NoHonestQuorum))
            _write_costs(place.home, seat)
            if isinstance(error, NoHonestQuorum):
                await asyncio.to_thread(self._request_close, client, job_id, mine.index)
            raise
        except asyncio.CancelledError:
            await seat.stop("paused", f"seat {mine.index} was stopped")
            raise
        finally:
            beside.cancel()
        state = seat.consensus.state
        trained = state.trained == spec.training.steps
        await seat.stop("finished", f"job {job_id} is {'finished' if trained else 'closed'}")
        _write_costs(place.home, seat)
        self.say(f"job {job_id} is {'trained' if trained else 'closed'}; waiting for its settlement on chain")
        await self._settle(client, job_id, mine.index, paid, seat.files)
        if state.stop is not None and state.stop.reason != pb.Stop.CLOSED:
            raise Fatal(f"training stopped after {state.trained} steps: {stop_reason(state)}")
        return 0

    async def _before_first_step(self, place: _Place, seat: Seat) -> None:
        """Store data and first weights again under this seat's signature, because the coordinator may forget what
        others store. Arbitrators need the data, and late workers the weights. Then wait for a worker in each stage."""
        job, c = place.job, seat.context
        blobs = [place.corpus.to_bytes()]
        for stage, digest in enumerate(place.spec.start.weights.split()):
            if c.me in c.keepers(stage, range(len(c.seats))):
                blobs.append(bytes(place.start[digest]))
        for blob in blobs:
            await until_async(
                partial(asyncio.to_thread, place.coordinator.put, blob), JOB_SECONDS, trouble=(Recoverable,)
            )
        covered = partial(_stages_covered, place.roster, job.job_id, job.replicas)
        await self._wait_for("slots", job.job_id, place.roster, covered, lambda stages: stages == job.stages)
        await seat.holders.refresh()

    async def _watch_pay(self, place: _Place, path: Path) -> None:
        """Draw this seat's pay, and complain of false records, until the job is over and all is drawn."""
        client, job_id, account = place.client, place.job.job_id, place.seat.account

        def make() -> tuple[Cashier, RecordWatch]:  # both read the chain
            cashier = Cashier(client, job_id, account, path, self.say)
            return cashier, RecordWatch(client, job_id, place.spec, account, self.say, path)

        cashier, records = await until_async(partial(asyncio.to_thread, make), POLL_SECONDS)
        while not await asyncio.to_thread(cycle, [cashier.look]):
            await asyncio.to_thread(cycle, [records.look])
            await asyncio.sleep(cashier.pause)

    def _request_close(self, client: ChainClient, job_id: int, seat: int) -> None:
        """The run cannot go on. Without a close, all stakes stay locked until the job's deadline."""
        name = self.options.name
        try:
            if client.market.job(job_id).state == "active" and not client.market.closes_at(job_id):
                client.market.request_close(job_id, seat)
                self.say(f"requested to close job {job_id}")
        except (SentinelError, OSError) as error:
            self.say(f"could not request to close job {job_id}: {error}. Later: `sentinel job close {name} {job_id}`")
        self.say(f"when job {job_id} is closed: {_LATER}")
        self.say(f"until then, `sentinel job watch {job_id} --complain {name}` protects your pay from false records")

    async def _wait_for(
        self, what: str, job_id: int, roster: ChainRoster, read: Callable[[], _T], enough: Callable[[_T], bool]
    ) -> _T:
        told = time.monotonic()

        async def look() -> _T | None:
            nonlocal told
            if time.monotonic() - told > 10:
                self.say(f"waiting for {what} of job {job_id}")
                told = time.monotonic()
            found = await asyncio.to_thread(read)
            if enough(found):
                return found
            await asyncio.to_thread(roster.require_to_come, job_id)
            return None

        # Others wait for this seat: it does not go because a node was away.
        return await until_async(look, POLL_SECONDS)

    async def _follow_endpoints(self, roster: ChainRoster, seat: Seat) -> None:
        """Read the endpoints while a seat is not found: it may have come back at another address."""
        c = seat.context

        async def look() -> None:
            if seat.peers.unreached:
                self.endpoints.update(await asyncio.to_thread(roster.endpoints, c.job_id, c.seats))

        await until_async(look, ENDPOINT_SECONDS)

    async def _settle(
        self, client: ChainClient, job_id: int, seat: int, paid: asyncio.Task[None], files: FileServer
    ) -> None:
        """Push the job to Settled, and get the pay and the seat's lock. A seat with evidence waits as long as that
        takes, because its vote can be filed after the run. Any other seat says what to do later."""

        def look() -> bool:
            return settle_job(client, job_id) and paid.done() and attempt(release_seat, client, job_id, seat)

        wait = partial(until_async, partial(asyncio.to_thread, look))
        if bundles_in(files.home):
            async with files.serve_files_only(self.address[0], self.port):
                self.say(f"serving evidence until job {job_id} is settled; Ctrl-C ends that, and puts bonds at risk")
                settled = await wait(SETTLE_SECONDS, seconds=SETTLE_PATIENCE_SECONDS) or await wait(SERVING_SECONDS)
        else:
            settled = await wait(SETTLE_SECONDS, seconds=SETTLE_PATIENCE_SECONDS)
        if settled:
            self.say(f"job {job_id} is settled; seat {seat} is released, its stake is free")
        else:
            self.say(f"job {job_id} is not settled yet; that waits for its evidence tail and its cases. Then: {_LATER}")


def _announce(client: ChainClient, job_id: int, seat: int, endpoint: str) -> bool:
    """Send a transaction unless the chain has this endpoint. Returns True, which ends the caller's retries."""
    if client.seats.endpoints(job_id).get(seat) != endpoint:
        client.seats.announce(job_id, seat, endpoint)
    return True


def _stages_covered(roster: ChainRoster, job_id: int, replicas: int) -> int:
    return len({slot.slot // replicas for slot in roster.confirmed_slots(job_id) if int(slot.hot_key, 16)})


def _seat_home(home: Path, client: ChainClient, job_id: int, seat: int) -> Path:
    # Another deployment has a job 1, too: what was signed there must neither stop this seat nor be lost.
    return home / "verifier" / f"job-{job_id}-seat-{seat}-{client.label}"


def _newest_job(client: ChainClient, passed: Container[int], home: Path) -> int | None:
    """The newest job that needs this key's seat: it runs, or the seat has evidence to serve. Else the newest with a
    seat that can still be taken. Else one that ended while this verifier was away, and is not settled yet."""
    now, free, ended = client.now(), [], []
    for job_id in range(client.market.job_count(), 0, -1):
        if job_id in passed or (job := client.market.job(job_id)).state in JOB_OVER:
            continue
        if own := [seat for seat in client.seats.of_job(job_id) if seat.hot_key == client.address]:
            if job.state != "closing" or bundles_in(_seat_home(home, client, job_id, own[0].index)):
                return job_id
            ended.append(job_id)
        elif job.state != "closing" and now < job.claim_deadline and job.seats_taken < job.num_seats:
            free.append(job_id)
    return max(free or ended, default=None)


def check_dialable(options: VerifierOptions, network: Network) -> None:
    """ConfigError where nobody on another machine could dial what this seat would announce: it would hold a seat, with
    its stake, of a run that never begins. A network whose coordinator is on this machine is taken to be all here."""
    option, at = ("--listen", options.listen) if options.public is None else ("--public", options.public)
    host, port = _split(at, option)
    if not ENDPOINT.fullmatch(at):
        raise ConfigError(f"{option} {at!r} is no plain host name or IP address with a port, such as seat.example:7001")
    if network.local or _only_here(urlsplit(network.coordinator or "").hostname or ""):
        return
    if _only_here(host) or (option == "--public" and port == 0):
        raise ConfigError(
            f"nobody on another machine can dial {option} {at}: listen with --listen 0.0.0.0:7001, let that port "
            "through firewall and router, and give --public HOST:7001, the address at which others reach this machine"
        )


def _only_here(host: str) -> bool:
    try:
        found = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return found.is_loopback or found.is_unspecified


def _split(listen: str, option: str = "--listen") -> tuple[str, int]:
    host, _, port = listen.rpartition(":")
    if not host or not port.isdigit() or int(port) > 65535:
        raise ConfigError(f"{option} {listen!r} is not HOST:PORT, for example 127.0.0.1:7000")
    return host.strip("[]"), int(port)


def _write_costs(home: Path, seat: Seat) -> None:
    """CPU seconds, for the share of verification in summary.json."""
    costs = {
        "process": time.process_time(),
        "sections": seat.meter.seconds,
        "replays": seat.driver.replay_micros / 1e6,
        "workers": [
            {"id": f"{slot}-{session}", "process": process / 1e6, "overhead": overhead / 1e6}
            for (slot, session), (process, overhead) in seat.reporter.worker_costs.items()
        ],
        "pid": os.getpid(),
    }
    with suppress(OSError):  # a full disk must not keep this seat from its pay
        (home / "costs.json").write_text(json.dumps(costs))
