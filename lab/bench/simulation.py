"""Parties without a model, which put the load of real ones on a coordinator with TLS.

They run the programs' own sessions, statuses, listings and long polls, and read the chain through the coordinator. Only
their tensors are random bytes. The chain has a block every two seconds.
"""

from __future__ import annotations

import contextlib
import random
import secrets
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any, TypeVar
from unittest import mock

import httpx
import numpy as np
import psutil
import psycopg
import safetensors.numpy
from prometheus_client.parser import text_string_to_metric_families

from lab.harness.hardhat import start_hardhat_node
from lab.harness.local_chain import LocalChain
from lab.harness.ports import find_free_port
from sentinel_market.network.chain import reader
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.chain.logs import LogReader
from sentinel_market.network.connect import connect_coordinator
from sentinel_market.network.hosting.certificate import leaf_certificate, make_certificate
from sentinel_market.network.manifest import Network
from sentinel_market.network.testnet.process import HOST, ServerProcess, wait_until_ready
from sentinel_market.network.transport.health import find_coordinator_problem
from sentinel_market.network.transport.tls import client_context
from sentinel_market.node.discovery import ListingHeartbeat, OpenJobsPoller
from sentinel_market.node.maintenance import collect_money
from sentinel_market.node.participant import Participant
from sentinel_market.node.policy import JobPolicy
from sentinel_market.node.presence import Presence
from sentinel_market.node.session import JobSession
from sentinel_market.protocol import messages
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.listing import ListedRole, Machine
from sentinel_market.protocol.market import GAP, NO_CHECKPOINT, Domain, Lease, LeaseId, RoundRecord, Terms
from sentinel_market.protocol.messages import TensorMessage, UpdateMessage
from sentinel_market.protocol.rounds import ReplicaResult, build_record
from sentinel_market.protocol.signing import SigningKey, keccak256
from sentinel_market.train.config.manifest import with_manifest
from sentinel_market.train.config.spec import (
    ComputeClass,
    DataSection,
    ModelSection,
    ParallelismSection,
    TrainingSection,
)
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.settings import environment_without_settings

M = TypeVar("M", UpdateMessage, TensorMessage)

BLOB_BYTES = 64 * 1024
BLOCK_SECONDS = 2
_DIGEST = "ab" * 32
_CLAIM = messages.ClaimDigests(**{field.name: _DIGEST for field in fields(messages.ClaimDigests)})
_RATES: dict[str, Any] = dict.fromkeys(("fp32_flops", "half_flops", "portable_flops", "uplink", "disk_speed"), 10**9)
_POLICY = JobPolicy(machine=Machine(device="cpu", gpu_bytes=0, host_bytes=10**10, disk_bytes=10**11, **_RATES))


@dataclass(frozen=True, kw_only=True)
class Load:
    """A coordinator's load. The bytes are those of the bodies, in both directions, by route."""

    seconds: float
    cpu_seconds: float
    database_seconds: float
    requests: Counter[str]
    traffic: Counter[str]

    def __sub__(self, earlier: Load) -> Load:
        return Load(**{name: value - getattr(earlier, name) for name, value in vars(self).items()})


@dataclass(frozen=True, kw_only=True)
class SimulatedJob:
    """A job on the chain whose slots are all claimed, and whose first round has begun."""

    id: str
    spec: JobSpec
    verifier: SigningKey
    workers: dict[LeaseId, SigningKey]


