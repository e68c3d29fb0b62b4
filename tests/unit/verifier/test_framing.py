"""A verifier reports an honest stage of a pipeline. No judge may uphold that."""

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import pytest

from sentinel_market.engine.config.training import training_config
from sentinel_market.engine.steps.inputs import train_batch
from sentinel_market.protocol.messages import LocalStepMessage, UpdateMessage
from sentinel_market.utils.errors import MalformedError
from sentinel_market.verification.judge import Ruling
from sentinel_market.verification.replay import replay_replica
from testbed.scripted_job import FIRST, ScriptedJob, StartJob, scale
from tests.unit.verifier.pay import SECOND
from verifier.audits.replica import SignedReplica
from verifier.court.faults import FailedAudit, StageFault

pytestmark = pytest.mark.usefixtures("toy_model")

STEPS = 3
Forgery = Callable[[SignedReplica], SignedReplica]


def play(job: ScriptedJob, **options: object) -> SignedReplica:
    """Play a round that the verifier does not see, and return what its workers have signed."""
    weights = [state.weights for state in job.rebuild()]
    job.train(settle=False, **options)
    plan = job.snapshot.plan.replicas[0]
    steps = [signed for signed in job.storage.feed if isinstance(signed.message, LocalStepMessage)]
    updates = [signed for signed in job.storage.feed if isinstance(signed.message, UpdateMessage)]
    return SignedReplica(
        spec=job.spec,
        weights=weights,
        batch=train_batch(job.spec, job.corpus, 0, 0, position=0),
        steps={
            stage: [signed for signed in steps if signed.message.worker == worker]
            for stage, worker in enumerate(plan.members)
            if steps
        },
        updates={signed.message.worker.slot: signed for signed in updates},
    )


def frame(job: ScriptedJob, replica: SignedReplica, stage: int, step: int | None) -> Ruling:
    """Report a stage's message, with the replay key that a judge would get if it found that message false."""
    own = replica.to_claim()
    claim = replace(
        own,
        steps={stage: own.steps[stage]} if own.steps else {},
        updates={stage: own.updates[stage]} if step is None else {},
    )
    result = "00" * 32
    with suppress(MalformedError, IndexError):
        for output in replay_replica(job.build_stages(), claim, training_config(job.spec)).false_outputs:
            result = output.result
    audit = FailedAudit(replica.find_output(stage, step), result, "framed")
    lease = job.snapshot.leases[(FIRST, SECOND)[stage]]
    job.verifier.loop._state.reporter.accuse(lease, 0, StageFault(stage=stage, cursor=0, reason="framed", audit=audit))
    job.verifier.session.sync()
    [ruling] = job.judge_reports()
    return ruling


def change_weights(stage: int, change: float) -> Forgery:
    def forge(replica: SignedReplica) -> SignedReplica:
        weights = [vector + change if index == stage else vector for index, vector in enumerate(replica.weights)]
        return replace(replica, weights=weights)

    return forge


def change_rows(replica: SignedReplica) -> SignedReplica:
    steps = replica.batch
    return replace(replica, batch=replace(steps, tokens=steps.tokens.roll(1, 0)))


def change_schedule(replica: SignedReplica) -> SignedReplica:
    return replace(replica, batch=replace(replica.batch, position=50))


def swap_steps(replica: SignedReplica) -> SignedReplica:
    return replace(replica, steps={stage: [own[0], own[2], own[1]] for stage, own in replica.steps.items()})


FORGERIES: dict[str, Forgery] = {
    "nothing": lambda replica: replica,
    "the first stage's weights": change_weights(0, 0.1),
    "the last stage's weights": change_weights(1, 0.1),
    "weights that overflow in the first stage": change_weights(0, 3e38),
    "weights that overflow in the last stage": change_weights(1, 3e38),
    "weights that are NaN": change_weights(1, math.nan),
    "the rows": change_rows,
    "the schedule": change_schedule,
    "the order of the steps": swap_steps,
}


@pytest.mark.parametrize("step", [STEPS - 1, None], ids=["a step", "the update"])
@pytest.mark.parametrize("stage", [0, 1])
@pytest.mark.parametrize("forgery", FORGERIES)
def test_forged_evidence_is_refused(start_job: StartJob, forgery: str, stage: int, step: int | None) -> None:
    job = start_job(stages=2, local_steps=STEPS)

    assert frame(job, FORGERIES[forgery](play(job)), stage, step).outcome == "refused"


@pytest.mark.parametrize("change", [0.1, 3e38])
def test_a_whole_models_update_is_not_judged_from_other_weights(start_job: StartJob, change: float) -> None:
    job = start_job(local_steps=STEPS)

    assert frame(job, change_weights(0, change)(play(job)), 0, None).outcome == "refused"


@pytest.mark.parametrize("step", [0, None], ids=["a step", "the update"])
@pytest.mark.parametrize(("stage", "outcome"), [(0, "upheld"), (1, "refused")])
def test_a_stage_is_not_blamed_for_what_follows_from_a_false_input(
    start_job: StartJob, stage: int, outcome: str, step: int | None
) -> None:
    job = start_job(stages=2, local_steps=STEPS)
    replica = play(job, lies={0: ("activation", scale(1.1))})

    assert frame(job, replica, stage, step).outcome == outcome
