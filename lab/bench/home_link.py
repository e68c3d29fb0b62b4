"""How many bytes does a live swarm transfer twice over links that break, and how many does its coordinator serve?

Two workers and a verifier continue from a checkpoint, each behind a proxy that cuts every long connection. Both workers
are killed once: one during its first download, and the other in round 2. The former sleeps in rounds 3 and 4, and so
loses its slot. The verifier is frozen while the workers deliver round 6. Then `sentinel job pull` fetches the result.

A byte of a blob is a repeat if that party has transferred it before. So is every byte of a later checkpoint that a
worker or the verifier downloads, because it has had the state already. The submitter's bytes are counted apart.
"""

import argparse
import json
import os
import re
import shutil
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

from tokenizers import ByteLevelBPETokenizer

from lab.bench.programs import VERIFIER, make_spec, post_job, process_tree
from sentinel_market.engine.config.manifest import with_manifest
from sentinel_market.engine.config.spec import ModelSection, StartSection
from sentinel_market.engine.models.base_model import resolve_model
from sentinel_market.engine.stages.model import StageModel
from sentinel_market.engine.steps.checkpoint import Checkpoint
from sentinel_market.node.job.kept_states import STATES_FOLDER
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.market import Job
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.errors import FatalError
from sentinel_market.utils.mapped import Blob
from testbed.corpus import python_sources
from testbed.cutting_proxy import CuttingProxy, Exchange
from testbed.network import SUBMITTER, WITHOUT_FEES, LabNetwork
from testbed.ports import find_free_port
from testbed.servers import run_seaweedfs

KILLED, SLEEPER = "worker-0", "worker-1"
MEMBERS = (VERIFIER, KILLED, SLEEPER)
_WIDTH = 64
_LOCAL_STEPS = 2
_UPDATES = 8
_ROUND_SECONDS = 1800
"""A round ends as soon as its updates are complete, so this only keeps a slow machine from missing a deadline."""
_ABSENCE_SECONDS = 90
_CONTACT_SECONDS = 20
_MAX_WAIT_SECONDS = 900
_BLOB_IN_TARGET = re.compile(r"[0-9a-f]{64}/(?:blobs/|uploads/)?([0-9a-f]{64})")
_BLOB_SIZE = re.compile(r"content-range: bytes \d+-\d+/(\d+)|^HTTP/1.1 200.*?content-length: (\d+)", re.I | re.S)


@dataclass(frozen=True)
class Traffic:
    """The bytes of the blobs in one direction with their HTTP headers, and the repeats among them."""

    total: int
    repeated: int

    def __str__(self) -> str:
        share = self.repeated / self.total
        return f"{self.total / 1e6:.1f} MB, with {self.repeated / 1e6:.1f} MB of repeats ({share:.1%})"


@dataclass(frozen=True, kw_only=True)
class Result:
    """The figures of one run. `coordinator_share` is of all that the `MEMBERS` receive, with the feed."""

    checkpoint_bytes: int
    updates_by_round: list[int]
    num_cuts: int
    num_fined: int
    downloads: Traffic
    uploads: Traffic
    coordinator_share: float
    pulled_bytes: int


