"""Does a job keep its speed while strangers flood the coordinator?

A worker with a fixed pace and a verifier reach coordinator and chain through one TLS port, with the default limits.
The flood comes from many loopback addresses, as Linux has them, and shares this machine's cores with the job.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import ssl
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import cycle, islice
from pathlib import Path

import httpx

from lab.bench.link import Link
from lab.bench.programs import VERIFIER, RunningJob, cpu_seconds, make_model, post_job
from lab.harness.corpus import standard_library
from lab.harness.network import COORDINATOR, LocalNetwork
from sentinel_market.coordinator.gateway.rpc_filter import MAX_REQUEST_BYTES
from sentinel_market.network.chain.rpc import FallbackProvider
from sentinel_market.network.hosting.certificate import leaf_certificate, make_certificate
from sentinel_market.network.testnet.process import HOST, find_free_port
from sentinel_market.network.transport.tls import client_context
from sentinel_market.node.job_process import native_class
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.train.compute.device import Devices
from sentinel_market.train.config.spec import DataSection, TrainingSection

WORKER = "worker-0"
PACE_SECONDS = 0.25
PHASE_SECONDS = 40
NUM_ADDRESSES = 50
SLOW_KINDS = ("silent", "slow handshake", "silent after handshake", "slow headers", "slow body")
SLOW_CONNECTIONS = 500
UPLOAD_KINDS = ("endless upload", "repeated uploads")
UPLOADS = 50
_POST = b"POST /rpc HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % MAX_REQUEST_BYTES
_FIRST_BYTES = {
    "slow handshake": b"\x16\x03\x01\x20\x00\x01\x00\x1f\xfc",
    "slow headers": b"GET / HTTP/1.1\r\nHost: ",
    "slow body": _POST,
    "endless upload": b"PUT /jobs/%s/blobs/%s HTTP/1.1\r\nHost: x\r\nContent-Length: 999999999999\r\n\r\n"
    % (b"0" * 64, b"0" * 64),
}


class Flood:
    """Hostile connections. Each reconnects as soon as the coordinator has closed it."""

    def __init__(self, port: int, tls: ssl.SSLContext) -> None:
        self._port = port
        self._tls = tls
        self.counts: Counter[str] = Counter()

    async def run(self, seconds: float) -> None:
        """Flood for so many seconds."""
        kinds = [*islice(cycle(SLOW_KINDS), SLOW_CONNECTIONS), *islice(cycle(UPLOAD_KINDS), UPLOADS)]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds), asyncio.TaskGroup() as tasks:
                for number, kind in enumerate(kinds):
                    tasks.create_task(self._reconnect(kind, f"127.0.1.{1 + number % NUM_ADDRESSES}"))

    async def _reconnect(self, kind: str, source: str) -> None:
        tls = None if kind in ("silent", "slow handshake") else self._tls
        while True:
            with contextlib.suppress(OSError, EOFError):
                reader, writer = await asyncio.open_connection(HOST, self._port, ssl=tls, local_addr=(source, 0))
                self.counts["connections"] += 1
                try:
                    await self._misbehave(kind, reader, writer)
                finally:
                    writer.transport.abort()
            await asyncio.sleep(0.05)

    async def _misbehave(self, kind: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(_FIRST_BYTES.get(kind, b""))
        if "silent" in kind:
            await reader.read()
            return
        while not writer.is_closing():
            chunk = b"a" if kind in SLOW_KINDS else bytes(MAX_REQUEST_BYTES)
            writer.write(_POST + chunk if kind == "repeated uploads" else chunk)
            await writer.drain()
            self.counts["bytes"] += len(chunk)
            if kind == "repeated uploads":
                await reader.readuntil(b"\r\n\r\n")
            await asyncio.sleep(2 if kind in SLOW_KINDS else 0)


def start_job(network: LocalNetwork, port: int) -> tuple[RunningJob, str]:
    """Post a long job, move the coordinator to a TLS port, and start the programs. Also return the certificate."""
    model = make_model(50_000)
    data = standard_library().corpus(model.seq_len)
    spec = JobSpec(
        name="flood",
        model=model,
        data=DataSection(digest=data.digest, size=len(data.to_bytes())),
        training=TrainingSection(steps=2000, batch_size=1, learning_rate=1e-5, eval_steps=2000, eval_sequences=1),
        compute_class=native_class(Devices(), threads=1),
        rounds=RoundsSection(steps=10),
    ).checked()
    job_id = post_job(network, spec, data.to_bytes())

    pem_file = network.directory / "tls.pem"
    pem_file.write_bytes(make_certificate())
    certificate, url = leaf_certificate(pem_file.read_bytes()), f"https://{HOST}:{port}"
    replace(network.network, certificate=certificate, coordinator=url).save(network.submitter_settings.network_file)
    network.stop(COORDINATOR)
    options = ["--port", str(port), "--dir", str(network.get_settings(COORDINATOR).home / "storage")]
    options += ["--tls-certificate", str(pem_file), "--tls-key", str(pem_file), "--limit-loopback"]
    network.start_program(COORDINATOR, ["sentinel_market", "run", "coordinator", *options])
    FallbackProvider([f"{url}/rpc"], certificates={f"{url}/rpc": certificate}, pauses=[1] * 60).head()

    network.add_staked_party(WORKER)
    for role, name in (("worker", WORKER), ("verifier", VERIFIER)):
        network.start_program(name, ["lab.bench.paced", role, name, str(PACE_SECONDS), url, f"{url}/rpc"], num_peers=2)
    running = RunningJob(network, job_id, {WORKER: Link(), VERIFIER: Link()})
    running.wait_until(lambda job: job.recorded_steps >= 10)
    return running, certificate


def measure_phase(running: RunningJob, name: str, flood: Flood | None = None) -> float:
    """Print and return the steps a second during one phase."""
    pids = {name: running.network.pids()[name] for name in ("chain", COORDINATOR)}
    cpu_before, started = cpu_seconds(pids)[COORDINATOR], time.monotonic()
    asyncio.run(asyncio.sleep(PHASE_SECONDS) if flood is None else flood.run(PHASE_SECONDS))
    seconds = time.monotonic() - started
    speed = sum(began_at >= started for began_at in running.step_times(WORKER)) / seconds
    cores = (cpu_seconds(pids)[COORDINATOR] - cpu_before) / seconds
    running.network.require_alive()
    print(f"{name}: {speed:.2f} steps a second; the coordinator takes {cores:.0%} of a core.", flush=True)
    return speed


def measure_polls(network: LocalNetwork, url: str, certificate: str) -> None:
    """Print what a member's poll of the chain costs. It stays within the burst of one address."""
    provider, num_polls = FallbackProvider([url], certificates={url: certificate}), 1500
    pids = {name: network.pids()[name] for name in ("chain", COORDINATOR)}
    before = cpu_seconds(pids)
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: provider.request("eth_getBlockByNumber", "latest", False), range(num_polls)))
    costs = {name: 1000 * (after - before[name]) / num_polls for name, after in cpu_seconds(pids).items()}
    print(f"A poll costs the coordinator {costs[COORDINATOR]:.2f} ms of CPU, and the node {costs['chain']:.2f} ms.")


def main() -> None:
    """Measure without the flood, with it, and without it again."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    with tempfile.TemporaryDirectory() as directory, LocalNetwork(Path(directory)) as network:
        port = find_free_port()
        running, certificate = start_job(network, port)
        url, tls = f"https://{HOST}:{port}", client_context(certificate)
        flood = Flood(port, tls)
        before = measure_phase(running, "Before")
        during = measure_phase(running, "During the flood", flood)
        after = measure_phase(running, "After")
        print(f"The job keeps {2 * during / (before + after):.0%} of its speed.")
        megabytes = flood.counts["bytes"] / 1e6
        print(f"The flood made {flood.counts['connections']:,} connections and sent {megabytes:,.0f} MB.")
        metrics = httpx.get(f"{url}/metrics", verify=tls, trust_env=False).text.splitlines()
        print(*(line for line in metrics if line.startswith(("sentinel_refusals_total", "process_resident"))), sep="\n")
        print(
            f"The coordinator's log has {network.get_log_file(COORDINATOR).read_text().count('Traceback')} tracebacks."
        )
        for name in (WORKER, VERIFIER):
            network.kill(name)
        measure_polls(network, f"{url}/rpc", certificate)


if __name__ == "__main__":
    main()
