"""A small job file, its terms, an update and a listing."""

from dataclasses import replace
from typing import Any

from sentinel_market.engine.config.spec import (
    ComputeClass,
    DataSection,
    ModelSection,
    ParallelismSection,
    TrainingSection,
)
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.listing import ListedRole, Listing, Machine
from sentinel_market.protocol.market import LeaseId, Terms
from sentinel_market.protocol.messages import ClaimDigests, UpdateMessage
from sentinel_market.utils.blobs import digest_blob

DATA = b"the private examples of the submitter"
DIGEST = "ab" * 32
PRICE = 10**16
WORKER = LeaseId(2**16 - 1, 2**32 - 1)
COMPUTE_CLASS = ComputeClass(id="c" * 64, name="Some CPU, 1 thread", kind="cpu", threads=1)
_MODEL = ModelSection(
    name="tiny",
    seq_len=16,
    dim=32,
    num_layers=2,
    vocab_size=64,
    layer_weights=999,
    layer_active_weights=999,
    layer_trained=99,
)


def make_spec(
    *,
    stages: int = 1,
    replicas: int = 1,
    model: ModelSection = _MODEL,
    rounds: RoundsSection | None = None,
    **training: Any,
) -> JobSpec:
    rounds = rounds or RoundsSection(steps=4)
    return JobSpec(
        name="commands",
        model=model,
        data=DataSection(digest=digest_blob(DATA), size=len(DATA)),
        training=TrainingSection(**{"steps": 20, "local_steps": rounds.steps, "learning_rate": 0.001} | training),
        rounds=rounds,
        compute_class=COMPUTE_CLASS,
        parallelism=ParallelismSection(stages=stages, replicas=replicas),
    )


def make_terms(spec: JobSpec, **changes: Any) -> Terms:
    terms = Terms(
        job_file=spec.digest(),
        stages=spec.parallelism.stages,
        replicas=spec.parallelism.replicas,
        steps=spec.training.steps,
        deadline=0,
        verifier_price=PRICE,
        price=PRICE,
        start_fee=0,
        storage_fee=0,
        stake=0,
        deposit=0,
        verifier="0x",
    )
    return replace(terms, **changes)


def make_update(cursor: int, loss: int, replica: int = 0) -> UpdateMessage:
    claim = ClaimDigests(**dict.fromkeys(ClaimDigests.__dataclass_fields__, DIGEST))
    digests = dict.fromkeys(("job", "run", "previous", "blob"), DIGEST)
    return UpdateMessage(
        **digests, worker=WORKER, replica=replica, cursor=cursor, claim=claim, loss=loss, compute_ms=2**32 - 1
    )


def make_listing(account: str, role: ListedRole = "worker") -> Listing:
    machine = Machine(
        disk_bytes=10**11,
        disk_speed=10**9,
        device="cpu",
        gpu_bytes=0,
        host_bytes=10**9,
        fp32_flops=10**9,
        half_flops=10**9,
        portable_flops=10**9,
        uplink=10**7,
        classes=(COMPUTE_CLASS,),
    )
    return Listing(role=role, account=account, machine=machine, hourly_price=1)
