"""A model that lacks too many of its steps is no success, and a false report of NaN is a fault."""

import shutil
from unittest.mock import Mock

import pytest

from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.messages import DivergedMessage
from sentinel_market.protocol.settlement import Outcome
from sentinel_market.protocol.verdict import compute_verdict
from testbed.memory_chain.chain import MemoryChain
from testbed.scripted_job import FIRST, overflow, scale
from testbed.scripted_pipeline import describe_sender
from tests.unit.verifier.pay import SECOND, refill_slot
from verifier.rounds import round as round_module

pytestmark = pytest.mark.usefixtures("toy_model")

STEPS = 4
MODES = pytest.mark.parametrize("audit", ["sample", "all"])


def read_state(job):
    return compute_verdict(job.snapshot.job, job.spec).state


def train_without_second_stage(job):
    pipeline = job.begin_pipeline()
    pipeline.step(STEPS)
    pipeline.deliver([0])
    del job.worker_states[pipeline.plan.members[1]]
    assert job.wait_for_record(100)


def say_nan(job, stage=1, *, replica=0, lies=None):
    """Play a round in which a stage says that it cannot apply the last step. The other stage delivers."""
    pipeline = job.begin_pipeline(replica, lies=lies)
    pipeline.step(STEPS)
    pipeline.deliver([1 - stage])
    lease = pipeline.plan.members[stage]
    job.post(job.workers[lease], DivergedMessage(**describe_sender(job.id, pipeline.plan, stage)))
    job.settle()
    return lease


def is_turned_away(job, lease):
    returning = job.claim(lease.slot, job.workers[lease])
    job.settle()
    return returning in job.verifier.loop._state.auditor.turned_away


@pytest.fixture
def leave_out(monkeypatch):
    """Returns a list. While it is not empty, each merge uses up one item, and says that it has left replica 0 out."""
    rounds, merge = [], round_module.merge_updates

    def merge_or_leave_out(*arguments, **options):
        manifest, harmful = merge(*arguments, **options)
        return manifest, (0,) if rounds and rounds.pop(0) else harmful

    monkeypatch.setattr(round_module, "merge_updates", merge_or_leave_out)
    return rounds


@pytest.mark.parametrize(("missing", "state"), [(1, "success"), (2, "untrained")])
def test_a_stage_needs_four_fifths_of_the_steps(start_job, monkeypatch, missing, state):
    job = start_job(stages=2, steps=5 * STEPS)
    settle = Mock(wraps=MemoryChain.settle)
    for _ in range(missing):
        train_without_second_stage(job)
        refill_slot(job, 1)
    for _ in range(4 - missing):
        job.train()
    assert not job.snapshot.job.payroll.damaged
    monkeypatch.setattr(MemoryChain, "settle", lambda *arguments: settle(*arguments))
    job.train()

    assert read_state(job) == state
    first = settle.call_args_list[0].args[2][0]
    assert (first.outcome is Outcome.DAMAGED, first.steps == first.first_merged_round == 0) == (missing == 2,) * 2
    assert job.snapshot.job.is_settled


@MODES
@pytest.mark.parametrize("loss", ["nothing", "feed", "disk"])
@pytest.mark.parametrize("is_left_out", [False, True])
def test_steps_that_the_merge_leaves_out_are_missing_from_the_model(start_job, leave_out, audit, loss, is_left_out):
    job = start_job(audit=audit, steps=4 * STEPS, num_audits=1000)
    leave_out += [False, is_left_out]
    job.train()
    job.train()
    if loss == "feed":
        job.storage.lose()
    elif loss == "disk":
        shutil.rmtree(job.party.directory / job.id / "merges")
    job.restart_verifier()
    job.settle()
    job.train()
    job.train()

    assert read_state(job) == ("untrained" if is_left_out else "success")