class Simulation:
    """A chain with the contracts, and coordinators on a given storage. Closing `stack` ends them.

    Args:
        storage: The values of SENTINEL_DATABASE and SENTINEL_BLOBS. PostgreSQL must run on this machine.
    """

    def __init__(self, stack: contextlib.ExitStack, storage: dict[str, str]) -> None:
        self._stack = stack
        self._storage = storage
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        port = find_free_port()
        stack.enter_context(start_hardhat_node(port, self._folder / "chain.log"))
        self._node = LocalChain([f"http://{HOST}:{port}"])
        pem = make_certificate()
        (self._folder / "tls.pem").write_bytes(pem)
        self._network = replace(
            self._node.deploy(), poll_seconds=BLOCK_SECONDS, certificate=leaf_certificate(pem), faucet=True
        )
        self._network.save(self._folder / "network.json")
        self._chain = ChainClient.connect(self._network)
        self._stake_storage = self._find_stake_storage()
        self._node.rpc("evm_setIntervalMining", 1000 * BLOCK_SECONDS)
        # A thousand parties would each check the deployment, parse the ABIs and scan the models, which takes minutes.
        stack.enter_context(mock.patch("sentinel_market.network.chain.client._require_deployment"))
        contracts = {name: self._chain.reader.get_contract(name) for name in self._network.contracts}
        stack.enter_context(
            mock.patch("sentinel_market.network.chain.reader.load_contract", lambda _, name, __: contracts[name])
        )
        stack.enter_context(mock.patch("sentinel_market.node.discovery.list_downloaded_models", list))
        _share_decoding(stack)
        sys.setswitchinterval(0.5)  # Otherwise each thread that waits for the GIL wakes every 5 ms.
        with psycopg.connect(storage["SENTINEL_DATABASE"]) as connection:
            self._postgres = psutil.Process(psutil.Process(connection.info.backend_pid).ppid())

    def start_coordinator(self) -> Network:
        """Start a coordinator, and return the network as its members see it."""
        port, pem = find_free_port(), self._folder / "tls.pem"
        network = self._network.served_at(f"https://{HOST}:{port}")
        command = [sys.executable, "-m", "sentinel_market", "run", "coordinator", f"--port={port}"]
        command += [f"--tls-certificate={pem}", f"--tls-key={pem}"]
        environment = {**environment_without_settings(), **self._storage, "SENTINEL_HOME": str(self._folder)}
        process = ServerProcess(command, log_file=self._folder / f"{port}.log", env=environment)
        self._stack.enter_context(
            wait_until_ready(
                process,
                lambda: not find_coordinator_problem(network.require_coordinator(), network.certificate),
                "coordinator",
            )
        )
        return network

    def read_load(self, network: Network) -> Load:
        """Return the totals of a coordinator, from its metrics."""
        url, tls = f"{network.coordinator}/metrics", client_context(network.certificate)
        families = text_string_to_metric_families(httpx.get(url, verify=tls, trust_env=False, timeout=60).text)
        cpu_seconds, requests, traffic = 0.0, Counter[str](), Counter[str]()
        for sample in (sample for family in families for sample in family.samples):
            route = sample.labels.get("route", "").replace("/jobs/{job}", "").lstrip("/").partition("/")[0]
            if sample.name == "process_cpu_seconds_total":
                cpu_seconds += sample.value
            elif route != "metrics" and sample.name == "sentinel_requests_total":
                requests[route] += int(sample.value)
            elif route != "metrics" and sample.name.endswith("_bytes_total"):
                traffic[route] += int(sample.value)
        database_seconds = 0.0
        for process in (self._postgres, *self._postgres.children()):
            with contextlib.suppress(psutil.NoSuchProcess):
                database_seconds += sum(process.cpu_times()[:4])
        return Load(
            seconds=time.monotonic(),
            cpu_seconds=cpu_seconds,
            database_seconds=database_seconds,
            requests=requests,
            traffic=traffic,
        )

    def await_deletions(self, job_ids: list[str]) -> None:
        """Wait until the coordinator has deleted the updates that a checkpoint has replaced."""
        query = "SELECT 1 FROM blobs WHERE job = ANY(%s) AND role = 'worker' LIMIT 1"
        with psycopg.connect(self._storage["SENTINEL_DATABASE"], autocommit=True) as connection:
            while connection.execute(query, [job_ids]).fetchone():
                time.sleep(0.5)

    def connect(self, network: Network, key: SigningKey) -> Participant:
        """Return a participant with its own connections."""
        chain = ChainClient.connect(network, key=key)
        coordinator = connect_coordinator(chain, key)
        directory = self._folder / key.address
        return Participant(chain=chain, coordinator=coordinator, key=key, account=key.address, directory=directory)

    def create_worker(self) -> SigningKey:
        """Return a new account with gas and stake. They are written into the node's state, which is fastest."""
        key = SigningKey(secrets.token_bytes(32))
        mapping, stake = self._stake_storage
        self._node.rpc("hardhat_setBalance", key.address, hex(10**20))
        self._node.rpc("hardhat_setStorageAt", self._chain.vault.address, _locate_stake(key.address, mapping), stake)
        return key

    def create_verifier(self) -> SigningKey:
        """Return a new account that is admitted."""
        key = self.create_worker()
        self._node.admit(self._network, key.address)
        return key

    def post_job(self, network: Network, *, stages: int, replicas: int, round_steps: int) -> SimulatedJob:
        """Post a job, let a new verifier accept it, let new workers claim its slots, and record their roster."""
        spec = _make_spec(stages=stages, replicas=replicas, round_steps=round_steps)
        submitter, verifier = self.create_worker(), self.create_verifier()
        self._node.fund(self._network, amounts={submitter.address: 10**24})
        chain = ChainClient.connect(self._network, key=submitter)
        terms = Terms(
            job_file=spec.digest(),
            stages=stages,
            replicas=replicas,
            steps=spec.training.steps,
            threshold=1,
            deadline=chain.head_time() + 86_400,
            auction_period=0,
            verifier_price=1,
            opening_price=1,
            highest_price=1,
            start_fee=0,
            storage_fee=0,
            stake=self._chain.deployment.min_stake,
            deposit=self._chain.deployment.min_deposit,
            verifiers=(verifier.address,),
        )
        job_id = chain.market.post_job(terms, secrets.token_bytes(32))
        with connect_coordinator(ChainClient.connect(network), submitter) as coordinator:
            coordinator.put_job_file(job_id, spec.to_bytes())

        def record(parent: str, roster: Sequence[LeaseId], checkpoint: str) -> str:
            empty: dict[str, Any] = {"work": (), "dropped": (), "cursors": (0,) * replicas, "last": False}
            record = RoundRecord(job=job_id, parent=parent, checkpoint=checkpoint, roster=tuple(roster), **empty)
            digest = chain.domain.record_digest(record)
            chain.market.close_round(record, [verifier.sign(bytes.fromhex(digest))])
            return digest

        acceptance = record(job_id, [GAP] * (stages * replicas), NO_CHECKPOINT)
        workers = {LeaseId(slot, 1): self.create_worker() for slot in range(stages * replicas)}
        for worker, key in workers.items():
            arguments = bytes.fromhex(f"{job_id}{worker.slot:064x}{key.address[2:]:0>64}")
            data = keccak256(b"claimSlot(bytes32,uint16,address)")[:4] + arguments
            claim = {"from": key.address, "to": chain.market.address, "data": f"0x{data.hex()}", "gas": hex(10**6)}
            self._node.rpc("hardhat_impersonateAccount", key.address)
            self._node.rpc("eth_sendTransaction", claim)
        record(acceptance, list(workers), _DIGEST)
        return SimulatedJob(id=job_id, spec=spec, verifier=verifier, workers=workers)

    def _find_stake_storage(self) -> tuple[int, str]:
        """Make one real deposit. Return the storage slot of the vault's accounts, and the word with the stake."""
        key, stake = SigningKey(secrets.token_bytes(32)), self._chain.deployment.min_stake
        self._node.fund(self._network, gas=[key.address], amounts={key.address: stake})
        ChainClient.connect(self._network, key=key).vault.deposit(stake)
        for mapping in range(16):
            word = self._node.rpc("eth_getStorageAt", self._chain.vault.address, _locate_stake(key.address, mapping))
            if int(word, 16) == stake:
                return mapping, word
        raise AssertionError("the vault's storage layout has changed")


