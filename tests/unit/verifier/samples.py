"""Swarms whose samples close at known records, and ways to look at their pay."""

from __future__ import annotations

from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import AuditMessage
from sentinel_market.protocol.settlement import StepTotals
from sentinel_market.verification.proofs import open_proof
from testbed.in_memory import JOB
from testbed.scripted_job import FIRST, ScriptedJob, scale

SECOND, THIRD = LeaseId(1, 1), LeaseId(2, 1)
NUDGE = ("gradient", scale(1.01))
LOCAL = {"replicas": 2, "local_steps": 2, "steps": 1000, "samples_per_record": 4}
"""No sample closes before the 25th round."""
EACH_ROUND = LOCAL | {"steps": 40}
TWO_ROUNDS = LOCAL | {"steps": 80}
PIPELINES = {"replicas": 2, "stages": 2, "steps": 40, "samples_per_record": 4}
"""A sample has two rounds. `FIRST` and `SECOND` share a pipeline."""


def read_pay(job: ScriptedJob, lease: LeaseId = FIRST) -> StepTotals:
    """Return the steps of a lease's account, after checking that its balance is exactly the released pay."""
    account = job.workers[lease].account
    steps = job.chain.get_position(JOB, account).steps
    assert job.chain.get_account(account).balance == steps.released * job.chain.terms.price
    return steps


def skip_time(job: ScriptedJob, seconds: int) -> None:
    """Let time pass that counts against no worker, and then enough for each verifier's turn to send."""
    for stride in (seconds, 20):
        job.clock.advance(stride)
        for verifier in job.verifiers:
            if verifier.is_active:
                verifier.presence.renew()
        job.settle()


def hold_replays(job: ScriptedJob, number: int = 0) -> None:
    job.verifiers[number].replays.is_held = True


def finish_replays(job: ScriptedJob) -> None:
    for verifier in job.verifiers:
        verifier.replays.is_held = False
    job.settle()


def delete_workers_blobs(job: ScriptedJob) -> None:
    """Do what the coordinator does after each record."""
    for signed in job.storage.feed:
        if signed.message.kind in ("update", "tensor"):
            job.storage.blobs.pop(signed.message.blob, None)


def passed(job: ScriptedJob) -> list[str]:
    return [open_proof(proof).digest for proof in job.messages(AuditMessage) if proof.signature]