@pytest.mark.parametrize(("has_feed", "state"), [(True, "success"), (False, "untrained")])
def test_a_lost_count_is_made_again_and_takes_no_step_on_trust(start_job, has_feed, state):
    job = start_job(audit="all", steps=2 * STEPS)
    job.train()
    shutil.rmtree(job.party.directory / job.id / "merges")
    if not has_feed:
        job.storage.lose()
    job.restart_verifier()
    job.settle()
    job.train()

    assert read_state(job) == state


@pytest.mark.parametrize(("rounds", "is_damaged"), [([True] * 3, True), ([True, True, False, True], False)])
def test_with_all_three_harmful_rounds_in_a_row_end_the_job_without_a_replay(start_job, leave_out, rounds, is_damaged):
    job = start_job(audit="all")
    leave_out += rounds
    for _ in rounds:
        job.train()

    assert job.records[-1].last == job.snapshot.job.payroll.damaged == is_damaged
    assert job.verifier.replays.num_submitted == len(rounds)


@MODES
def test_damage_in_the_last_rounds_of_a_trained_model_is_not_called_untrained(start_job, leave_out, audit):
    job = start_job(audit=audit, steps=15, local_steps=1)
    leave_out += [False] * 12 + [True] * 3
    for _ in range(15):
        job.train()

    assert read_state(job) == "damaged"


# False reports of NaN


@MODES
def test_a_false_nan_after_true_steps_is_a_fault_and_its_account_cannot_return(start_job, audit):
    job = start_job(audit=audit, stages=2)
    job.train()
    say_nan(job)

    assert job.records[-1].faulty == job.records[-1].dropped == (SECOND,)
    assert job.paid_steps(FIRST) == 2 * STEPS
    assert job.last_round.left_out == ()
    assert not job.reported
    assert is_turned_away(job, SECOND)


@MODES
def test_a_nan_after_a_false_tensor_is_the_fault_of_its_sender(start_job, audit):
    job = start_job(audit=audit, stages=2)
    job.train()
    say_nan(job, lies={0: ("activation", scale(1.01))})

    assert job.dropped == {FIRST}
    assert job.reported == [FIRST]


@pytest.mark.parametrize("has_lost_feed", [False, True])
def test_a_swarm_does_not_wait_for_the_test_of_a_nan_and_bars_the_liar_afterwards(start_job, has_lost_feed):
    job = start_job(stages=2, replicas=2)
    if has_lost_feed:
        job.storage.lose()
        job.settle()
    job.train(replica=1)
    job.verifier.replays.is_held = True
    liar = say_nan(job)
    assert job.records[-1].total_steps > 0
    if liar in job.snapshot.job.holders:
        job.leave(liar)

    job.verifier.replays.is_held = False
    job.settle()
    assert is_turned_away(job, liar) != has_lost_feed


@MODES
@pytest.mark.parametrize("has_digests", [True, False])
def test_a_false_nan_in_the_first_step_is_a_fault_only_if_no_digest_is_lost(start_job, audit, has_digests):
    job = start_job(audit=audit, stages=2)
    job.train()
    pipeline = job.begin_pipeline()
    pipeline.step(change=lambda _: None, put=lambda key, data: data if key.stage == 0 else None)
    if not has_digests:
        job.clock.advance(10)
        job.storage.restart_relay()
    pipeline.stop(stage=1, has_diverged=True)
    job.settle()

    assert job.records[-1].dropped == (SECOND,)
    assert job.records[-1].faulty == (SECOND,) * has_digests
    assert is_turned_away(job, SECOND) == has_digests


@MODES
def test_a_false_nan_of_a_single_stage_bars_its_account(start_job, audit):
    job = start_job(audit=audit)
    job.train()
    job.train(lies={0: ("gradient", overflow)})

    assert job.records[-1].faulty == (FIRST,)
    assert is_turned_away(job, FIRST)


@MODES
def test_a_true_nan_after_a_step_that_counts_ends_the_job_and_blames_nobody(start_job, audit):
    job = start_job(audit=audit, stages=2)
    job.train()
    job.verifier.stages[1].lie = ("gradient", overflow)
    say_nan(job)

    assert job.last_round.failure.cause is Cause.DIVERGED
    assert not job.dropped