def _share_decoding(stack: contextlib.ExitStack) -> None:
    """Let the parties decode equal answers only once, since they share one core. Each still sends its requests."""

    def share(owner: object, name: str, key: Callable[..., Hashable]) -> None:
        function, results = getattr(owner, name), dict[Hashable, object]()

        def shared(*args: Any) -> object:
            if key(*args) not in results:
                results[key(*args)] = function(*args)
            return results[key(*args)]

        stack.enter_context(mock.patch.object(owner, name, shared))

    share(reader, "decode_result", lambda function, data: (function.fn_name, bytes(data)))
    share(LogReader, "_decode_log", lambda _, __, log: (bytes(log["transactionHash"]), log["logIndex"]))
    share(Domain, "record_digest", lambda _, record: record)


def _locate_stake(account: str, mapping: int) -> str:
    return hex(int.from_bytes(keccak256(bytes.fromhex(f"{account[2:]:0>64}{mapping:064x}"))) + 1)


def _make_spec(*, stages: int, replicas: int, round_steps: int) -> JobSpec:
    sizes: dict[str, Any] = dict.fromkeys(("layer_weights", "layer_active_weights", "layer_trained"), BLOB_BYTES)
    return JobSpec(
        name="simulated",
        model=ModelSection(name="none", seq_len=128, dim=128, num_layers=stages, vocab_size=64, **sizes),
        data=DataSection(digest=_DIGEST, size=1),
        training=TrainingSection(steps=1000, learning_rate=0.001),
        rounds=RoundsSection(steps=round_steps, checkpoint_steps=round_steps * replicas),
        compute_class=ComputeClass(id=_DIGEST, name="none", kind="portable"),
        parallelism=ParallelismSection(stages=stages, replicas=replicas),
    )


def _make_blob(name: str) -> bytes:
    """Return random bytes in a tensor of this name, by which the coordinator knows when it may delete them."""
    return safetensors.numpy.save({name: np.frombuffer(secrets.token_bytes(BLOB_BYTES), np.uint8)})


