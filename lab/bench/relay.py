"""How much CPU does the relay take for a tensor, and does every tensor arrive although a coordinator is killed?

176 scripted members, 11 stages by 16 replicas, hold the slots of a job on a real chain. They compute nothing, and pass
tensors of 0.5 MB forward and backward over loopback, without TLS. Each receiver compares the bytes. With two
coordinator processes, neighbours use different ones, and a member turns to the other after a failed request.

The control has two coordinators that each keep their own relay in memory.
"""

import argparse
import os
import secrets
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import httpx
import psutil

from lab.harness.tables import print_table
from sentinel_market.engine.config.boundaries import Direction
from sentinel_market.network.testnet.process import HOST
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.relay import TensorKey
from sentinel_market.protocol.rounds import ReplicaPlan, plan_round
from sentinel_market.utils.errors import CoordinatorUnavailableError
from testbed.jobs_on_chain import accept_job
from testbed.localnet import Party, TestNetwork, run_localnet
from testbed.ports import find_free_port
from testbed.servers import Valkey, run_server
from testbed.small_job import DIGEST, make_spec, make_terms

STAGES: Final = 11
TENSOR_BYTES: Final = 500_000
PAPER_TENSORS_PER_SECOND: Final = 1100
_STEPS: Final = 4
_MICROBATCHES: Final = 4
_POLL_SECONDS: Final = 5
_FILLER: Final = secrets.token_bytes(TENSOR_BYTES)


class Case(NamedTuple):
    name: str
    num_coordinators: int
    has_valkey: bool
    max_seconds: int = 600


CASES: Final = (
    Case("memory", 1, has_valkey=False),
    Case("Valkey, one coordinator killed", 2, has_valkey=True),
    Case("control: two memories", 2, has_valkey=False, max_seconds=20),
)


@dataclass(frozen=True, kw_only=True)
class Swarm:
    """A job in its first round. `workers[N]` holds slot N."""

    net: TestNetwork
    job_id: str
    spec: JobSpec
    submitter: Party
    workers: Sequence[Party]
    replicas: Sequence[ReplicaPlan]

    def connect(self, party: Party, url: str) -> CoordinatorClient:
        return CoordinatorClient(url, self.net.reader.domain, party.key, account=party.account)


def post_swarm(net: TestNetwork, num_replicas: int) -> Swarm:
    """Post a job, fill its slots, and record the roster."""
    model = replace(make_spec().model, num_layers=STAGES, seq_len=512, dim=256)
    spec = make_spec(
        stages=STAGES,
        replicas=num_replicas,
        model=model,
        steps=1000,
        local_steps=_STEPS,
        batch_size=_MICROBATCHES,
        microbatch_size=1,
    )
    submitter, verifier, deployment = net.party(), net.verifier(), net.reader.deployment
    workers = [net.party(2 * deployment.min_stake) for _ in range(spec.num_slots)]
    terms = make_terms(
        spec,
        verifier=verifier.account,
        deadline=net.reader.head_time() + 7200,
        stake=deployment.min_stake,
        deposit=deployment.min_deposit,
    )
    job_id = submitter.cold_chain.market.post_job(terms, secrets.token_bytes(32))
    acceptance = accept_job(job_id, verifier)
    roster = tuple(worker.chain.market.claim_slot(job_id, slot, worker.account) for slot, worker in enumerate(workers))
    record = replace(acceptance, parent=acceptance.digest(), checkpoint=DIGEST, roster=roster)
    verifier.chain.market.close_round(record)
    replicas = plan_round(job_id, spec, record, record.digest()).replicas
    return Swarm(net=net, job_id=job_id, spec=spec, submitter=submitter, workers=workers, replicas=replicas)


@contextmanager
def run_coordinator(swarm: Swarm, folder: Path, valkey: Valkey | None) -> Iterator[tuple[str, subprocess.Popen[bytes]]]:
    """Start `sentinel run coordinator`, and give it the job's file. Yield its URL and its process."""
    folder.mkdir()
    swarm.net.network.save(folder / "network.json")
    port = find_free_port()
    url = f"http://{HOST}:{port}"

    def is_ready() -> bool:
        with suppress(httpx.TransportError):
            return httpx.get(f"{url}/healthz", trust_env=False, timeout=60).is_success
        return False

    program = "from sentinel_market.cli.main import main; main()"
    command = [sys.executable, "-c", program, "run", "coordinator", f"--port={port}"]
    variables = {name: value for name, value in os.environ.items() if not name.startswith("SENTINEL_")}
    variables |= {"SENTINEL_HOME": str(folder), "SENTINEL_RELAY": valkey.url if valkey else ""}
    with run_server(command, folder / "log", is_ready, env=variables) as process:
        with closing(swarm.connect(swarm.submitter, url)) as client:
            client.put_job_file(swarm.job_id, swarm.spec.to_bytes())
        yield url, process


def make_tensor(key: TensorKey) -> bytes:
    name = repr(key).encode()
    return name + _FILLER[len(name) :]


