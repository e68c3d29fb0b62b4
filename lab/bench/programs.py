"""Post and run one small job with the real programs. Several benchmarks and tests share these parts."""

import math
import secrets
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil
import torch

from lab.bench.paced import AUDIT_MARK
from sentinel_market.engine.compute.device import Devices
from sentinel_market.engine.config.spec import DataSection, ModelSection, ParallelismSection, TrainingSection
from sentinel_market.engine.models.base_model import resolve_model
from sentinel_market.network.chain.client import ChainClient
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.network.transport.client import CoordinatorClient
from sentinel_market.node.process.job_process import native_class
from sentinel_market.protocol.job import AuditMode, JobSpec, RoundsSection, VerificationSection
from sentinel_market.protocol.market import Job, Terms
from sentinel_market.utils.mapped import Blob
from testbed.corpus import python_sources
from testbed.network import PASSWORD, SUBMITTER, LabNetwork
from testbed.workloads import store_weights

VERIFIER = "verifier-1"
_WIDTH = 256
# For each rank, 4 attention matrices add 2 widths each, and 3 MLP matrices add 4 each.
_ADAPTER_WIDTHS_PER_RANK = 20
_MAX_RANK = 1024
_SEQ_LEN = 8


@dataclass(frozen=True)
class RunningJob:
    """A posted job whose programs run."""

    network: LabNetwork
    spec: JobSpec
    job_id: str
    pace: float

    def start(self, name: str) -> None:
        """Start the verifier, or a new worker whose name ends in its slot."""
        network, role = self.network, "verifier" if name == VERIFIER else "worker"
        if role == "worker":
            network.add_staked_party(name)
        command = ["lab.bench.paced", role, name, str(self.pace)]
        network.start_program(name, command, num_peers=self.spec.parallelism.replicas + 1)

    def wait_until(self, condition: Callable[[Job], object]) -> Job:
        """Return the job once the condition holds for it."""
        while not condition(job := self.network.reader.market.get_job(self.job_id)):
            self.network.require_alive()
            time.sleep(0.5)
        return job

    def count_audits(self) -> int:
        """Return the audits that the verifier has begun."""
        return self.network.get_log_file(VERIFIER).read_text().splitlines().count(AUDIT_MARK)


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


def make_spec(
    model: ModelSection,
    *,
    rounds: RoundsSection,
    audit: AuditMode = "sample",
    num_audits: int = 0,
    stages: int = 1,
    replicas: int = 1,
    **training: Any,
) -> JobSpec:
    """Return a job on `python_sources`. Unless `training` says otherwise, a step has one sequence and 2 bits."""
    data = python_sources().corpus(model.seq_len)
    defaults: dict[str, Any] = {"batch_size": 1, "microbatch_size": 1, "bits": 2, "learning_rate": 1e-5}
    defaults |= {"eval_steps": training["steps"], "eval_sequences": 1, "local_steps": rounds.steps}
    return JobSpec(
        name="benchmark",
        model=model,
        data=DataSection(digest=data.digest, size=len(data.to_bytes())),
        training=TrainingSection(**(defaults | training)),
        parallelism=ParallelismSection(stages=stages, replicas=replicas),
        verification=VerificationSection(audit=audit, num_audits=num_audits),
        rounds=rounds,
        compute_class=native_class(Devices(), threads=1),
    ).checked()


@contextmanager
def run_job(spec: JobSpec, *, pace: float) -> Iterator[RunningJob]:
    """Start a job of `make_spec` with its verifier, and a worker for each slot. A step takes `pace` seconds or more."""
    data = python_sources().corpus(spec.model.seq_len)
    with tempfile.TemporaryDirectory() as directory, LabNetwork(Path(directory)) as network:
        running = RunningJob(network, spec, post_job(network, spec, data.to_bytes()), pace)
        for name in (VERIFIER, *(f"worker-{slot}" for slot in range(spec.parallelism.replicas))):
            running.start(name)
        yield running


def post_job(
    network: LabNetwork, spec: JobSpec, data: bytes, *, start: Sequence[Blob] = (), verifier: str = VERIFIER
) -> str:
    """Post a job on a network without fees, at one base unit a step. Return the job's id."""
    key = Keystore(network.submitter_settings.keys_dir).open_cold(SUBMITTER, PASSWORD)
    with closing(ChainClient.connect(network.network, key=key)) as chain:
        terms = Terms(
            job_file=spec.digest(),
            stages=spec.parallelism.stages,
            replicas=spec.parallelism.replicas,
            steps=spec.training.steps,
            deadline=chain.head_time() + 86_400,
            verifier_price=1,
            price=1,
            start_fee=0,
            storage_fee=0,
            stake=chain.deployment.min_stake,
            deposit=chain.deployment.min_deposit,
            verifier=network.identities[verifier].account,
        )
        job_id = chain.market.post_job(terms, secrets.token_bytes(32))
        with CoordinatorClient(network.url, chain.domain, key) as coordinator:
            for blob in (data, *start):
                coordinator.put_blob(job_id, blob)
            coordinator.put_job_file(job_id, spec.to_bytes())
    return job_id
