"""Job files and chain states that need no model and no chain."""

from collections.abc import Iterable

from sentinel_market.engine.config.spec import (
    ComputeClass,
    DataSection,
    ModelSection,
    ParallelismSection,
    TrainingSection,
)
from sentinel_market.protocol.job import JobSpec, RoundsSection
from sentinel_market.protocol.market import Job, Lease, LeaseId, RoundRecord, Slot, Terms, Work

JOB = "1" * 64
PARENT = "2" * 64


def make_spec(*, stages: int = 1, replicas: int = 1, steps: int = 100, round_steps: int = 10) -> JobSpec:
    sizes = {"seq_len": 8, "dim": 8, "num_layers": 8, "vocab_size": 8, "layer_weights": 8, "layer_trained": 8}
    sizes["layer_active_weights"] = 8
    return JobSpec(
        name="job",
        model=ModelSection(name="model", **sizes),
        data=DataSection(digest="3" * 64, size=1),
        training=TrainingSection(steps=steps, local_steps=round_steps, learning_rate=0.1),
        parallelism=ParallelismSection(stages=stages, replicas=replicas),
        rounds=RoundsSection(steps=round_steps, seconds=100, timeout_seconds=200),
        compute_class=ComputeClass(id="5" * 64, name="portable", kind="portable"),
    )


def first_leases(*slots: int) -> tuple[LeaseId, ...]:
    """Return the first lease of each of these slots."""
    return tuple(LeaseId(slot, 1) for slot in slots)


def make_record(roster: tuple[LeaseId, ...], cursors: tuple[int, ...], work: tuple[Work, ...] = ()) -> RoundRecord:
    return RoundRecord(
        job=JOB, parent=JOB, work=work, checkpoint="4" * 64, roster=roster, cursors=cursors, dropped=(), last=False
    )


def make_job(spec: JobSpec, holders: Iterable[LeaseId], *, closed: bool = False, account: str = "") -> Job:
    """Return a job in which these leases hold their slots, each for its own account unless one is given."""
    slots = tuple(
        Slot(
            vacant=False,
            newest=Lease(
                job=JOB,
                id=holder,
                worker=account or str(holder),
                key="",
                ends_at=99,
                claimed_at=0,
                earned=0,
                dropped=False,
                slashed=False,
            ),
        )
        for holder in holders
    )
    amounts = dict.fromkeys(("verifier_price", "price", "stake"), 1)
    amounts |= {"start_fee": 0, "storage_fee": 0, "deposit": 1}
    shape = {"stages": spec.parallelism.stages, "replicas": spec.parallelism.replicas, "steps": spec.training.steps}
    terms = Terms(job_file="", deadline=50, verifier="v", **shape, **amounts)
    counts = dict.fromkeys(
        ("posted_at", "budget", "paid", "recorded_steps", "rounds", "newest_record_block", "block"), 0
    )
    return Job(
        id=JOB,
        number=1,
        submitter="",
        terms=terms,
        slots=slots,
        closes_at=0 if closed else 50,
        ends_at=99,
        accepted_at=0,
        lacks_verifier=False,
        claimed=True,
        refunded=False,
        newest_record=PARENT,
        time=10,
        **counts,
    )