class Member:
    """One stage of one replica. `arrived` has the keys whose bytes were right."""

    def __init__(self, job_id: str, run: str, stage: int, clients: list[CoordinatorClient]) -> None:
        self.arrived: list[TensorKey] = []
        self.num_failures = 0
        self._job_id = job_id
        self._run = run
        self._stage = stage
        self._clients = clients

    def play(self, is_over: threading.Event) -> None:
        """Pass on all tensors of the round, unless `is_over` is set first."""
        passes: list[tuple[Direction, int]] = [("forward", self._stage - 1), ("backward", self._stage + 1)]
        for cursor in range(_STEPS):
            for direction, source in passes:
                for microbatch in range(_MICROBATCHES):
                    output = TensorKey(self._run, cursor, self._stage, direction, microbatch)
                    if source in range(STAGES):
                        self._repeat(partial(self._get, output._replace(stage=source)), is_over)
                    if output.receiver in range(STAGES):
                        self._repeat(partial(self._put, output), is_over)

    def _repeat(self, request: Callable[[CoordinatorClient], bool], is_over: threading.Event) -> None:
        while not is_over.is_set():
            try:
                if request(self._clients[(self._stage + self.num_failures) % len(self._clients)]):
                    return
            except CoordinatorUnavailableError:
                self.num_failures += 1
                is_over.wait(0.1)

    def _put(self, key: TensorKey, client: CoordinatorClient) -> bool:
        client.put_tensor(self._job_id, key, make_tensor(key))
        return True

    def _get(self, key: TensorKey, client: CoordinatorClient) -> bool:
        data = client.get_tensor(self._job_id, key, max_bytes=TENSOR_BYTES, wait=_POLL_SECONDS)
        if data == make_tensor(key):
            self.arrived.append(key)
        return data is not None


def read_cpu_seconds(process: subprocess.Popen[bytes]) -> float:
    """Return a process's CPU time. A killed process keeps that until it is reaped."""
    times = psutil.Process(process.pid).cpu_times()
    return float(times.user + times.system)


def measure(swarm: Swarm, case: Case, folder: Path) -> list[object]:
    """Play one round, and return a row of the table."""
    folder.mkdir()
    num_tensors = len(swarm.replicas) * 2 * (STAGES - 1) * _STEPS * _MICROBATCHES
    with ExitStack() as stack:
        valkey = stack.enter_context(closing(Valkey(folder))) if case.has_valkey else None
        coordinators = dict(
            stack.enter_context(run_coordinator(swarm, folder / str(index), valkey))
            for index in range(case.num_coordinators)
        )
        members = []
        for slot, worker in enumerate(swarm.workers):
            run = swarm.replicas[slot // STAGES].run
            clients = [stack.enter_context(closing(swarm.connect(worker, url))) for url in coordinators]
            for client in clients:  # A coordinator reads a member's lease from the chain only once.
                client.get_relay_digests(swarm.job_id, run, 0)
            members.append(Member(swarm.job_id, run, slot % STAGES, clients))

        processes = [*coordinators.values(), *([valkey.process] if valkey else [])]
        before = [read_cpu_seconds(process) for process in processes]
        is_over, deadline = threading.Event(), time.monotonic() + case.max_seconds
        with ThreadPoolExecutor(len(members)) as threads:
            plays = [threads.submit(member.play, is_over) for member in members]
            while not all(play.done() for play in plays) and time.monotonic() < deadline:
                if valkey and 2 * sum(len(member.arrived) for member in members) >= num_tensors:
                    psutil.Process(processes[0].pid).kill()
                time.sleep(0.1)
            is_over.set()
        for play in plays:
            play.result()
        seconds = [read_cpu_seconds(process) - start for process, start in zip(processes, before, strict=True)]

    num_arrived = sum(len(member.arrived) for member in members)
    row: list[object] = [case.name, f"{num_arrived} of {num_tensors}", sum(member.num_failures for member in members)]
    if num_arrived < num_tensors:
        return [*row, "", "", ""]
    coordinator_ms = 1000 * sum(seconds[: case.num_coordinators]) / num_tensors
    valkey_ms = 1000 * sum(seconds[case.num_coordinators :]) / num_tensors
    cores = [f"{ms * PAPER_TENSORS_PER_SECOND / 1000:.1f}" for ms in (coordinator_ms, valkey_ms)]
    return [*row, f"{coordinator_ms:.2f}", f"{valkey_ms:.2f}", " + ".join(cores)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--replicas", type=int, choices=range(1, 17), default=16, metavar="1..16")
    options = parser.parse_args()
    header = ["store", "tensors arrived", "failed requests", "coordinators, ms", "Valkey, ms", "the paper's job, cores"]
    with tempfile.TemporaryDirectory() as name, run_localnet(Path(name)) as localnet:
        swarm = post_swarm(localnet.deploy(acceptance_period=3600), options.replicas)
        print_table(header, (measure(swarm, case, Path(name) / str(index)) for index, case in enumerate(CASES)))


if __name__ == "__main__":
    main()