class _Run:
    """A posted job, whose parties each have a proxy and a cache folder of their own."""

    def __init__(self, network: LabNetwork, job_id: str, proxies: dict[str, CuttingProxy], *, forgets: bool) -> None:
        self._network = network
        self._job_id = job_id
        self._proxies = proxies
        self._forgets = forgets

    @property
    def job(self) -> Job:
        return self._network.reader.market.get_job(self._job_id)

    def start(self, name: str, command: Sequence[str]) -> None:
        cache = self._network.get_settings(name).home / "cache"
        environment = {"SENTINEL_COORDINATOR": self._proxies[name].url, "XDG_CACHE_HOME": str(cache)}
        self._network.start_program(name, command, num_peers=len(MEMBERS), environment=environment)

    def wait_until(self, event: str, condition: Callable[[], object], *, interval: float = 1.0) -> None:
        deadline = time.monotonic() + _MAX_WAIT_SECONDS
        while not condition():
            self._network.require_alive()
            if time.monotonic() > deadline:
                raise FatalError(f"this has not happened in {_MAX_WAIT_SECONDS} seconds: {event}")
            time.sleep(interval)
        print(time.strftime("%X"), event, flush=True)

    def play_rounds(self, start_state: str) -> None:
        """Play the six rounds. Each update waits at a gate, so the machine's speed cannot change the story."""

        def has_resumed() -> bool:
            return len(_group_by_blob([self._proxies[SLEEPER]], "GET")[start_state]) > 1

        self._start_worker(KILLED)
        self._wait_at_gates(KILLED)
        self._start_worker(SLEEPER)
        self.wait_until("a worker resumes a cut download", has_resumed, interval=0.05)
        self._network.kill(SLEEPER)
        self._network.restart(SLEEPER)
        self._wait_for_newcomer(1)
        self._finish_round(KILLED)

        self._wait_at_gates(KILLED, SLEEPER)
        self._network.kill(KILLED)
        self._find_gate(KILLED).unlink()
        self._forget(KILLED)
        self._network.restart(KILLED)
        self._finish_round(KILLED, SLEEPER)

        self._wait_at_gates(KILLED, SLEEPER)
        with self._frozen(SLEEPER):
            self._finish_round(KILLED)
            self._finish_round(KILLED)
            self._find_gate(SLEEPER).unlink()
            self._forget(SLEEPER)
        self._wait_for_newcomer(2)
        self._finish_round(KILLED)

        self._wait_at_gates(KILLED, SLEEPER)
        with self._frozen(VERIFIER):
            for name in (KILLED, SLEEPER):
                self._find_gate(name).unlink()
            time.sleep(_ABSENCE_SECONDS)
            if len(self.job.holders) < 2:
                raise FatalError("the workers have not waited for the verifier")
        self.wait_until("the job is settled", lambda: self.job.is_settled)

    def _start_worker(self, name: str) -> None:
        self._network.add_staked_party(name)
        self.start(name, ["lab.bench.paced", "worker", name, "0", f"--gate={self._find_gate(name)}"])

    def _find_gate(self, name: str) -> Path:
        return self._network.get_settings(name).home / "gate"

    def _wait_at_gates(self, *names: str) -> None:
        gates = [self._find_gate(name) for name in names]
        self.wait_until(f"{' and '.join(names)} trained", lambda: all(map(Path.exists, gates)))

    def _wait_for_newcomer(self, times: int) -> None:
        log_file = self._network.get_log_file(SLEEPER)
        self.wait_until(f"{SLEEPER} has caught up", lambda: log_file.read_text().count("caught up") >= times)

    def _finish_round(self, *names: str) -> None:
        self._wait_at_gates(*names)
        steps = self.job.recorded_steps + len(names) * _LOCAL_STEPS
        for name in names:
            self._find_gate(name).unlink()
        self.wait_until(f"step {steps} is recorded", lambda: self.job.recorded_steps >= steps)

    def _forget(self, name: str) -> None:
        if self._forgets:
            for folder in list(self._network.get_settings(name).home.rglob(STATES_FOLDER)):
                shutil.rmtree(folder)

    @contextmanager
    def _frozen(self, name: str) -> Iterator[None]:
        with ExitStack() as stack:
            for process in process_tree(self._network.pids()[name]):
                process.suspend()
                stack.callback(process.resume)
            yield


def measure(directory: Path, *, store: str, checkpoint_mb: int = 105, cut_mb: int = 30, forget: bool = False) -> Result:
    """Run the job and pull its result. Raises FatalError if either fails."""
    base = directory / "base"
    spec, start = _make_job(base, checkpoint_mb * 10**6)
    cut_after = cut_mb * 10**6
    port = find_free_port()
    options: dict[str, Any] = {**WITHOUT_FEES, "contact_seconds": _CONTACT_SECONDS, "port": port}
    with ExitStack() as stack:
        proxies = {name: stack.enter_context(CuttingProxy(port, cut_after=cut_after)) for name in (*MEMBERS, SUBMITTER)}
        to_coordinator = [proxies[name] for name in MEMBERS]
        to_store = []
        if store == "s3":
            (directory / "store").mkdir()
            seaweed = stack.enter_context(run_seaweedfs(directory / "store"))
            stack.enter_context(mock.patch.dict(os.environ, seaweed.environment))
            # A presigned URL covers the host, so all parties share this proxy.
            to_store.append(stack.enter_context(CuttingProxy(seaweed.port, cut_after=cut_after)))
            options |= {"blobs": seaweed.create_prefix(), "store_url": to_store[0].url}
        network = stack.enter_context(LabNetwork(directory / "network", options=options))
        data = python_sources().corpus(spec.model.seq_len).to_bytes()
        run = _Run(network, post_job(network, spec, data, start=start), proxies, forgets=forget)

        run.start(VERIFIER, ["lab.bench.paced", "verifier", VERIFIER, "0"])
        state = digest_blob(start[0])
        run.play_rounds(state)
        if run.job.recorded_steps < spec.training.steps:
            raise FatalError(f"the job has ended after {run.job.recorded_steps} steps")

        sizes = _find_sizes(to_coordinator + to_store)
        later_states = {digest for digest, size in sizes.items() if size == len(start[0])} - {state}
        downloads = _count_traffic(to_coordinator, to_store, "GET", needless=later_states)
        uploads = _count_traffic(to_coordinator, to_store, "PUT")
        from_coordinator = sum(proxy.received for proxy in to_coordinator)
        from_store = sum(proxy.received for proxy in to_store)

        run.start(SUBMITTER, ["sentinel_market", "job", "pull", "1", str(directory / "result"), f"--base={base}"])
        run.wait_until("the result is pulled", lambda: network.exit_code(SUBMITTER) == 0)
        market = network.reader.market
        return Result(
            checkpoint_bytes=len(start[0]),
            updates_by_round=[len(record.work) for record in market.list_records(run.job) if record.work],
            num_cuts=sum(proxy.num_cuts for proxy in (*proxies.values(), *to_store)),
            num_fined=sum(_read_stake(network, name) < network.stake for name in (KILLED, SLEEPER)),
            downloads=downloads,
            uploads=uploads,
            coordinator_share=from_coordinator / (from_coordinator + from_store),
            pulled_bytes=sum(proxy.received for proxy in (proxies[SUBMITTER], *to_store)) - from_store,
        )


