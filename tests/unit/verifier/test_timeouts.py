"""Drops for silence, slowness and departure, and the waits for which nobody is blamed."""

from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.node.clock import Clock
from sentinel_market.node.job.presence import send_status
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.market import GAP, LeaseId
from sentinel_market.protocol.messages import Reason
from sentinel_market.protocol.status import Awaited
from testbed.in_memory import CONTACT_SECONDS, JOB, SLASHABLE_SECONDS
from testbed.scripted_job import FIRST, ROUNDS, SMALL_LIE, ScriptedJob, StartJob, overflow
from tests.unit.verifier.pay import hold_replays, refill_slot, train_rounds
from tests.unit.worker.support import accepted_job, worker_status
from verifier.rounds.drops import find_droppable
from verifier.rounds.merge import merge_updates
from verifier.rounds.timeouts import Deadline, WorkerClocks, find_deadline

pytestmark = pytest.mark.usefixtures("toy_model")
SECOND = LeaseId(1, 1)
SLOW_SECONDS = ROUNDS.step_seconds + ROUNDS.timeout_seconds


@pytest.fixture
def post_job(post_job: StartJob) -> StartJob:
    """A round has one step, unless a test says otherwise."""
    return partial(post_job, local_steps=1)


def after(seconds: int) -> Any:
    """The verifier decides in the poll that follows a deadline, and sending the record may take another."""
    return pytest.approx(seconds + 1.5, abs=0.5)


def play_first_stage(job: ScriptedJob) -> None:
    """Let a pipeline's first stage put its activation, after which all stages are silent."""
    pipeline = job.begin_pipeline()
    pipeline.step(change=lambda _: None, put=lambda key, data: data if key.stage == 0 else None)
    job.settle()


@pytest.mark.parametrize(
    ("state", "age", "waited", "has_left", "expected"),
    [
        ("working", 5, 100, False, Deadline(120, Cause.TOO_SLOW)),
        ("working", 30, 30, False, Deadline(190, Cause.TOO_SLOW)),
        ("working", 31, 31, False, Deadline(29, Cause.LOST_CONTACT)),
        ("working", 70, 70, False, Deadline(-10, Cause.LOST_CONTACT)),
        ("working", 40, 210, False, Deadline(10, Cause.TOO_SLOW)),
        ("working", 70, 300, False, Deadline(-10, Cause.LOST_CONTACT)),
        ("working", 500, 10, False, Deadline(50, Cause.LOST_CONTACT)),  # The time before the wait does not count.
        ("working", 5, 100, True, Deadline(60, Cause.LEFT)),
        ("working", 50, 50, True, Deadline(10, Cause.LEFT)),
        ("skipping", 5, 10, True, Deadline(0, Cause.LEFT)),
    ],
)
def test_silence_ends_a_wait_long_before_slowness(
    state: str, age: int, waited: int, has_left: bool, expected: Deadline
) -> None:
    status = worker_status(state, age=age)
    assert expected == find_deadline(
        ROUNDS, status, waited=waited, delay=waited, has_left=has_left, contact_seconds=CONTACT_SECONDS
    )


def test_no_job_sets_a_timeout_below_a_contact_period_and_leaving_ends_no_delay() -> None:
    rounds, status = replace(ROUNDS, timeout_seconds=1), worker_status("working")
    for has_left in (False, True):
        deadline = find_deadline(rounds, status, waited=0, delay=50, has_left=has_left, contact_seconds=60)
        assert deadline.seconds_left == 110


def test_only_the_status_of_its_own_key_keeps_a_worker_in_contact_and_each_message_restarts_the_wait() -> None:
    lease, clocks = accepted_job([0]).holders[FIRST], WorkerClocks(ROUNDS, CONTACT_SECONDS, Clock())
    own = worker_status("working")
    as_verifier = own.model_copy(update={"status": own.status.model_copy(update={"role": "verifier"})})
    clocks.add_wait(FIRST, "first", 50)

    others = [worker_status("working", 1), as_verifier]
    assert clocks.deadline(lease, "first", others, has_left=False) == Deadline(10, Cause.LOST_CONTACT)
    assert clocks.deadline(lease, "second", others, has_left=False) == Deadline(60, Cause.LOST_CONTACT)
    assert clocks.deadline(lease, "second", [own], has_left=False) == Deadline(SLOW_SECONDS - 50, Cause.TOO_SLOW)


