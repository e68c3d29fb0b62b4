"""Run one job with the real programs, on a small base with a large adapter. Several benchmarks measure such a job."""

from __future__ import annotations

import math
import secrets
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import psutil
import torch

from lab.bench.link import Link
from lab.bench.paced import STEP_MARK
from lab.harness.corpus import standard_library
from lab.harness.network import PASSWORD, SUBMITTER, WITHOUT_FEES, LabNetwork
from lab.harness.workloads import store_weights
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.node.job_process import native_class
from sentinel_market.protocol.job import JobSpec, RoundsSection, VerificationSection
from sentinel_market.protocol.market import Job, Terms
from sentinel_market.train.compute.device import Devices
from sentinel_market.train.config.spec import DataSection, ModelSection, ParallelismSection, TrainingSection
from sentinel_market.train.models.base_model import resolve_model

VERIFIER = "verifier-1"
_WIDTH = 256
# For each rank, 4 attention matrices add 2 widths each, and 3 MLP matrices add 4 each.
_ADAPTER_WIDTHS_PER_RANK = 20
_MAX_RANK = 1024
_SEQ_LEN = 8
# Workers claim slots for one contact period after they have last heard of the verifier.
_OPTIONS = {**WITHOUT_FEES, "contact_seconds": 600}


@dataclass(frozen=True)
class RunningJob:
    """A posted job whose programs run. `links` has the link of each worker and of the verifier."""

    network: LabNetwork
    job_id: str
    links: Mapping[str, Link]

    @property
    def workers(self) -> list[str]:
        """The names of the workers."""
        return [name for name in self.links if name != VERIFIER]

    def wait_until(self, condition: Callable[[Job], object]) -> Job:
        """Return the job once the condition holds for it."""
        while not condition(job := self.network.reader.market.get_job(self.job_id)):
            self.network.require_alive()
            time.sleep(0.5)
        return job

    def step_times(self, worker: str) -> list[float]:
        """Return the time at which each step of a worker began."""
        lines = self.network.get_log_file(worker).read_text().splitlines()
        return [float(line.removeprefix(STEP_MARK)) for line in lines if line.startswith(STEP_MARK)]


def process_tree(pid: int) -> list[psutil.Process]:
    """Return a process and its descendants. Those of a worker or a verifier are its launcher and its job process."""
    process = psutil.Process(pid)
    return [process, *process.children(recursive=True)]


def cpu_seconds(pids: Mapping[str, int]) -> dict[str, float]:
    """Return the CPU time that each of these processes has used with its descendants, also those that have ended."""
    return {name: _tree_cpu_seconds(pid) for name, pid in pids.items()}


def _tree_cpu_seconds(pid: int) -> float:
    while True:
        tree = process_tree(pid)
        with suppress(psutil.NoSuchProcess):  # Its time has just moved to its parent, so count again.
            times = [process.cpu_times() for process in tree]
            return math.fsum(cpu.user + cpu.system + cpu.children_user + cpu.children_system for cpu in times)


def make_model(trained: int, *, width: int = _WIDTH, seq_len: int = _SEQ_LEN, min_layers: int = 1) -> ModelSection:
    """Return a small Llama whose adapter has about `trained` parameters. It is added to the model store."""
    from transformers import AutoConfig, AutoModelForCausalLM

    per_rank = _ADAPTER_WIDTHS_PER_RANK * width
    num_layers = max(min_layers, math.ceil(trained / (_MAX_RANK * per_rank)))
    rank = round(trained / (num_layers * per_rank))
    config = AutoConfig.for_model(
        "llama",
        hidden_size=width,
        intermediate_size=3 * width,
        num_hidden_layers=num_layers,
        num_attention_heads=4,
        vocab_size=256,
    )
    torch.manual_seed(0)
    with tempfile.TemporaryDirectory() as directory:
        AutoModelForCausalLM.from_config(config).save_pretrained(directory)  # type: ignore[no-untyped-call]
        section = resolve_model(ModelSection(name=directory, lora_rank=rank, lora_alpha=rank, seq_len=seq_len))[0]
        return replace(store_weights(section), name="benchmark")