def _read_stake(network: LabNetwork, name: str) -> int:
    return network.reader.vault.get_account(network.identities[name].account).stake


def _make_job(base: Path, checkpoint_bytes: int) -> tuple[JobSpec, list[Blob]]:
    """Return a job and its starting checkpoint. Nearly all parameters are embeddings, which cost the least CPU."""
    from transformers import AutoConfig

    vocab_size = checkpoint_bytes // (8 * 2 * _WIDTH)  # A parameter takes 8 bytes, and a token has two embeddings.
    sizes = {"hidden_size": _WIDTH, "intermediate_size": _WIDTH, "num_hidden_layers": 1, "num_attention_heads": 2}
    AutoConfig.for_model("llama", vocab_size=vocab_size, **sizes).save_pretrained(base)
    _write_tokenizer(base)
    model, _ = resolve_model(ModelSection(name=str(base), method="full", seq_len=8))
    model = replace(model, name="benchmark")
    # With a checkpoint after round 3, the coordinator prunes its history while the sleeper is away.
    rounds = RoundsSection(steps=_LOCAL_STEPS, seconds=_ROUND_SECONDS, timeout_seconds=600, checkpoint_steps=8)
    spec = make_spec(model, rounds=rounds, replicas=2, steps=_UPDATES * _LOCAL_STEPS, local_steps=_LOCAL_STEPS, bits=4)
    state = Checkpoint.initial(StageModel(model, 0, 1), spec.seed + 1)
    blobs = with_manifest([state.to_bytes()])
    return replace(spec, start=StartSection(checkpoint=digest_blob(blobs[-1]))).checked(), blobs


def _write_tokenizer(base: Path) -> None:
    """Write a tokenizer of bytes, which only the pulled result needs."""
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(iter(["a"]), special_tokens=["<end>"], show_progress=False)
    tokenizer.save(str(base / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<end>"}
    (base / "tokenizer_config.json").write_text(json.dumps(settings))


def _group_by_blob(proxies: Sequence[CuttingProxy], method: str) -> dict[str, list[Exchange]]:
    groups = defaultdict(list)
    for proxy in proxies:
        for exchange in proxy.exchanges:
            match = _BLOB_IN_TARGET.search(exchange.target) if exchange.method == method else None
            if match is not None:
                groups[match[1]].append(exchange)
    return groups


def _find_sizes(proxies: Sequence[CuttingProxy]) -> Counter[str]:
    """Return each blob's size, as a download or an upload in parts has stated it."""
    sizes: Counter[str] = Counter()
    for method in ("GET", "PUT"):
        for digest, exchanges in _group_by_blob(proxies, method).items():
            for exchange in exchanges:
                if method == "PUT" and (match := re.search(r"[?&]size=(\d+)", exchange.target)):
                    sizes[digest] = int(match[1])
                elif method == "GET" and (match := _BLOB_SIZE.search(exchange.response_head)):
                    sizes[digest] = int(match[1] or match[2])
    return sizes


def _count_traffic(
    to_coordinator: list[CuttingProxy], to_store: list[CuttingProxy], method: str, *, needless: Collection[str] = ()
) -> Traffic:
    """Count as a repeat all beyond one copy of a blob for each party that has asked the coordinator about it."""
    sizes = _find_sizes(to_coordinator + to_store)
    num_parties: Counter[str] = Counter()
    for proxy in to_coordinator:
        num_parties.update(_group_by_blob([proxy], method).keys())
    total = repeated = 0
    for digest, exchanges in _group_by_blob(to_coordinator + to_store, method).items():
        transferred = sum(exchange.received if method == "GET" else exchange.sent for exchange in exchanges)
        needed = 0 if digest in needless else sizes[digest] * num_parties[digest]
        total += transferred
        repeated += max(0, transferred - needed)
    return Traffic(total, repeated)


def main() -> None:
    """Print the figures of one run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--store", choices=("files", "s3"), default="files", help="s3 needs SeaweedFS's `weed`")
    parser.add_argument("--checkpoint-mb", type=int, default=105, help="the size of a checkpoint")
    parser.add_argument("--cut-mb", type=int, default=30, help="each connection is cut after this many MB")
    parser.add_argument("--forget", action="store_true", help="delete a worker's kept state at each of its faults")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        result = measure(Path(directory), **vars(arguments))
    for name, value in vars(result).items():
        print(f"{name.replace('_', ' ')}: {value}")


if __name__ == "__main__":
    main()