def test_only_the_first_to_leave_a_replica_is_blamed_and_nobody_in_a_closed_job() -> None:
    staffed = accepted_job([0, 1, 2], stages=3)
    first, second, third = staffed.holders.values()
    members = [replace(first, ends_at=995), replace(second, ends_at=996), third]
    everybody, deserted = set(staffed.holders), accepted_job([2], stages=3)

    assert find_droppable([first, second, third], staffed, everybody) == everybody
    assert find_droppable(members, deserted, everybody) == {first.id}
    assert find_droppable(members, deserted, {first.id, third.id}) == set()
    assert find_droppable([first, second, third], replace(staffed, closes_at=999), everybody) == set()


@pytest.mark.slow
def test_a_worker_out_of_contact_is_dropped_after_a_period_and_paid_for_its_steps(start_job: StartJob) -> None:
    job = start_job()
    hold_replays(job)
    train_rounds(job, 2)
    del job.worker_states[FIRST]
    (num_runs,) = job.verifier.num_runs

    assert job.wait_for_record() == after(CONTACT_SECONDS)
    assert job.dropped == {FIRST}
    assert job.paid_steps() == 2
    assert job.last_round.drops == (Reason(cause=Cause.LOST_CONTACT),)
    assert job.verifier.num_runs == [num_runs]
    assert job.findings == []


def test_a_worker_in_contact_is_dropped_only_after_the_verifier_has_computed_its_step(start_job: StartJob) -> None:
    job = start_job()
    hold_replays(job)
    train_rounds(job, 2)  # Fast steps save up no time.
    (num_runs,) = job.verifier.num_runs

    assert job.wait_for_record() == after(SLOW_SECONDS)
    assert job.dropped == {FIRST}
    assert job.last_round.drops == (Reason(cause=Cause.TOO_SLOW),)
    assert job.verifier.num_runs == [num_runs + 1]


def test_the_status_of_a_verifier_names_the_awaited_worker(start_job: StartJob) -> None:
    job = start_job()
    job.wait(20)

    status, _ = job.storage.statuses[job.party.key.address]
    assert status.state == "working"
    assert status.awaited == (Awaited(worker=FIRST, seconds=20, seconds_left=200),)