@contextmanager
def run_job(
    model: ModelSection,
    *,
    steps: int,
    replicas: int,
    round_steps: int,
    num_audits: int,
    pace: float = 0.0,
    worker_link: Callable[[], Link] = Link,
    chain_link: Callable[[], Link] | None = None,
    stages: int = 1,
    microbatches: int = 1,
) -> Iterator[RunningJob]:
    """Start a job with updates of 2 bits and one verifier. All workers are in its first round.

    Args:
        num_audits: The random audits of each slot.
        pace: The least seconds of a step or an audit.
        chain_link: A link of its own for the requests of each program to the chain.
        stages: With several, the boundaries have 4 bits, and `lab.bench.paced_pipeline` sets the pace.
        microbatches: The microbatches of a step, each of one sequence.
    """
    data = standard_library().corpus(model.seq_len)
    spec = JobSpec(
        name="benchmark",
        model=model,
        data=DataSection(digest=data.digest, size=len(data.to_bytes())),
        training=TrainingSection(
            steps=steps,
            batch_size=microbatches,
            microbatch_size=1,
            bits=2,
            activation_bits=4 if stages > 1 else None,
            learning_rate=1e-5,
            eval_steps=steps,
            eval_sequences=1,
        ),
        parallelism=ParallelismSection(stages=stages, replicas=replicas),
        verification=VerificationSection(num_audits=num_audits),
        rounds=RoundsSection(steps=round_steps, checkpoint_steps=1000),
        compute_class=native_class(Devices(), threads=1),
    ).checked()
    with tempfile.TemporaryDirectory() as directory, LabNetwork(Path(directory), options=_OPTIONS) as network:
        links = {f"worker-{slot}": worker_link() for slot in range(stages * replicas)} | {VERIFIER: Link()}
        running = RunningJob(network, post_job(network, spec, data.to_bytes()), links)

        def start(role: str, name: str) -> None:
            to_chain = links[name] if chain_link is None else chain_link()
            urls = [links[name].forward(network.url), to_chain.forward(network.network.rpc[0])]
            program = "lab.bench.paced" if stages == 1 else "lab.bench.paced_pipeline"
            network.start_program(name, [program, role, name, str(pace), *urls], num_peers=len(links))

        # The verifier is away while the workers claim, so that no round begins with only some of them.
        start("verifier", VERIFIER)
        running.wait_until(lambda job: job.is_accepted)
        network.kill(VERIFIER)
        for name in running.workers:
            network.add_staked_party(name)
            start("worker", name)
        running.wait_until(lambda job: len(job.holders) == stages * replicas)
        network.restart(VERIFIER)
        yield running


def post_job(network: LabNetwork, spec: JobSpec, data: bytes) -> str:
    """Post a job that names all verifiers of a network without fees, at one base unit a step. Return its id."""
    key = Keystore(network.submitter_settings.keys_dir).open_cold(SUBMITTER, PASSWORD)
    with closing(ChainClient.connect(network.network, key=key)) as chain:
        terms = Terms(
            job_file=spec.digest(),
            stages=spec.parallelism.stages,
            replicas=spec.parallelism.replicas,
            steps=spec.training.steps,
            threshold=len(network.verifier_names) // 2 + 1,
            deadline=chain.head_time() + 86_400,
            auction_period=0,
            verifier_price=1,
            opening_price=1,
            highest_price=1,
            start_fee=0,
            storage_fee=0,
            stake=chain.deployment.min_stake,
            deposit=chain.deployment.min_deposit,
            verifiers=network.verifier_accounts,
        )
        job_id = chain.market.post_job(terms, secrets.token_bytes(32))
        with CoordinatorClient(network.url, chain.domain, key) as coordinator:
            coordinator.put_blob(job_id, data)
            coordinator.put_job_file(job_id, spec.to_bytes())
    return job_id