def stay_online(participant: Participant, role: ListedRole) -> None:
    """Send the requests that a program's `serve` sends with or without a job, until the participant is stopped."""
    chain, account = participant.chain, participant.account
    next_maintenance = time.monotonic() + random.uniform(0, participant.maintenance_seconds)
    with contextlib.ExitStack() as stack:
        heartbeat = stack.enter_context(ListingHeartbeat(participant, role, _POLICY))
        if role == "worker":
            stack.enter_context(OpenJobsPoller(participant))
        while not participant.stopping.wait(participant.idle_seconds):
            if role == "verifier":
                block = chain.confirmed_block()
                chain.registry.was_removed(account, block=block)
                chain.market.list_jobs(block=block)
                participant.coordinator.get_reported_jobs()
            if time.monotonic() >= next_maintenance:
                if role == "worker":
                    chain.market.list_held_leases(account, block=chain.confirmed_block())
                heartbeat.update_stake(collect_money(participant))
                next_maintenance += participant.maintenance_seconds


class SimulatedParty:
    """A worker or the verifier of a job, with an open session until `stack` is closed."""

    def __init__(
        self, stack: contextlib.ExitStack, participant: Participant, job: SimulatedJob, worker: LeaseId | None
    ) -> None:
        role: ListedRole = "verifier" if worker is None else "worker"
        topic = None if worker is None else messages.EMPTY_TOPIC
        self._worker = worker
        self._stages = job.spec.parallelism.stages
        self.session = stack.enter_context(JobSession(participant, job.id, job.spec, topic=topic))
        stack.enter_context(Presence(participant, job.id, role)).set("working")
        threading.Thread(target=stay_online, args=(participant, role), daemon=True).start()
        stack.callback(participant.stopping.set)
        self._plan = self.session.snapshot.plan
        self.await_record(after="")

    def train(self, times: Sequence[float]) -> None:
        """As a worker, do a step of one microbatch at each of these monotonic times."""
        assert self._worker is not None
        replica = self._plan.find_replica(self._worker)
        assert replica is not None
        stage = self._worker.slot % self._stages
        members = [self.session.snapshot.leases[member] for member in replica.members]
        for cursor, due in enumerate(times, replica.cursor):
            time.sleep(max(0, due - time.monotonic()))
            step = {"worker": self._worker, "run": replica.run, "replica": replica.replica, "cursor": cursor}
            for direction, offset in (("forward", 1), ("backward", -1)):
                if 0 <= stage - offset < self._stages:
                    self._download(TensorMessage, members[stage - offset], replica.run, cursor, part=(direction, 0))
                if 0 <= stage + offset < self._stages:
                    self._publish(TensorMessage, "activation", direction=direction, microbatch=0, **step)
            self._publish(UpdateMessage, "codes", previous=_DIGEST, loss=1, compute_ms=1, **step)

    def download_updates(self) -> None:
        """As the verifier, download all updates of the round as they come."""
        leases = self.session.snapshot.leases
        for step in range(self._plan.replicas[0].steps):
            for replica in self._plan.replicas:
                for member in replica.members:
                    self._download(UpdateMessage, leases[member], replica.run, replica.cursor + step)

    def end_round(self) -> None:
        """As the verifier, upload a checkpoint, vote, and send the record."""
        participant, plan = self.session.participant, self._plan
        blobs = with_manifest([_make_blob("weights") for _ in range(self._stages)])
        updates = (_DIGEST,) * self._stages
        results = [
            ReplicaResult(plan=replica, steps=replica.steps, newest_updates=updates) for replica in plan.replicas
        ]
        roster = tuple(member for replica in plan.replicas for member in replica.members)
        record = build_record(plan, results, checkpoint=digest_blob(blobs[-1]), roster=roster, dropped={}, last=False)
        signature = participant.key.sign(bytes.fromhex(participant.chain.domain.record_digest(record)))
        vote = messages.VoteMessage(job=plan.job, record=record, signature=signature.hex(), audited=(), reasons=())
        self.session.publish(vote, label="vote", blobs=blobs)
        self.session.flush()
        participant.chain.market.close_round(record, [signature])

    def await_record(self, *, after: str | None = None) -> None:
        """Wait for a record other than `after`, by default the last one seen, and begin its round."""
        while self.session.snapshot.plan.parent == (self._plan.parent if after is None else after):
            self.session.wait()
        self._plan = self.session.snapshot.plan
        if self._worker is not None and (replica := self._plan.find_replica(self._worker)) is not None:
            self.session.follow(messages.stage_topic(replica.run, self._worker.slot % self._stages))

    def _publish(self, kind: type[M], tensor: str, **values: Any) -> None:
        blob = _make_blob(tensor)
        message = kind(job=self._plan.job, claim=_CLAIM, blob=digest_blob(blob), **values)
        self.session.publish(message, label="step", blobs=[blob])

    def _download(
        self, kind: type[M], sender: Lease, run: str, cursor: int, *, part: tuple[str, int] | None = None
    ) -> None:
        signed = self.session.feed.find_step_message(kind, sender, run, cursor=cursor, part=part, wait=240)
        assert signed is not None, "a message never came"
        self.session.require_blob(signed.message.blob, "a tensor", max_bytes=2 * BLOB_BYTES)