def test_no_worker_is_named_as_awaited_during_a_merge(start_job: StartJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job = start_job(replicas=2, local_steps=2, rounds=replace(ROUNDS, seconds=10))
    awaited = []

    def merge_slowly(*args: Any, **kwargs: Any) -> Any:
        job.verifier.presence.renew()  # Its thread goes on while the verifier merges.
        status, _ = job.storage.statuses[job.party.key.address]
        awaited.append(status.awaited)
        return merge_updates(*args, **kwargs)

    monkeypatch.setattr("verifier.rounds.round.merge_updates", merge_slowly)
    job.train(replica=0)  # The other worker is awaited until the deadline, and may deliver during the merge.
    job.wait_for_record()

    assert awaited == [()]


@pytest.mark.slow
def test_the_delays_of_delivered_rounds_do_not_add_up(start_job: StartJob) -> None:
    job = start_job()
    for _ in range(3):
        job.wait(SLOW_SECONDS - 50)
        job.train()

    assert job.paid_steps() == 3
    assert not job.dropped


@pytest.mark.parametrize(
    ("replay_seconds", "audit_seconds", "is_dropped"),
    [(100, 0, True), (101, 0, False), (120, 60, True), (121, 60, False)],
)
def test_a_step_that_is_too_slow_at_the_verifier_too_ends_the_job_without_a_drop(
    start_job: StartJob, replay_seconds: int, audit_seconds: int, is_dropped: bool
) -> None:
    job = start_job(rounds=replace(ROUNDS, audit_seconds=audit_seconds))
    job.verifier.stages[0].seconds_per_run = replay_seconds
    job.train()
    job.wait_for_record()

    assert bool(job.dropped) == is_dropped
    assert job.records[-1].last == (not is_dropped)
    assert job.paid_steps() == 1


def test_a_worker_that_has_given_up_is_not_blamed_for_a_step_that_overflows_everywhere(start_job: StartJob) -> None:
    job = start_job()
    job.verifier.stages[0].lie = ("gradient", overflow)
    job.worker_states[FIRST] = "skipping"
    job.settle()
    del job.worker_states[FIRST]
    job.wait_for_record()

    assert job.dropped == set()
    assert job.last_round.failure == Reason(cause=Cause.DIVERGED)


def test_in_a_pipeline_the_silent_stage_is_the_one_that_has_its_inputs(start_job: StartJob) -> None:
    job = start_job(stages=2)
    job.train()
    play_first_stage(job)
    job.worker_states.clear()
    job.wait_for_record()

    assert job.dropped == {SECOND}
    assert job.paid_steps() == 1
    assert job.paid_steps(SECOND) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_in_contact", [False, True])
def test_a_stage_that_is_silent_after_a_malformed_input_is_not_blamed(start_job: StartJob, is_in_contact: bool) -> None:
    job = start_job(stages=2)
    job.train()
    job.begin_pipeline().step(change=lambda _: None, put=lambda key, _: b"junk" if key.stage == 0 else None)
    if not is_in_contact:
        del job.worker_states[SECOND]
    job.wait_for_record()
    assert job.dropped == {FIRST}

    job.worker_states[SECOND] = "working"
    refill_slot(job)
    play_first_stage(job)
    job.wait(2)
    (awaited,) = job.storage.statuses[job.party.key.address][0].awaited
    assert awaited.worker == SECOND
    assert awaited.seconds_left >= SLOW_SECONDS - 2  # Its wait for the cheat is forgiven.


@pytest.mark.slow
def test_an_outage_of_the_coordinator_does_not_count(start_job: StartJob) -> None:
    job = start_job()
    del job.worker_states[FIRST]
    job.wait(50)
    job.storage.is_down = True
    job.wait(300)
    job.storage.is_down = False

    assert job.wait_for_record() == after(CONTACT_SECONDS)


@pytest.mark.parametrize("lost", ["feed", "status"])
def test_no_time_counts_while_a_verifier_cannot_read(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch, lost: str
) -> None:
    job = start_job()
    verifier = job.verifier
    if lost == "feed":
        monkeypatch.setattr(type(verifier.session), "is_connected", False)
    else:
        monkeypatch.setattr(verifier.presence, "renew", lambda: None)

    assert job.wait_for_record(2 * SLOW_SECONDS) is None


def test_a_verifier_that_was_suspended_gives_a_new_contact_period(start_job: StartJob) -> None:
    job = start_job()
    del job.worker_states[FIRST]
    job.wait(50)
    job.clock.suspend(2 * CONTACT_SECONDS)

    assert job.wait_for_record() == after(CONTACT_SECONDS)


@pytest.mark.slow
def test_a_verifier_whose_uploads_are_refused_says_so_and_blames_nobody(start_job: StartJob) -> None:
    job = start_job()
    job.storage.max_blob_bytes = 10
    job.verifier.session.outbox.add("evidence", blobs=[bytes(11)])
    job.wait(SLOW_SECONDS + 10)
    status, _ = job.storage.statuses[job.party.key.address]
    assert status.state == "queued"
    assert status.reason == "the limit is 10"

    job.storage.max_blob_bytes = None
    job.settle()
    assert job.wait_for_record() == after(SLOW_SECONDS)


@pytest.mark.slow
def test_a_worker_is_not_blamed_for_a_checkpoint_that_it_could_not_rebuild(start_job: StartJob) -> None:
    job = start_job()
    train_rounds(job, 2)
    (merged,) = CheckpointManifest.from_bytes(job.storage.blobs[job.records[-2].checkpoint]).updates
    del job.storage.blobs[merged]

    assert job.wait_for_record(SLOW_SECONDS + 100) is None
    assert job.uploaded_steps == {2}


@pytest.mark.parametrize(("steps", "is_burnt"), [(0, True), (1, False)])
def test_an_outage_that_spares_the_verifier_costs_only_an_unpaid_worker_its_deposit(
    start_job: StartJob, steps: int, is_burnt: bool
) -> None:
    job = start_job()
    train_rounds(job, steps)
    del job.worker_states[FIRST]
    job.wait(85)

    assert job.dropped == {FIRST}
    assert job.chain.get_lease(JOB, FIRST).burnt == is_burnt


@pytest.mark.parametrize(
    "fault", [{"lies": SMALL_LIE}, {"change": lambda message: message.model_copy(update={"previous": JOB})}]
)
def test_a_false_or_malformed_step_costs_a_paid_worker_its_deposit(start_job: StartJob, fault: Any) -> None:
    job = start_job(audit="all")
    job.train()
    job.train(**fault)

    assert job.paid_steps() == 1
    assert job.records[-1].faulty == (FIRST,)
    assert job.chain.get_lease(JOB, FIRST).burnt


@pytest.mark.parametrize("is_true", [True, False])
def test_a_worker_that_cannot_upload_is_excused_only_while_the_verifier_cannot_either(
    start_job: StartJob, is_true: bool
) -> None:
    job = start_job()
    job.storage.max_blob_bytes = 1000 if is_true else None  # A round's message still fits.
    job.worker_reasons[FIRST] = "the limit is 1,000"
    if is_true:
        assert job.wait_for_record(SLOW_SECONDS + 100) is None
        status, _ = job.storage.statuses[job.party.key.address]
        assert status.state == "queued"
        assert status.reason == "the limit is 1,000"
        job.storage.max_blob_bytes = None

    assert SLOW_SECONDS <= job.wait_for_record() <= SLOW_SECONDS + CONTACT_SECONDS
    assert job.dropped == {FIRST}


def test_a_false_obstacle_does_not_keep_a_verifier_with_a_slow_uplink_uploading(
    start_job: StartJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = start_job()
    job.worker_reasons[FIRST] = reason = "the limit is 1,000"

    def upload_slowly() -> None:
        job.clock.advance(CONTACT_SECONDS)
        send_status(job.workers[FIRST], JOB, "worker", "working", reason)
        job.verifier.presence.renew()

    probe = Mock(side_effect=upload_slowly)
    monkeypatch.setattr("verifier.rounds.obstacles.StorageCheck._store_probe", probe)
    job.wait_for_record()

    assert job.dropped == {FIRST}
    assert probe.call_count == 1 + SLOW_SECONDS // CONTACT_SECONDS


def test_data_that_the_coordinator_has_lost_is_restored_before_a_worker_is_blamed(start_job: StartJob) -> None:
    job = start_job()
    job.verifier.session.outbox.add("job", blobs=[job.corpus.to_bytes()])
    job.settle()
    del job.storage.blobs[job.spec.data.digest]

    assert job.wait_for_record(SLOW_SECONDS + 100) is None
    assert job.spec.data.digest in job.storage.blobs


def test_a_round_ends_by_time_with_the_steps_that_have_arrived(start_job: StartJob) -> None:
    job = start_job(local_steps=4, rounds=replace(ROUNDS, seconds=30))
    job.train(2)

    assert job.wait_for_record() == after(30)
    assert job.paid_steps() == 2
    assert job.dropped == set()


@pytest.mark.slow
def test_a_worker_that_leaves_and_finishes_its_round_is_paid_in_full(start_job: StartJob) -> None:
    job = start_job()
    job.train()
    job.leave()
    job.wait(100)
    job.train()
    job.wait(300)

    assert job.paid_steps() == 2
    assert job.dropped == set()
    assert job.records[-1].roster == (GAP,)


@pytest.mark.parametrize(("state", "seconds"), [("working", ROUNDS.step_seconds + CONTACT_SECONDS), ("skipping", 10)])
def test_a_worker_that_leaves_without_a_step_is_dropped_and_cannot_outwait_the_round(
    start_job: StartJob, state: Any, seconds: int
) -> None:
    job = start_job(rounds=replace(ROUNDS, seconds=5))
    job.worker_states[FIRST] = state
    job.leave()

    assert job.wait_for_record() == after(seconds)
    assert job.dropped == {FIRST}
    assert job.last_round.drops == (Reason(cause=Cause.LEFT),)
    assert job.paid_steps() == 0


def test_a_step_of_a_worker_that_has_left_can_end_the_round_by_time(start_job: StartJob) -> None:
    job = start_job(local_steps=4, rounds=replace(ROUNDS, seconds=5))
    job.leave()
    job.wait(10)
    job.train(1)

    assert job.paid_steps() == 1
    assert job.dropped == set()


def test_a_stage_is_not_blamed_for_silence_after_its_neighbour_has_left(start_job: StartJob) -> None:
    job = start_job(stages=2)
    job.train()
    job.leave(SECOND)
    job.wait(ROUNDS.step_seconds + CONTACT_SECONDS + 2)
    successor = job.claim(1)
    job.settle()

    assert job.records[-1].roster == (FIRST, successor)
    assert job.dropped == set()
    assert job.paid_steps(SECOND) == 1


def test_a_verifier_that_has_not_seen_a_worker_leave_blames_nobody(start_job: StartJob) -> None:
    job = start_job()
    job.train()
    job.leave()
    job.restart_verifier()
    job.wait_for_record()

    assert job.dropped == set()
    assert job.paid_steps() == 1


@pytest.mark.slow
def test_no_time_counts_while_a_record_is_due(start_job: StartJob) -> None:
    job = start_job(rounds=replace(ROUNDS, seconds=1))
    job.chain.close_round = Mock()  # The chain takes the transaction, and does not include it.
    job.chain.close_round.return_value.block = 0
    job.train()
    job.wait(SLOW_SECONDS + 10)
    del job.chain.close_round
    job.wait_for_record()
    assert job.paid_steps() == 1

    assert job.wait_for_record() > SLOW_SECONDS - 10


def test_a_closed_job_ends_with_a_record_that_pays_all_steps(start_job: StartJob) -> None:
    job = start_job()
    job.train()
    job.chain.close_job(JOB)
    job.wait(10)
    job.train()
    job.wait_for_record()

    assert job.records[-1].last
    assert job.paid_steps() == 2
    assert job.dropped == set()
    assert job.uploaded_steps == {2}
    assert not job.verifier.is_active


def test_a_submitter_that_holds_a_slot_cannot_delay_the_last_record_beyond_the_grace_period(
    start_job: StartJob,
) -> None:
    job = start_job(replicas=2, stages=2)
    job.chain.deployment.grace_period = 100
    job.train(replica=1)
    job.chain.close_job(JOB)
    job.begin_pipeline().step()
    job.wait(100)

    assert job.records[-1].cursors == (0, 1)
    assert job.records[-1].last
    assert job.dropped == set()


@pytest.mark.parametrize(("seconds", "paid_steps"), [(SLASHABLE_SECONDS // 2 - 1, 1), (SLASHABLE_SECONDS // 2, 0)])
def test_steps_are_paid_only_while_there_is_time_to_slash_them(
    start_job: StartJob, seconds: int, paid_steps: int
) -> None:
    job = start_job(stages=2)
    job.leave(SECOND)
    job.train(settle=False)
    job.clock.advance(seconds)
    job.settle()

    assert job.paid_steps() == paid_steps
    assert job.dropped == set()
